"""A custom task whose readers decompress a site's file. ``training`` copies this module into a project."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fl


class Archives(fl.Task):
    """Classifies the rows of ``training.npz``. Each call of a reader adds a byte to the file ``$READER_CALLS``."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(1024, 16), nn.ReLU(), nn.Linear(16, 2))

    def train_data(self, site: fl.Site) -> TensorDataset:
        return _read(site, "training.npz")

    def evaluation_data(self, site: fl.Site) -> TensorDataset:
        return _read(site, "evaluation.npz")


def _read(site: fl.Site, name: str) -> TensorDataset:
    counter = Path(os.environ["READER_CALLS"])
    os.truncate(counter, counter.stat().st_size + 1)  # code that writes files would rule out the other engines
    assert site.data_dir
    with np.load(site.data_dir / name) as archive:
        return TensorDataset(torch.from_numpy(archive["inputs"]).float().div_(16), torch.from_numpy(archive["labels"]))
