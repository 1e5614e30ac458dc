"""A custom task: segment lesions in greyscale scans with a small U-Net (Ronneberger, Fischer, Brox 2015).

Shapes: N scans, C channels, and H by W pixels; H and W must be even.
"""

from dataclasses import dataclass

import numpy as np
import torch
from PIL import Image
from torch import nn
from torch.utils.data import TensorDataset

from fl import Site, Task, divide


def block(inputs: int, outputs: int) -> nn.Module:
    # Group normalisation has no running statistics, which would differ between the sites' scanners.
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.GroupNorm(1, outputs), nn.ReLU())


class UNet(nn.Module):
    def __init__(self, width: int):
        super().__init__()
        self.encoder = block(1, width)
        self.bottom = nn.Sequential(
            nn.MaxPool2d(2), block(width, 2 * width), nn.ConvTranspose2d(2 * width, width, 2, stride=2)
        )
        self.decoder = nn.Sequential(block(2 * width, width), nn.Conv2d(width, 2, 1))

    def forward(self, scans_NCHW):
        skip_NCHW = self.encoder(scans_NCHW)
        return self.decoder(torch.cat([skip_NCHW, self.bottom(skip_NCHW)], dim=1))


@dataclass(frozen=True)
class Lesions(Task):
    """Classify each pixel as background or lesion, with the default loss: cross entropy."""

    width: int = 8
    """Channels of the first convolution."""

    def model(self):
        return UNet(self.width)

    def train_data(self, site: Site):
        return self._read(site, "training")

    def evaluation_data(self, site: Site):
        return self._read(site, "evaluation")

    def ratio_metrics(self, outputs, targets):
        # A Dice score cannot be averaged, so the sites report its numerator and denominator.
        predicted_NHW, actual_NHW = outputs.argmax(dim=1) == 1, targets == 1
        return {"dice": (2 * (predicted_NHW & actual_NHW).sum(), predicted_NHW.sum() + actual_NHW.sum())}

    def _read(self, site: Site, part):
        names = sorted(path.name for path in (site.data_dir / "images").glob("*.png"))
        chosen = [names[index] for index in divide(len(names), site, part, keys=names)]
        scans_NHW, masks_NHW = (
            torch.from_numpy(np.stack([Image.open(site.data_dir / folder / name).convert("L") for name in chosen]))
            for folder in ("images", "masks")
        )
        return TensorDataset(scans_NHW.unsqueeze(1) / 127.5 - 1, (masks_NHW > 0).long())
