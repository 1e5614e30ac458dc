import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg

from durable_app import add_noise, gate, step


class Client(NumPyClient):
    def __init__(self, context):
        self.own_context = context

    def fit(self, parameters, config):
        return [step(self.own_context, parameters[0], config["round"]).astype(np.float32)], 10, {}


def server_fn(context):
    class Noisy(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            gate(context, f"aggregating-{server_round}")
            (mean,) = parameters_to_ndarrays(super().aggregate_fit(server_round, results, failures)[0])
            return ndarrays_to_parameters([add_noise(mean).astype(np.float32)]), {}

    strategy = Noisy(
        fraction_evaluate=0.0,
        min_available_clients=3,
        min_fit_clients=3,
        initial_parameters=ndarrays_to_parameters([np.zeros(3, np.float32)]),
        on_fit_config_fn=lambda number: {"round": number},
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=context.run_config["rounds"]))


client_app = ClientApp(client_fn=lambda context: Client(context).to_client())
server_app = ServerApp(server_fn=server_fn)
