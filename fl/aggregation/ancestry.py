"""Finds where a model file came from, and the differential privacy that holds for it with all its ancestors.

A private run writes each model's ``Guarantee`` into the file's header, so it follows the model through downloads and
warm starts. For a file without it, the guarantee is derived from its journal, or read from the record beside a copy.
A model of a run for which neither exists counts as trained without noise.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.arrays import ArrayFile
from fl.config import load, to_dict
from fl.errors import FLError
from fl.journal.event_log import EVENTS, load_config, load_state
from fl.journal.state import RunState
from fl.privacy.guarantee import Guarantee
from fl.system.files import write_atomic
from fl.tasks.weights import weight_files

HEADER = "fedfleet.privacy"
"""Key in the header of a model file, whose value is its ``Guarantee`` as JSON."""

MAX_ANCESTORS = 100
"""How many warm starts are followed back."""


def sidecar(model: Path) -> Path:
    """Return the file with the lineage of a model whose journal or ancestors may be deleted."""
    return model.with_suffix(".lineage.json")


def guarantee_file(model: Path) -> Path:
    """Return the file with the guarantee of such a model, which counts if the model's header has none."""
    return model.with_suffix(".privacy.json")


def keep(guarantee: Guarantee | None, model: Path) -> None:
    """Store a guarantee next to a model, so that it outlasts the journals of the model and its ancestors."""
    if guarantee:
        write_atomic(guarantee_file(model), as_header(guarantee)[HEADER])


def is_from_run(model: ArrayFile) -> bool:
    """Whether a model has one of a run's header fields, or is in a journal or the registry."""
    has_header = any(key.startswith("fedfleet.") and key != weight_files.HEADER for key in model.metadata)
    path = Path(model.path)
    has_record = sidecar(path).is_file() or guarantee_file(path).is_file()
    return has_header or has_record or path.match("rounds/*/model.safetensors")


def as_header(guarantee: Guarantee | None) -> dict[str, str]:
    """Return the header fields that record a guarantee."""
    return {HEADER: json.dumps(to_dict(guarantee), sort_keys=True)} if guarantee else {}


def parse(fields: object) -> Guarantee | None:
    """Return the guarantee in stored data; ``None`` if there is none, or it is damaged."""
    try:
        guarantee = load(Guarantee, fields) if isinstance(fields, Mapping) else None
    except FLError:
        return None
    return guarantee if guarantee and 0 <= guarantee.rho < 1e9 and 0 < guarantee.delta < 1 else None


def untrained(config: Mapping[str, Any]) -> Guarantee:
    """Return the guarantee of a private run's initial model without its ancestors, from the stored run file."""
    section = config["privacy"]
    return Guarantee(
        delta=section["delta"],
        protects=section.get("protects", "record"),
        is_simulated=config.get("simulation") is not None,
    )


def at_start(config: Mapping[str, Any], depth: int = 0) -> Guarantee | None:
    """Return the guarantee of the initial model of a stored run file; ``None`` if the run is not private."""
    if not config.get("privacy"):
        return None
    guarantee = untrained(config)
    if not (parent := config.get("run", {}).get("initial_model")):
        return guarantee
    if is_outside(Path(parent)):
        return dataclasses.replace(guarantee, has_outside_weights=True)
    return guarantee.continuing(of_model(Path(parent), depth + 1))


def is_outside(model: Path) -> bool:
    """Whether a file exists, and nothing shows that a run has trained it."""
    try:
        with ArrayFile(model) as file:
            return not is_from_run(file)
    except (FLError, OSError):
        return False


def of_round(state: RunState, config: Mapping[str, Any], number: int, depth: int = 0) -> Guarantee | None:
    """Return the guarantee of a round's model; ``None`` unless a run file has trained it privately."""
    if state.is_app or not (state.initialised and config.get("privacy")):
        return None
    start = parse(state.initialised.guarantee) or at_start(config, depth)
    if not (start and number):
        return start
    entry = state.rounds.get(number)
    if not (entry and entry.committed and "epsilon" in entry.committed.metrics):
        return None
    return start.after_epsilon(entry.committed.metrics["epsilon"], untrained(config).protects)


def inherited_guarantee(state: RunState, config: Mapping[str, Any]) -> Guarantee | None:
    """Return the guarantee of a run's last model, if it has ancestors."""
    if state.is_app or not config.get("run", {}).get("initial_model"):
        return None
    guarantee = of_round(state, config, state.committed_rounds)
    return guarantee if guarantee and guarantee.is_inherited else None


def of_model(model: Path, depth: int = 0) -> Guarantee | None:
    """Return the guarantee of a model file; ``None`` if it was trained without noise, or that is unknown."""
    try:
        with ArrayFile(model) as file:
            if HEADER in file.metadata:
                return parse(json.loads(file.metadata[HEADER]))
        if guarantee_file(model).is_file():
            return parse(json.loads(guarantee_file(model).read_bytes()))
        journal = model.parent.parent.parent
        if depth < MAX_ANCESTORS and model.parent.parent.name == "rounds" and (journal / EVENTS).is_file():
            config = load_config(journal)
            if config.get("privacy"):
                return of_round(load_state(journal), config, int(model.parent.name), depth)
    except (FLError, OSError, ValueError):
        pass  # an unreadable record is treated like a missing one
    return None


def epsilon_of_app(state: RunState) -> float | None:
    """Return the ε of a Flower app's model; ``None`` if sites have also trained in a round without noise."""
    trained = {number for number, entry in state.rounds.items() if entry.landed or entry.sum}
    return state.epsilon if trained <= state.charged_rounds else None


def with_model_epsilon(metrics: Mapping[str, float], guarantee: Guarantee | None) -> dict[str, float]:
    """Return a model's metrics with its own ``epsilon``, or none, in place of what its run has spent."""
    if not (guarantee and guarantee.is_inherited and "epsilon" in metrics):
        return dict(metrics)
    others = {name: value for name, value in metrics.items() if name != "epsilon"}
    return others if guarantee.epsilon is None else others | {"epsilon": guarantee.epsilon}
