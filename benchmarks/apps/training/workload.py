"""A researcher's script: a ResNet-18 on JPEG files with augmentation. Every system in the benchmark trains this."""

import functools
import random
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from lightning import seed_everything  # a slow import
from PIL import Image, ImageEnhance, ImageOps
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

seed_everything(7)

CLASSES = 10
SIDE = 64
BATCH_SIZE = 32
LEARNING_RATE = 0.01
WORKERS = 2
PREPARATION_S = 10.0


def convolution(inputs: int, outputs: int, size: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class Block(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first = convolution(inputs, outputs, 3, stride)
        self.second = convolution(outputs, outputs, 3, 1)
        self.shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, features: Tensor) -> Tensor:
        residual = self.second(self.first(features).relu())
        return (residual + self.shortcut(features)).relu()


class Net(nn.Module):
    """11.2 million parameters. With ``wait_s`` per training image, it waits as for a GPU instead of convolving."""

    def __init__(self, wait_s: float = 0.0) -> None:
        super().__init__()
        self.wait_s = wait_s
        widths = (64, 64, 64, 128, 128, 256, 256, 512, 512)
        blocks = map(Block, widths, widths[1:])
        self.body = nn.Sequential(convolution(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1), *blocks)
        self.head = nn.Linear(512, CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        if not self.wait_s:
            return self.head(self.body(images).mean((2, 3)))
        share = 1 if self.training else 1 / 3  # the backward pass costs twice as much as the forward pass
        time.sleep(len(images) * self.wait_s * share)
        return self.head(images.reshape(len(images), 512, -1).mean(2))


class Photos(Dataset):
    def __init__(self, paths: Sequence[Path], augments: bool) -> None:
        self.paths = paths
        self.augments = augments

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        path = self.paths[index]
        image = Image.open(path).convert("RGB")
        if self.augments:
            image = augment(image)
        pixels = np.array(image.resize((SIDE, SIDE)))
        return torch.from_numpy(pixels).permute(2, 0, 1) / 255 - 0.5, int(path.parent.name)


def augment(image: Image.Image) -> Image.Image:
    borders = tuple(random.randrange(image.width // 5) for _ in range(4))
    image = ImageOps.crop(image, borders)
    if random.random() < 0.5:
        image = ImageOps.mirror(image)
    return ImageEnhance.Brightness(image).enhance(random.uniform(0.8, 1.2))


@functools.cache
def catalogue(directory: Path) -> dict[str, list[Path]]:
    time.sleep(PREPARATION_S)  # as for a query to an image archive
    return {part: sorted((directory / part).glob("*/*.jpg")) for part in ("training", "evaluation")}


def loader(directory: Path, part: str) -> DataLoader:
    is_training = part == "training"
    photos = Photos(catalogue(directory)[part], augments=is_training)
    return DataLoader(photos, BATCH_SIZE, shuffle=is_training, num_workers=WORKERS)
