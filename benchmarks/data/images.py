"""Decoding a folder of images, compared with a plain Pillow loop."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
from PIL import Image

from benchmarks.support.report import Row
from fl.tasks import Site, create

CLASSES = ("ill", "well")
SIZE = 64
DIFFERENT = 100
"""Number of distinct images. The other files are copies, because encoding would take longer than the benchmark."""


def pictures(quick: bool) -> list[Row]:
    """Time the ``images`` task on 5,000 photos of 320 × 240 pixels, half JPEG and half PNG."""
    number, turns = (500, 3) if quick else (5000, 3)
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        _write(root, number)
        ours, plain, decoding = [], [], []
        for _ in range(turns):  # interleaved, so that machine load affects all equally
            ours.append(_cpu_s(lambda: _ours(root)))
            plain.append(_cpu_s(lambda: _plain(root)))
            decoding.append(_cpu_s(lambda: _decoded(root)))
    ratio = min(ours) / min(plain)
    return [
        Row(
            "pictures_ratio",
            ratio,
            "× Pillow's time",
            f"{min(plain):.2f} s: open, convert, resize, to a tensor",
            f"{min(decoding):.2f} s: decoding alone",
            "≤ 1.1",
            ratio <= 1.1,
        )
    ]


def _write(root: Path, number: int) -> None:
    random = np.random.default_rng(1)
    for label in CLASSES:
        (root / label).mkdir()
    paths = [root / CLASSES[place % 2] / f"{place:05}.{'jpg' if place % 4 < 2 else 'png'}" for place in range(number)]
    for path in paths[:DIFFERENT]:
        coarse = Image.fromarray(random.integers(0, 256, (12, 16, 3)).astype(np.uint8))
        coarse.resize((320, 240), Image.Resampling.BICUBIC).save(path)
    for earlier, path in zip(paths, paths[DIFFERENT:], strict=False):
        path.write_bytes(earlier.read_bytes())


def _ours(root: Path) -> None:
    task, site = create("images", {"classes": list(CLASSES), "size": SIZE}), Site("a", data_dir=root)
    for data in (task.train_data(site), task.evaluation_data(site)):
        for index in range(len(data)):  # type: ignore[arg-type]
            data[index]


def _plain(root: Path) -> None:
    import torch

    for label, name in enumerate(CLASSES):
        for path in sorted((root / name).iterdir()):
            with Image.open(path) as image:
                small = image.convert("RGB").resize((SIZE, SIZE), Image.Resampling.BILINEAR)
            _ = torch.from_numpy(np.array(small).transpose(2, 0, 1).copy()).float() / 127.5 - 1, label


def _decoded(root: Path) -> None:
    for path in root.rglob("*.*"):
        with Image.open(path) as image:
            image.load()


def _cpu_s(work: Callable[[], None]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start
