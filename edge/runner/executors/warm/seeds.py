"""Find the global random generators that an app seeds at import.

Flower imports an app for every task. A constant seed at import therefore repeats the same numbers in each task, while a
seed from the clock or the operating system does not. A zygote imports the app once and has to reproduce both cases.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, NoReturn

from edge.runner.executors.warm import limits
from fl.system.machine import random_state

REIMPORT_DELAY_S = 1.0
"""Pause between the two imports, so that ``int(time.time())`` is not mistaken for a constant seed."""


@contextlib.contextmanager
def watch_seeding() -> Iterator[list[str]]:
    """Yield a list that afterwards names the generators that the enclosed code may have seeded.

    Libraries draw numbers at import, so a changed state proves nothing. Python and NumPy generate normal variates in
    pairs and keep the second, which seeding discards and uniform draws leave alone; torch records its seed.
    """
    if _seed_markers()["random"] is None:
        random.gauss()
    if _seed_markers().get("numpy.random") == 0:
        sys.modules["numpy.random"].standard_normal()
    before, seeded = _seed_markers(), list[str]()
    yield seeded
    seeded += [name for name, marker in _seed_markers().items() if before.get(name, marker) != marker]


def import_app(load: Callable[[], object]) -> random_state.States:
    """Import an app, and return the states of the generators that it seeds with a constant.

    If the app seeds any generator, a fork from before the import repeats the import. A generator that ends in the same
    state both times has a constant seed.
    """
    importlib.import_module("numpy.random")  # NumPy imports it on first use, which would hide a seed
    random_state.reseed()
    (start_in, start_out), (result_in, result_out) = os.pipe(), os.pipe()
    if (pid := os.fork()) == 0:
        os.close(start_out)
        _import_again(load, open(start_in, "rb"), open(result_out, "wb"))  # noqa: SIM115  # the process ends there
    os.close(start_in)
    os.close(result_out)
    try:
        with open(start_out, "wb", buffering=0) as start, open(result_in, "rb") as result:
            had_torch = "torch" in sys.modules
            with watch_seeding() as seeded:
                load()
            if not seeded and had_torch == ("torch" in sys.modules):
                return {}
            states = random_state.capture()
            start.write(b".")
            second_import = json.loads(result.readline() or "null")
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    if second_import is None:
        raise RuntimeError("it seeds a random generator at import, and a second import failed")
    return {name: state for name, state in states.items() if second_import.get(name) == digest(state)}


def _import_again(load: Callable[[], object], start: BinaryIO, result: BinaryIO) -> NoReturn:
    """In the fork: import the app when asked to, and report the digests of the generators' states."""
    try:
        limits.die_with_parent()
        if start.read(1):
            time.sleep(REIMPORT_DELAY_S)
            random_state.reseed()
            load()
            digests = {name: digest(state) for name, state in random_state.capture().items()}
            result.write(json.dumps(digests).encode() + b"\n")
            result.flush()
    finally:
        os._exit(0)


def _seed_markers() -> dict[str, Any]:
    markers = {"random": random.getstate()[2]}
    if numpy_random := sys.modules.get("numpy.random"):
        markers["numpy.random"] = numpy_random.get_state(legacy=False)["gauss"]
    if torch := sys.modules.get("torch"):
        markers["torch"] = torch.initial_seed()
    return markers


def digest(state: Any) -> str:
    parts = state if isinstance(state, tuple) else (state,)
    plain = [part.tolist() if hasattr(part, "tolist") else part for part in parts]
    return hashlib.sha256(repr(plain).encode()).hexdigest()
