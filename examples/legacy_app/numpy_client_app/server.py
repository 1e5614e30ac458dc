"""The ServerApp: FedAvg of flwr.server.strategy, with federated and centralised evaluation."""

import torch
from flwr.common import Context, Metrics, NDArrays, ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg

from numpy_client_app.task import TEST, get_weights, model, test


def weighted_accuracy(results: list[tuple[int, Metrics]]) -> Metrics:
    total = sum(examples for examples, _ in results)
    return {"accuracy": sum(examples * metrics["accuracy"] for examples, metrics in results) / total}


def server_fn(context: Context) -> ServerAppComponents:
    rounds = context.run_config["rounds"]

    def evaluate(server_round: int, parameters: NDArrays, config: dict) -> tuple[float, Metrics]:
        net = model(parameters)
        if server_round == rounds:
            torch.save(net.state_dict(), "final_model.pt")
        loss, accuracy = test(net, TEST)
        return loss, {"accuracy": accuracy}

    torch.manual_seed(0)  # so that Flower's own simulation, which has no seed, trains the same model
    strategy = FedAvg(
        initial_parameters=ndarrays_to_parameters(get_weights(model())),
        on_fit_config_fn=lambda server_round: {"seed": 1_000_000 * server_round},
        evaluate_fn=evaluate,
        evaluate_metrics_aggregation_fn=weighted_accuracy,
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=rounds))


app = ServerApp(server_fn=server_fn)
