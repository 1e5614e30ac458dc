"""One weight, which each site sets to its target after a pause. It is bundled with a run, so it imports no test code.

Three sites have 100 rows with the target 0, and ``site-4`` has 700 with the target 1. The right model is 0.7, whose
squared loss is 0.21.
"""

import dataclasses
import time

import torch

import fl
from fl.tasks import Task


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sleeping(Task):
    small_s: float = 0.0
    large_s: float = 0.0
    large_evaluation_s: float = 0.0
    fails_once: bool = False

    def model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def train_data(self, site):
        if self.fails_once and site.id == "site-4" and site.round == 1:
            raise OSError("the share is not mounted yet")
        return self._rows(site, 0.0)

    def evaluation_data(self, site):
        return self._rows(site, 1.0)

    def _rows(self, site, feature):
        rows, target = (700, 1.0) if site.id == "site-4" else (100, 0.0)
        return torch.utils.data.TensorDataset(torch.full((rows, 1), feature), torch.full((rows, 1), target))

    def fit(self, model, data, training, seed):
        target = float(data[0][1])
        for step in range(1, 21):
            time.sleep((self.large_s if target else self.small_s) / 20)
            fl.report_progress(step / 20)
        torch.nn.init.constant_(model.weight, target)
        return {"loss": 0.0}

    def loss(self, model, inputs, targets):
        time.sleep(self.large_evaluation_s * float(targets.sum()) / 700)
        return torch.nn.functional.mse_loss(model(inputs), targets)

    def metrics(self, outputs, targets):
        return {}
