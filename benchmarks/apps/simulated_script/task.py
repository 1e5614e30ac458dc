"""The script's training as a task."""

import network
from torch.utils.data import TensorDataset

from fl import Task


class Images(Task):
    def model(self):
        return network.build()

    def train_data(self, site):
        return TensorDataset(*network.read(site.data_dir / "train.npz"))

    def evaluation_data(self, site):
        return TensorDataset(*network.read(site.data_dir / "test.npz"))
