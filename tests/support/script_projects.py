"""A training script in plain NumPy, which starts quickly, and a hand-written FedAvg of it."""

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from fl.flower import signing
from fl.projects import plugins
from fl.runfile import RunConfig
from tests.support.task_projects import write

SIZES = {"north": 40, "south": 25, "west": 15}
RATE = 0.1
MOMENTUM = 0.5

SCRIPT = """\
import argparse, os, pathlib, sys
import numpy as np
from fedfleet_script import report, rounds, setting

parser = argparse.ArgumentParser()
parser.add_argument("--data", type=pathlib.Path)
parser.add_argument("--work", type=pathlib.Path)
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--noise", type=float, default=0.0)
args = parser.parse_args()
print("started", sys.argv[1:])

table = np.load(args.data / "table.npy")
if args.work:
    if not (args.work / "cached.npy").exists():
        print("preprocessing")
        np.save(args.work / "cached.npy", table)
    table = np.load(args.work / "cached.npy")
train, test = table[5:], table[:5]
model = {"slopes": np.zeros(3)}
state = {"velocity": np.zeros(3)}
# BEFORE

def errors(rows):
    return rows[:, :3] @ model["slopes"] - rows[:, 3]

def validate():
    return {"loss": np.mean(errors(test) ** 2), "examples": len(test)}

for epoch in rounds(model, examples=len(train), keep=[state], evaluate=validate, alone=args.epochs):
    gradient = train[:, :3].T @ errors(train) / len(train) + args.noise * np.random.randn(3)
    state["velocity"] = 0.5 * state["velocity"] + gradient
    model["slopes"] = model["slopes"] - 0.1 / (1 + epoch) * state["velocity"]
    report(loss=np.mean(errors(train) ** 2))
    # INSIDE
print("finished", *model["slopes"])
"""


def script(*, before="", inside=""):
    """Return the script with more statements before its loop and at the end of each epoch."""
    return SCRIPT.replace("# BEFORE", before).replace("# INSIDE", inside)


def line_of(text, source):
    return next(number for number, line in enumerate(source.splitlines(), 1) if text in line)


def table_of(site):
    generator = np.random.default_rng(SIZES[site])
    inputs = generator.normal(size=(SIZES[site] + 5, 3))
    return np.column_stack([inputs, inputs @ [1.0, -2.0, 0.5] + generator.normal(0, 0.1, len(inputs))])


def write_sites(directory):
    for site in SIZES:
        (directory / "sites" / site).mkdir(parents=True, exist_ok=True)
        np.save(directory / "sites" / site / "table.npy", table_of(site))
    return directory / "sites"


def federated_average(num_rounds, epochs=1, sites=SIZES):
    slopes = np.zeros(3)
    velocities = dict.fromkeys(sites, 0.0)
    for number in range(num_rounds):
        results = []
        for site in sites:
            rows = table_of(site)[5:]
            local = slopes
            for epoch in range(number * epochs, (number + 1) * epochs):
                gradient = rows[:, :3].T @ (rows[:, :3] @ local - rows[:, 3]) / len(rows)
                velocities[site] = MOMENTUM * velocities[site] + gradient
                local = local - RATE / (1 + epoch) * velocities[site]
            results.append(local)
        slopes = np.average(results, axis=0, weights=[SIZES[site] for site in sites])
    return slopes


def bundled(directory, source=SCRIPT, *, code=None, files=None, **task):
    """Write a project, and return its ``[task]`` table and its bundle."""
    write(directory, {"train.py": source, **(files or {})})
    tables = {"task": {"name": "train.py", "arguments": "--data {data}", **task}, "code": code or {}}
    config = RunConfig.from_dict(tables)
    return config.task, signing.task_bundle(plugins.module_files(config.task["name"], directory, code=config.code))


def old_python(version):
    """Return an interpreter of this version with NumPy 1, in which fedfleet cannot be installed."""
    prefix = Path(os.environ.get("FEDFLEET_CACHE") or Path.home() / ".cache/fedfleet") / f"numpy-1-python-{version}"
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with prefix.with_name(f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (prefix / "complete").exists():
            if not shutil.which("micromamba"):
                pytest.skip(f"installing Python {version} needs micromamba")
            create = ["micromamba", "create", "-q", "-y", "-p", prefix, "--override-channels", "-c", "conda-forge"]
            subprocess.run([*create, f"python={version}", "pip"], check=True)
            subprocess.run([prefix / "bin/python", "-m", "pip", "install", "-q", "numpy<2"], check=True)
            (prefix / "complete").touch()
    return prefix / "bin/python"
