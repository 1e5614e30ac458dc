"""Repeats a script's seeds in a loaded process, which imports the script only once.

In a new process, a constant seed at import gives each request the same numbers, and a seed from the clock does not.
Unlike a zygote (``seeds``), a task cannot import its script twice to tell them apart, because the import may read data
or use the GPU. A seed therefore counts as constant if the source contains it as a number. Any other is compared with
that of an earlier process.
"""

from __future__ import annotations

import random
import re
import sys
import time
from collections.abc import Iterable, Mapping
from typing import Any

from edge.runner.executors.warm import seeds
from fl.system.machine import random_state

MT_WORDS = 624
MAX_REFILLS = 16
"""A Mersenne Twister that has advanced by more blocks than this is treated as if it had been seeded."""
MAX_LITERALS = 200


def reseeded(before: random_state.States, after: random_state.States) -> list[str]:
    """Return the generators whose later state does not follow from the earlier one by drawing numbers."""
    return [name for name in after if name not in before or not _follows(name, before[name], after[name])]


def digests(states: random_state.States) -> dict[str, str]:
    """Return a digest of each state."""
    return {name: seeds.digest(state) for name, state in states.items()}


def evidence(states: random_state.States) -> dict[str, Any]:
    """Describe the states after an import, for ``constant`` in a later process."""
    return {"at": time.monotonic(), "digests": digests(states)}


def constant(
    states: random_state.States, source: str, began: float, earlier: Mapping[str, Any] | None
) -> random_state.States | None:
    """Return the states that every import gives; ``None`` if that is not known yet.

    Args:
        states: The states of the generators that the import has seeded.
        source: The imported source code.
        began: The monotonic time before the import.
        earlier: The ``evidence`` of an earlier process.
    """
    numbers = re.findall(r"(?<![\w.])\d[\d_]{0,18}(?![\w.])", source)
    literals = list(dict.fromkeys(int(number.replace("_", "")) for number in numbers))[:MAX_LITERALS]
    if all(_has_seed_among(name, state, literals) for name, state in states.items()):
        return states
    if earlier is None or began < earlier["at"] + seeds.REIMPORT_DELAY_S:
        return None
    return {name: states[name] for name, digest in digests(states).items() if earlier["digests"].get(name) == digest}


def restore(states: random_state.States) -> None:
    """Give the generators these states, and seed the others from the operating system."""
    random_state.reseed(keep=states)
    if "torch" in states:
        torch = sys.modules["torch"]
        if torch.cuda.is_initialized():  # torch.manual_seed has also seeded the GPUs
            torch.cuda.manual_seed_all(torch.initial_seed())


def _has_seed_among(name: str, state: Any, literals: Iterable[int]) -> bool:
    if name == "torch":
        return _torch_seed(state) in literals
    if name == "random":
        starts = (random.Random(literal).getstate() for literal in literals)  # noqa: S311
    else:
        starts = (sys.modules[name].RandomState(literal % 2**32).get_state() for literal in literals)
    return any(_follows(name, start, state) for start in starts)


def _follows(name: str, earlier: Any, later: Any) -> bool:
    if name == "torch":
        return _torch_seed(earlier) == _torch_seed(later)
    if not (isinstance(earlier, tuple) and isinstance(later, tuple)):  # NumPy has been given another bit generator
        return False
    # Python and NumPy use the same algorithm, whose block of words changes once all of them are drawn.
    wanted = _block(later)
    twister = random.Random(0)  # noqa: S311
    twister.setstate((3, (*_block(earlier), MT_WORDS), None))
    for _ in range(MAX_REFILLS):
        if twister.getstate()[1][:MT_WORDS] == wanted:
            return True
        twister.getrandbits(32 * MT_WORDS)
    return False


def _block(state: tuple[Any, ...]) -> tuple[int, ...]:
    return tuple(map(int, state[1][:MT_WORDS]))


def _torch_seed(state: Any) -> int:
    return int(sys.modules["torch"].Generator().set_state(state).initial_seed())
