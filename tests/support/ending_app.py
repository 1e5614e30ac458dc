"""A Flower app whose ServerApp is the ``code`` in its run config. Each round of ``fit`` adds 1 to the model."""

PROJECT = """
[project]
name = "ending"
version = "1.0"
[tool.flwr.app]
publisher = "tests"
components = { serverapp = "ending:server", clientapp = "ending:client" }
config = { code = "" }
"""
MODULE = """
import asyncio, os, signal, sys, time
from pathlib import Path
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
server, client = ServerApp(), ClientApp()

@client.train()
def add_one(message, context):
    arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + 1])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

@server.main()
def main(grid, context):
    def fit(after=lambda number: None):
        FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(1)]), 3, evaluate_fn=lambda n, _: after(n))
    def step():
        content = RecordDict({"arrays": ArrayRecord([np.zeros(1)])})
        replies = grid.send_and_receive([Message(content, node, "train") for node in grid.get_node_ids()])
        return replies[0].content["arrays"]
    exec(context.run_config["code"], globals() | locals())
"""
ENDINGS = [
    ("fit(); 1 / 0", "the ServerApp raised ZeroDivisionError: division by zero", 3),
    ("context.state['model'] = step(); sys.exit(3)", "the ServerApp exited with status 3", 1),
    ("fit(lambda n: sys.exit('diverged') if n == 2 else None)", "the ServerApp exited: diverged", None),
    ("fit(lambda n: sys.exit(0) if n == 2 else None)", None, 2),
    ("fit(); sys.exit()", None, 3),
    ("raise asyncio.CancelledError", "the ServerApp raised CancelledError", None),
]
"""The code, the reason if the run fails, and the value of the model that the run keeps."""


def write(directory):
    directory.mkdir()
    (directory / "pyproject.toml").write_text(PROJECT)
    (directory / "ending.py").write_text(MODULE)
    return directory
