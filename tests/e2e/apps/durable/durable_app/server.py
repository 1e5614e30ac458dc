import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from durable_app import add_noise, gate
from fl.flower.secagg import Credentials, SecureGrid

SITES = 3
app = ServerApp()


class Noisy(FedAvg):
    def __init__(self, context):
        super().__init__(fraction_evaluate=0.0, min_available_nodes=SITES, min_train_nodes=SITES)
        self.context = context

    def configure_train(self, server_round, arrays, config, grid):
        if self.context.run_config["loop"] == "clock":
            config["now"] = time.time()
        messages = super().configure_train(server_round, arrays, config, grid)
        gate(self.context, f"sending-{server_round}")
        return messages

    def aggregate_train(self, server_round, replies):
        gate(self.context, f"aggregating-{server_round}")
        arrays, metrics = super().aggregate_train(server_round, replies)
        (mean,) = arrays.to_numpy_ndarrays()
        return ArrayRecord([add_noise(mean).astype(mean.dtype)]), metrics


def own_loop(grid, context, model):
    while len(nodes := list(grid.get_node_ids())) < SITES:
        time.sleep(0.1)
    for number in range(1, context.run_config["rounds"] + 1):
        content = RecordDict({"arrays": ArrayRecord([model]), "config": ConfigRecord({"server-round": number})})
        gate(context, f"sending-{number}")
        waiting, models = set(grid.push_messages([Message(content, node, "train") for node in nodes])), []
        while waiting:
            for reply in grid.pull_messages(waiting.copy()):
                waiting.remove(reply.metadata.reply_to_message_id)
                models += reply.content["arrays"].to_numpy_ndarrays()
            time.sleep(0.1)
        gate(context, f"aggregating-{number}")
        model = add_noise(np.mean(models, axis=0)).astype(model.dtype)
    context.state["model"] = ArrayRecord([model])


@app.main()
def main(grid, context):
    model = np.zeros(3, np.float32)
    if context.run_config["loop"] == "own":
        own_loop(grid, context, model)
        return
    if context.run_config["loop"] == "secure":
        grid = SecureGrid(grid, Credentials.from_directory(Path(context.run_config["secagg"])))
    Noisy(context).start(grid, ArrayRecord([model]), num_rounds=context.run_config["rounds"])
