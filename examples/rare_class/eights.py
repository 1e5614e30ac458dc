"""An imbalanced binary task: is a handwritten digit an eight?"""

from dataclasses import dataclass

from torch import nn
from torch.utils.data import Dataset, TensorDataset

from fl import Digits, Site


@dataclass(frozen=True, kw_only=True)
class Eights(Digits):
    """Detect eights, which are 10 % of the digits."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 2))

    def train_data(self, site: Site) -> Dataset:
        return _is_eight(super().train_data(site))

    def evaluation_data(self, site: Site) -> Dataset:
        return _is_eight(super().evaluation_data(site))

    def centre_data(self) -> Dataset:
        return _is_eight(super().centre_data())


def _is_eight(digits: Dataset) -> TensorDataset:
    images, labels = digits.tensors
    return TensorDataset(images, (labels == 8).long())
