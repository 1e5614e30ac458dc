"""Validation on whole volumes, with sliding-window inference."""

from lesions.config import CONFIG
from lesions.network import build_loss
from monai.inferers import sliding_window_inference
from monai.metrics import DiceMetric


def validate(model, loader):
    """Return the loss and the Dice score, as means over the volumes."""
    device = next(model.parameters()).device
    loss = build_loss()
    dice = DiceMetric(include_background=False, num_classes=2, ignore_empty=False)
    total_loss = 0.0
    for batch in loader:
        image = batch["image"].to(device)
        label = batch["label"].to(device)
        scores = sliding_window_inference(image, CONFIG["data"]["patch_size"], predictor=model, **CONFIG["inference"])
        total_loss += loss(scores, label).item()
        dice(scores.argmax(dim=1, keepdim=True), label)
    return {"loss": total_loss / len(loader), "dice": dice.aggregate().item()}
