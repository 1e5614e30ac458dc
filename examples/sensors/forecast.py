"""Forecast a pump's temperature for six hours from 48 hours of three sensors."""

import numpy as np
import torch
from torch import nn

import fl


def model():
    return nn.Sequential(nn.Conv1d(3, 8, 5), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 44, 6))


def read(site):
    windows = torch.from_numpy(np.load(site.data_dir / "pump.npy")).unfold(0, 54, 54)
    return windows[:, :, :48], windows[:, 0, 48:]


task = fl.Task.from_datasets(model, read, loss=nn.MSELoss(), example=torch.zeros(3, 48))
