"""The workload as a task. A run file sends one module, so the benchmark pastes ``workload.py`` over its import."""

from dataclasses import dataclass

from torch.utils.data import DataLoader
from workload import Net, loader

from fl import Site, Task


@dataclass(frozen=True)
class PhotoTask(Task):
    wait_s: float = 0.0

    def model(self) -> Net:
        return Net(self.wait_s)

    def train_data(self, site: Site) -> DataLoader:
        return loader(site.data_dir, "training")

    def evaluation_data(self, site: Site) -> DataLoader:
        return loader(site.data_dir, "evaluation")
