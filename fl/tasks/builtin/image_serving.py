"""The serving modules of the tasks ``images`` and ``digits``.

Shape letters: N images, C channels, H height, W width.
"""

from __future__ import annotations

import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn

from fl import seeding
from fl.tasks.base import Site, Task
from fl.tasks.export.serving import Examples, Input, ServingModule

_SYNTHETIC_IMAGES = 60
"""About a fifth of them are evaluation images, which the export compares."""


def for_images(
    task: Task, model: nn.Module, classes: tuple[str, ...], shape: tuple[int, int, int], parser: Mapping[str, Any]
) -> ServingModule:
    """Return the serving module of an image classifier. ``task`` must read class folders."""

    def examples(directory: Path) -> Examples:
        files = [_png(number, shape[1]) for number in range(_SYNTHETIC_IMAGES)]
        for name in classes:
            (directory / name).mkdir()
        for number, content in enumerate(files):  # in the order in which the task lists them
            (directory / classes[number * len(classes) // len(files)] / f"{number:03}.png").write_bytes(content)
        site = Site("export", directory)
        rows: Any = task.source_rows(site, "evaluation")
        return {"image": [files[row] for row in rows]}, task.evaluation_data(site)

    return ServingModule(
        module=_Images(model),
        # Not uint8, because evaluation does not round images of more than 8 bits.
        inputs=(Input(name="image", kind="image", shape=shape, dtype="float32"),),
        target="label",
        classes=classes,
        examples=examples,
        parser={key: value for key, value in parser.items() if value is not None},
    )


def for_digits(task: Task, model: nn.Module, file_name: str, *, centred: bool) -> ServingModule:
    """Return the serving module of the task ``digits``, whose data at a site is in ``file_name``."""

    def examples(directory: Path) -> Examples:
        images_NHW = seeding.generator(0, "export", "digits").integers(0, 17, (_SYNTHETIC_IMAGES, 8, 8))
        np.savez(directory / file_name, images=images_NHW, labels=np.arange(_SYNTHETIC_IMAGES) % 10)
        site = Site("export", directory)
        return {"images": images_NHW[task.source_rows(site, "evaluation")]}, task.evaluation_data(site)

    return ServingModule(
        module=_Digits(model, centred=centred),
        inputs=(Input(name="images", kind="tensor", shape=(8, 8), dtype="float32"),),
        target="digit",
        classes=tuple(range(10)),
        examples=examples,
    )


class _Images(nn.Module):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, images_NCHW: Tensor) -> Any:
        return self.model(images_NCHW / 127.5 - 1)


class _Digits(nn.Module):
    def __init__(self, model: nn.Module, *, centred: bool) -> None:
        super().__init__()
        self.model, self.centred = model, centred

    def forward(self, images_NHW: Tensor) -> Any:
        if self.centred:
            images_NHW = images_NHW - images_NHW.mean((1, 2), keepdim=True)
        return self.model(images_NHW[:, None] / 16)


def _png(number: int, size: int) -> bytes:
    """Return an image of random blocks that needs resizing: in turn colour, grey, transparent and 16-bit grey."""
    from PIL import Image

    generator = seeding.generator(0, "export", "image", number)
    channels, dtype = (((3,), np.uint8), ((), np.uint8), ((4,), np.uint8), ((), np.uint16))[number % 4]
    blocks = generator.integers(0, np.iinfo(dtype).max, (5, 7, *channels)).astype(dtype)
    buffer = io.BytesIO()
    Image.fromarray(blocks.repeat(size // 4, axis=0).repeat(size // 4, axis=1)).save(buffer, "PNG")
    return buffer.getvalue()
