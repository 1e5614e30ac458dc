"""Keeps the states of a script's ranks in the site's state, as bytes that the site never interprets.

The arrays ``rankN/…`` are one rank's, and every other array goes to all ranks. ``id`` is random, and tells whether a
loaded process already holds this state.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

import numpy as np

from fl.tasks.interface.site import Site
from fl.tasks.interface.state import StateArrays, UnavailableState
from fl.tasks.script.messages import Array, Message, malformed

NAME = "fedfleet.script"

_ID = "id"
_ID_BYTES = 16


def read(site: Site, *, is_required: bool = False) -> StateArrays:
    """Return the state, which is empty before the first round. If the run has none, ``is_required`` raises why."""
    if isinstance(site.state, UnavailableState) and not is_required:
        return {}
    return site.state.view(NAME) or {}


def identity(state: StateArrays) -> bytes | None:
    """Return what ``ScriptProcess.held_state`` is for a process with this state."""
    if not state:
        return b""
    return state[_ID].tobytes() if _ID in state else None


def stage(site: Site, results: Sequence[Message]) -> bytes:
    """Stage the states in the ranks' results, and return their identity."""
    arrays: dict[str, Array] = {_ID: np.frombuffer(os.urandom(_ID_BYTES), np.uint8)}
    arrays |= {f"common/{name}": array for name, array in results[0].below("state/common").items()}
    for rank, result in enumerate(results):
        arrays |= {f"rank{rank}/{name}": array for name, array in result.below("state/own").items()}
    if any(array.dtype != np.uint8 for array in arrays.values()):
        raise malformed()
    site.state.adopt(NAME, arrays)
    return arrays[_ID].tobytes()


def of_rank(state: StateArrays, rank: int) -> dict[str, Array]:
    """Return a rank's arrays. One that the site did not have before starts from those of rank 0."""
    owner = f"rank{rank}" if any(name.startswith(f"rank{rank}/") for name in state) else "rank0"
    arrays = {}
    for name, array in state.items():
        part, _, rest = name.partition("/")
        if part == owner:
            arrays[f"own/{rest}"] = array
        elif name != _ID and not part.startswith("rank"):
            arrays[name] = array
    return arrays
