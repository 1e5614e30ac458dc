"""An epoch with ``num_workers = 8``, compared with the same ``DataLoader`` and steps in plain PyTorch."""

from __future__ import annotations

import statistics
import tempfile
import time
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from benchmarks.support.report import Row
from fl.data import data_warnings
from fl.tasks import Site, Task, TrainingConfig
from fl.tasks.trainer.loop import initial_arrays, train

NUM_WORKERS = 8
WAIT_S = 0.05
SIZE = 224
NUM_FILES = 64
TARGET = 1.05


class _Waiting(Dataset[Any]):
    """Examples from slow storage."""

    def __init__(self, length: int) -> None:
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        time.sleep(WAIT_S)
        return torch.rand(3, 8, 8), index % 2


class _Photos(Dataset[Any]):
    """JPEG files of ImageNet's usual size, with a random crop."""

    def __init__(self, length: int, directory: Path) -> None:
        self._length = length
        self._files = [directory / f"{number}.jpg" for number in range(NUM_FILES)]
        random = np.random.default_rng(1)
        for path in self._files:
            coarse = Image.fromarray(random.integers(0, 256, (48, 64, 3), np.uint8))
            coarse.resize((500, 375), Image.Resampling.BICUBIC).save(path, quality=90)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        left, top = torch.randint(75, (2,)).tolist()
        with Image.open(self._files[index % NUM_FILES]) as image:
            crop = image.resize((SIZE, SIZE), Image.Resampling.BILINEAR, (left, top, left + 300, top + 300))
        return torch.from_numpy(np.array(crop)).permute(2, 0, 1).contiguous() / 255, index % 2


def loader_workers(quick: bool) -> list[Row]:
    """Time an epoch of a tiny model, with 50 ms of waiting per example, and with JPEG files."""
    scale = 1 if quick else 4
    with tempfile.TemporaryDirectory() as directory, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "This DataLoader will create")  # more workers than cores
        return [
            _compare("loader_workers_waiting", _Waiting(128 * scale), 16, turns=3),
            _compare("loader_workers_jpeg", _Photos(512 * scale, Path(directory)), 32, turns=3 if quick else 5),
        ]


def _model() -> nn.Module:
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, 2))


def _compare(name: str, dataset: Dataset[Any], batch_size: int, turns: int) -> Row:
    loader = DataLoader(dataset, batch_size, shuffle=True, num_workers=NUM_WORKERS)
    ours = []
    plain = []
    for _ in range(turns):  # interleaved, so that machine load affects both equally
        plain.append(_plain_s(loader))
        ours.append(_ours_s(loader))
    plain_s = statistics.median(plain)
    ratio = statistics.median(ours) / plain_s
    baseline = f"{plain_s:.2f} s: the same DataLoader and steps in plain PyTorch"
    return Row(name, ratio, "× the DataLoader's time", baseline, "", f"≤ {TARGET}", ratio <= TARGET)


def _ours_s(loader: DataLoader[Any]) -> float:
    class Loading(Task):
        def model(self) -> nn.Module:
            return _model()

        def train_data(self, site: Site) -> Any:
            return loader

        def evaluation_data(self, site: Site) -> Any:
            return []

    task = Loading()
    arrays = initial_arrays(task, 1)
    start = time.perf_counter()
    with data_warnings.collect() as notes:
        train(task, arrays, Site("a"), TrainingConfig(device="cpu", epochs=1, cpu_threads=1), seed=1)
    assert not notes, f"not all workers ran: {notes}"
    return time.perf_counter() - start


def _plain_s(loader: DataLoader[Any]) -> float:
    torch.set_num_threads(1)
    model = _model()
    optimiser = torch.optim.SGD(model.parameters(), lr=0.01)
    start = time.perf_counter()
    for inputs, targets in loader:
        optimiser.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(inputs), targets))
        optimiser.step()
    return time.perf_counter() - start
