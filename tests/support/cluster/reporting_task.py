"""A regression that waits at the test's gate while it trains, and reports its end. It is bundled with a run."""

import dataclasses
import socket

import numpy as np
import torch

import fl


@dataclasses.dataclass(frozen=True)
class Regression(fl.Task):
    gate: str = ""

    def model(self):
        model = torch.nn.Linear(4, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def train_data(self, site):
        rows = torch.from_numpy(np.load(site.data_dir / "rows.npy"))
        return torch.utils.data.TensorDataset(rows[:, :4], rows[:, 4:])

    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return torch.utils.data.TensorDataset(inputs * 1.001, targets)

    def loss(self, model, inputs, targets):
        return torch.nn.functional.mse_loss(model(inputs), targets)

    def metrics(self, outputs, targets):
        return {}

    def fit(self, model, data, training, seed):
        optimiser = torch.optim.SGD(model.parameters(), lr=0.05)
        for step in range(4):
            if step == 2:
                self._report("training")
            optimiser.zero_grad()
            loss = self.loss(model, *data.tensors)
            loss.backward()
            optimiser.step()
        self._report("finished")
        return {"loss": loss.item()}

    def _report(self, event):
        site = fl.tasks.current_site()
        host, port = self.gate.split(":")
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(f"{event} {site.id} {site.round}\n".encode())
            connection.recv(1)
