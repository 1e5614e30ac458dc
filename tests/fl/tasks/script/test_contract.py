"""With one site, a run takes the same steps as the script alone: in a loaded process, and in a new one.

Each program in ``programs/`` has a grid of its library's options. A seed draws cases that cover every value of every
option, and the round before which the process is replaced. ``FEDFLEET_CONTRACT_SEEDS=1:5`` draws others.
"""

import json
import os
import random
import sys
from pathlib import Path

import numpy as np
import pytest

from fl.protocol.operations import Evaluate, Initialise, Train
from tests.fl.tasks.script.test_trainer import by_hand, make_site  # noqa: F401  # a fixture
from tests.support import peers

# ruff: noqa: F811

PROGRAMS = Path(__file__).with_name("programs")
ROUNDS = 4
STREAMS = ["stream", "rotating stream", "one-shot stream"]
GRIDS = {
    "torch": {
        "data": ["list", "shuffled", *STREAMS],
        "accumulation": [1, 2, 3],
        "clears": ["first", "last", "never"],
        "keeps_optimiser": [True, False],
    },
    "transformers": {
        "data": ["list", "shuffled", "workers", *STREAMS],
        "max_steps": [-1, 8, 19],
        "accumulation": [1, 2, 3],
        "optimiser": ["adamw_torch", "adamw_torch_fused", "adafactor", "sgd"],
        "schedule": ["linear", "cosine", "reduce_lr_on_plateau"],
        "evaluation": ["no", "epoch", "steps"],
        "callback": ["none", "unfreezing", "anchoring"],
    },
    "lightning": {
        "data": ["list", "shuffled", "workers", "limited", "reloaded", *STREAMS],
        "max_steps": [-1, -1, 8, 19],
        "accumulation": [1, 2],
        "optimiser": ["adam", "sgd", "manual"],
        "schedule": ["by step", "by epoch", "plateau"],
        "evaluation": ["epoch", "steps"],
        "callback": ["none", "finetuning", "averaging", "accumulation"],
    },
    "keras": {
        "backend": ["jax", "torch"],
        "data": ["arrays", "arrays by steps", "generator", "dataset"],
        "optimiser": ["adam", "accumulating", "averaging"],
        "schedule": ["by step", "by epoch", "plateau"],
        "callback": ["none", "shrinking"],
        "steps_per_execution": [1, 1, 2],
        "shuffles": [True, True, True, False],
    },
}


def cases(library, seed):
    generator = random.Random(f"{library} {seed}")
    grid = {**GRIDS[library], "new_process": [2, 3, 4]}
    count = max(map(len, grid.values()))
    columns = {name: generator.sample((values * count)[:count], count) for name, values in grid.items()}
    for values in zip(*columns.values(), strict=True):
        case = dict(zip(columns, values, strict=True))
        if case.get("backend") == "torch":  # which has no other value
            case["steps_per_execution"] = 1
        yield case


def marks_of(library, index):
    marks = [] if library == "torch" and not index else [pytest.mark.extended]
    return [*marks, pytest.mark.download] if library == "keras" else marks


SEEDS = range(*map(int, os.environ.get("FEDFLEET_CONTRACT_SEEDS", "0:1").split(":")))
CASES = [
    pytest.param(library, case, marks=marks_of(library, index), id=f"{library}-{'-'.join(map(str, case.values()))}")
    for library in GRIDS
    for seed in SEEDS
    for index, case in enumerate(cases(library, seed))
]


def steps_in(output):
    return [[float(fact) for fact in line.split()[1:]] for line in output.splitlines() if line.startswith("step:")]


@pytest.mark.parametrize(("library", "case"), CASES)
def test_a_run_takes_the_steps_of_the_script_alone(make_site, monkeypatch, library, case):
    python = str(peers.python("keras")) if library == "keras" else sys.executable
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OWN", python)
    files = {name: (PROGRAMS / name).read_text() for name in ("common.py", "torch_parts.py")}
    arguments = ["--case", json.dumps(case)]
    source = (PROGRAMS / f"with_{library}.py").read_text()
    site = make_site(
        source, files=files, num_rounds=ROUNDS, environment="own", arguments=["--data", "{data}", *arguments]
    )

    model = site.succeed(Initialise()).arrays
    for number in range(1, ROUNDS + 1):
        if number == case["new_process"]:
            site.processes.close()
        site.succeed(Evaluate(), {name: 2 * array for name, array in model.items()}, number=number)
        update = site.succeed(Train(), model, number=number).arrays
        model = {name: model[name] + update[name] for name in model}
    evaluated = site.succeed(Evaluate(), model, number=ROUNDS + 1)

    alone = by_hand(site, *arguments, python=python)
    steps = steps_in(site.log.read_text())
    assert len(steps) >= ROUNDS
    assert steps == [pytest.approx(step, rel=2e-3) for step in steps_in(alone)]
    with np.load(site.directory / "alone.npz") as arrays:
        for (name, array), expected in zip(model.items(), arrays.values(), strict=True):
            np.testing.assert_allclose(array, expected, atol=2e-5, err_msg=name)
    loss, accuracy = map(float, alone.split("held out:")[1].split())
    assert evaluated.num_examples == 11
    assert evaluated.metrics == pytest.approx({"loss": loss, "accuracy": accuracy}, abs=1e-4)
