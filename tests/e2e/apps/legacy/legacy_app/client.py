"""Each site returns its partition ID plus one."""

import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import Context


class FlowerClient(NumPyClient):
    def __init__(self, own):
        self.own = own

    def fit(self, parameters, config):
        return [np.full(3, self.own)], 1, {}

    def evaluate(self, parameters, config):
        return float(np.abs(parameters[0] - self.own).mean()), 1, {"own": self.own}


def client_fn(context: Context):
    return FlowerClient(float(context.node_config["partition-id"]) + 1.0).to_client()


app = ClientApp(client_fn=client_fn)
