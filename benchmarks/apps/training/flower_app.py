"""The workload as a Flower app with FedAvg."""

from pathlib import Path

import plain
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from workload import Net

server = ServerApp()
client = ClientApp()


@server.main()
def main(grid: Grid, context: Context) -> None:
    sites = context.run_config["sites"]
    strategy = FedAvg(min_train_nodes=sites, min_evaluate_nodes=sites, min_available_nodes=sites)
    strategy.start(grid, ArrayRecord(Net().state_dict()), num_rounds=context.run_config["rounds"])


def received_net(message: Message, context: Context) -> Net:
    net = Net(context.run_config["wait-s"])
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return net


@client.train()
def train(message: Message, context: Context) -> Message:
    net = received_net(message, context)
    examples = plain.train(net, Path(context.node_config["data"]))
    metrics = MetricRecord({"num-examples": examples})
    return Message(RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics}), reply_to=message)


@client.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    accuracy, examples = plain.evaluate(received_net(message, context), Path(context.node_config["data"]))
    metrics = MetricRecord({"accuracy": accuracy, "num-examples": examples})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
