"""Asks each site until it has replied. The model depends on every reply, and on each site's ``context.state``."""

import collections
import time

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

SITES = 3
client = ClientApp()
server = ServerApp()


@client.train()
def train(message, context):
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    step = message.content["config"]["step"]
    # One key for each step, because the app repeats a step whose reply was lost.
    state = context.state.config_records.get("own", ConfigRecord({"executions": 0}))
    state[str(step)] = state.get(str(step - 1), 0.0) + int(context.node_config["site"][-1]) / 7
    state["executions"] += 1
    context.state["own"] = state
    metrics = MetricRecord({"num-examples": 10, "executions": state["executions"]})
    arrays = ArrayRecord([model / 2 + state[str(step)]])
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


def collect(grid, content, sent):
    models = {}
    while True:
        nodes = sorted(set(grid.get_node_ids()) - set(models))
        sent.update(nodes)
        messages = [Message(content, node, "train") for node in nodes]
        for reply in grid.send_and_receive(messages) if messages else ():
            if reply.has_content():
                node = reply.metadata.src_node_id
                assert reply.content["metrics"]["executions"] <= sent[node], "a message changed the state twice"
                (models[node],) = reply.content["arrays"].to_numpy_ndarrays()
        if len(models) == SITES:
            return [models[node] for node in sorted(models)]
        time.sleep(0.5)


@server.main()
def main(grid, context):
    model = np.arange(3.0)
    sent = collections.Counter()
    for step in range(1, context.run_config["rounds"] + 1):
        content = RecordDict({"arrays": ArrayRecord([model]), "config": ConfigRecord({"step": step})})
        model = np.mean(collect(grid, content, sent), axis=0)
    context.state["model"] = ArrayRecord([model])
