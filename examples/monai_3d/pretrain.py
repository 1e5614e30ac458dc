"""Train on the public volumes with plain PyTorch, and write pretrained.pt."""

from pathlib import Path

import torch
from lesions.data import training_loader, validation_loader
from lesions.network import build_loss, build_network
from lesions.validation import validate
from monai.utils import set_determinism

EPOCHS = 6


def main(directory):
    set_determinism(0)
    model = build_network()
    loss = build_loss()
    optimiser = torch.optim.Adam(model.parameters(), lr=0.02)
    loader = training_loader(directory / "public")
    for _ in range(EPOCHS):
        for batch in loader:
            optimiser.zero_grad()
            loss(model(batch["image"]), batch["label"]).backward()
            optimiser.step()
    torch.save(model.state_dict(), directory / "pretrained.pt")

    model.eval()
    for source in [directory / "public", *sorted(directory.glob("hospitals/*"))]:
        with torch.no_grad():
            metrics = validate(model, validation_loader(source))
        print(f"{source.name}: Dice {metrics['dice']:.2f}")


if __name__ == "__main__":
    main(Path(__file__).parent)
