"""The sites' generated JPEG files, and the size of one measurement."""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from PIL import Image

APP = Path(__file__).parents[1] / "apps" / "training"
SITES = ("site-1", "site-2", "site-3")
CLASSES = 10
BATCH_SIZE = 32
SIDE = 256


@dataclasses.dataclass(frozen=True)
class Workload:
    """What every system trains."""

    folder: Path
    """Has one directory for each site."""
    images: int
    """Training images at each site. A quarter as many are evaluated."""
    wait_s: float
    """How long a step waits for each image; 0 if it computes."""
    rounds: int


@contextlib.contextmanager
def workload(batches: int, rounds: int, *, epoch_wait_s: float = 0.0) -> Iterator[Workload]:
    """Write the files to a temporary directory."""
    images = batches * BATCH_SIZE
    generator = np.random.default_rng(1)
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        for site in SITES:
            _write(Path(name, site, "training"), images, generator)
            _write(Path(name, site, "evaluation"), images // 4, generator)
        yield Workload(Path(name), images, epoch_wait_s / images, rounds)


def _write(directory: Path, images: int, generator: np.random.Generator) -> None:
    for number in range(images):
        label = number % CLASSES
        texture = generator.integers(0, 128, (SIDE // 4, SIDE // 4, 3), np.uint8)
        texture[..., label % 3] += 30 * (1 + label // 3)
        path = directory / str(label) / f"{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(texture).resize((SIDE, SIDE)).save(path, quality=90)
