"""The ClientApp: a NumPyClient that trains and evaluates on one partition of the digits."""

import torch
from flwr.client import Client, ClientApp, NumPyClient
from flwr.common import Context, NDArrays
from torch.nn.functional import cross_entropy

from numpy_client_app.task import LABELS, PIXELS, TEST, get_weights, model, test


class DigitsClient(NumPyClient):
    def __init__(self, context: Context) -> None:
        self.rows = slice(context.node_config["partition-id"], TEST.start, context.node_config["num-partitions"])
        self.batch_size = context.node_config.get("batch-size", 10)
        self.run_config = context.run_config

    def fit(self, parameters: NDArrays, config: dict) -> tuple[NDArrays, int, dict]:
        net, pixels, labels = model(parameters), PIXELS[self.rows], LABELS[self.rows]
        optimiser = torch.optim.SGD(net.parameters(), lr=self.run_config["learning-rate"], momentum=0.9)
        generator = torch.Generator().manual_seed(config["seed"] + self.rows.start)
        for _ in range(self.run_config["epochs"]):
            for batch in torch.randperm(len(labels), generator=generator).split(self.batch_size):
                optimiser.zero_grad()
                cross_entropy(net(pixels[batch]), labels[batch]).backward()
                optimiser.step()
        return get_weights(net), len(labels), {}

    def evaluate(self, parameters: NDArrays, config: dict) -> tuple[float, int, dict]:
        loss, accuracy = test(model(parameters), self.rows)
        return loss, len(LABELS[self.rows]), {"accuracy": accuracy}


def client_fn(context: Context) -> Client:
    return DigitsClient(context).to_client()


app = ClientApp(client_fn=client_fn)
