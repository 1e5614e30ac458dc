"""A U-Net and an LSTM with batch normalisation, on generated inputs in physical units."""

import zlib

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from fl import Task


def block(inputs, outputs):
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.SiLU())


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.down, self.bottom, self.up, self.head = block(1, 4), block(4, 8), block(12, 4), nn.Conv2d(4, 2, 1)

    def forward(self, x):
        skip = self.down(x)
        coarse = F.interpolate(self.bottom(F.avg_pool2d(skip, 2)), scale_factor=2)
        return self.head(self.up(torch.cat([skip, coarse], 1)))


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.lstm, self.head = nn.BatchNorm1d(3), nn.LSTM(3, 8, batch_first=True), nn.Linear(8, 2)

    def forward(self, x):
        return self.head(self.lstm(self.norm(x).transpose(1, 2))[0][:, -1])


class Scans(Task):
    """Segments images in Hounsfield units."""

    def model(self):
        return UNet()

    def examples(self, generator):
        masks = torch.rand(48, 8, 8, generator=generator) < 0.3
        return 900 * masks[:, None] - 700 + 150 * torch.randn(48, 1, 8, 8, generator=generator), masks.long()

    def train_data(self, site):
        return TensorDataset(*self.examples(torch.Generator().manual_seed(zlib.crc32(site.id.encode()))))

    def evaluation_data(self, site):
        return TensorDataset(*self.examples(torch.Generator().manual_seed(zlib.adler32(site.id.encode()))))


class Series(Scans):
    """Classifies series of pressure in Pa, speed in rpm and displacement in m."""

    def model(self):
        return Recurrent()

    def examples(self, generator):
        labels = torch.arange(48) % 2
        noise = torch.randn(48, 3, 6, generator=generator) + labels[:, None, None]
        return torch.tensor([[4e5], [1500], [0]]) + torch.tensor([[3e4], [40], [1e-3]]) * noise, labels
