"""Sites count their rounds in ``context.state``, and the server adds noise. A test can hold either at a gate."""

import os
import time
from pathlib import Path

import numpy as np
from flwr.app import ConfigRecord


def gate(context, name):
    """Wait for as long as the test keeps a file of this name."""
    path = Path(context.run_config["gates"]) / name
    if path.exists():
        path.with_suffix(".pid").write_text(str(os.getpid()))
        path.with_suffix(".pid").replace(path.with_suffix(".reached"))
    while path.exists():
        time.sleep(0.05)


def step(context, model, number):
    """One site's training."""
    count = context.state.config_records.get("own", {"count": 0})["count"] + 1
    context.state["own"] = ConfigRecord({"count": count})
    site = context.node_config["site"]
    gate(context, f"training-{number}-{site}")
    with (Path(context.run_config["gates"]) / f"{site}.log").open("a") as log:
        log.write(f"{number}\n")
    return model / 2 + count * (context.node_config["partition-id"] + 1) / 10


def add_noise(model):
    return model + np.random.normal(size=model.shape) / 10
