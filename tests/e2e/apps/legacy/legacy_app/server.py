"""FedAvg over the sites' values, printed after each round."""

import numpy as np
from flwr.common import Context, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg


class Telling(FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        print("the mean is", parameters_to_ndarrays(parameters)[0].tolist())
        return parameters, metrics


def server_fn(context: Context):
    start = ndarrays_to_parameters([np.zeros(3)])
    strategy = Telling(min_available_clients=2, initial_parameters=start)
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=int(context.run_config["rounds"])))


app = ServerApp(server_fn=server_fn)
