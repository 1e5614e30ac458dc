"""Gives one order to a script's process, and validates the shape of its answer."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import F32, Arrays, Layout
from fl.errors import FaultError, TaskError
from fl.seeding import SecretSeed
from fl.tasks.interface.state import StateArrays, UnavailableState
from fl.tasks.interface.trainer import Work
from fl.tasks.script import command, gpu, states
from fl.tasks.script.messages import Array, Message, malformed
from fl.tasks.script.process import Description, ScriptProcess


class Training:
    """Has a script train for a round, and stages its state.

    Attributes:
        results: By rank.
        weights: The trained model.
        began_s: When the first step began, on the monotonic clock.
    """

    def __init__(self, script: ScriptProcess, work: Work, findings: Sequence[str]) -> None:
        site = work.site
        self.description = description = script.description
        self._work = work
        self.began_s = time.monotonic()
        if site.round <= 1:
            check_beginning(description)
        needs_state = description.has_keep and not work.is_private
        self._stores_state = needs_state or not isinstance(site.state, UnavailableState)
        state = states.read(site, is_required=needs_state)
        header = {
            "kind": "train",
            "settings": command.settings_of(work.training, site, number=site.round, seed=work.seed),
            "secret": work.seed.key.hex() if isinstance(work.seed, SecretSeed) else "",
            "earlier_epochs": max(0, site.round - 1) * work.training.epochs,
            "asks_gpu": gpu.is_expected(work.training),
            "stores_state": self._stores_state,
            "findings": list(findings),
        }
        allocate = site.state.allocate if self._stores_state else None
        self.results = _ask(script, header, work.arrays, state, on_start=self._check_start, allocate=allocate)
        self.weights = weights_of(self.results[0], dict(Layout.of(work.arrays).entries))
        script.held_state = states.stage(site, self.results) if self._stores_state else None

    def _check_start(self, message: Message) -> None:
        gpu.check(self._work.training, message)
        if self._stores_state:
            self._work.site.state.reserve(int(amount(message, "state_bytes")))
        self.began_s = time.monotonic()


def evaluate(script: ScriptProcess, header: Mapping[str, object], model: Arrays, state: StateArrays) -> Message:
    """Have a script evaluate a model, and return the result of rank 0."""
    results = _ask(script, header, model, {} if script.description.is_library else state)
    if any(result.header.get("is_spoiled") for result in results):
        script.held_state = None
    elif not script.description.is_library:
        script.held_state = states.identity(state)
    return results[0]


def _ask(
    script: ScriptProcess, header: Mapping[str, object], model: Arrays, state: StateArrays, **options: Any
) -> list[Message]:
    """Send an order with the global model, and with the state unless the process holds it."""
    check_model(model, script.description)
    arrays: dict[str, Array] = {f"model/{name}": np.asarray(model[name], np.float32) for name in model}
    is_held = script.held_state is not None and script.held_state == states.identity(state)
    order = Message({**header, "is_held": is_held, "data": script.data_version}, arrays)
    return script.ask(order, functools.partial(states.of_rank, {} if is_held else state), **options)


def check_beginning(description: Description) -> None:
    """Refuse what cannot work in a federation. A run that is already under way continues without it."""
    if description.problem:
        raise FaultError(description.problem, public=True)


def check_model(model: Arrays, description: Description) -> None:
    """Refuse a global model that does not have the script's own tensors."""
    own = {
        name: shape for name, shape in description.shapes.items() if name in model or name not in description.optional
    }
    _check_shapes(dict(Layout.of(model).entries), own)


def _check_shapes(expected: Mapping[str, tuple[int, ...]], own: Mapping[str, tuple[int, ...]]) -> None:
    """Raise a ``TaskError`` for a difference. Only the run's names and shapes leave, since others come from data."""
    if expected == own:
        return
    run_layout = Layout(tuple(expected.items()))
    own_layout = Layout(tuple(own.items()))
    detail = run_layout.difference(own_layout)
    difference = run_layout.redacted_difference(own_layout)
    problem = "the script's model differs from the run's"
    hint = "its tensors must not depend on a site's data; pass a size, such as the classes, as an argument"
    raise TaskError(f"{problem}: {detail}", hint=hint, public=f"{problem}: {difference}; {hint}")


def weights_of(result: Message, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, F32]:
    """Return the model in a result, which must have these shapes."""
    weights = result.below("model")
    if any(array.dtype != np.float32 for array in weights.values()):
        raise malformed()
    if {name: array.shape for name, array in weights.items()} != shapes:
        hint = "build the whole model before the loop"
        raise TaskError("the script has added, removed or resized a tensor inside its loop", hint=hint, public=True)
    return weights


def amount(result: Message, name: str) -> float:
    """Return a measurement in a message."""
    value = result.header.get(name)
    if not isinstance(value, int | float) or not 0 <= value < 2**63 or not math.isfinite(value):
        raise malformed()
    return float(value)
