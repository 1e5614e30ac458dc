"""Makes NumPy's generators reproducible that get no seed, such as that of ``default_rng()``."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import threading
from collections.abc import Callable, Iterator

from numpy.random import bit_generator


@dataclasses.dataclass(slots=True)
class Entropy:
    """Stands in for the operating system's entropy."""

    derive: Callable[[int, int], int]
    """Returns a draw, given its number and its bits."""
    original: Callable[[int], int]
    draws: int = 0
    is_paused: bool = False
    thread: threading.Thread = dataclasses.field(default_factory=threading.current_thread)
    pid: int = dataclasses.field(default_factory=os.getpid)

    @property
    def is_active(self) -> bool:
        """False in other threads, which have no reproducible order, and in forks, which would draw equal numbers."""
        return not self.is_paused and threading.current_thread() is self.thread and os.getpid() == self.pid

    def __call__(self, bits: int) -> int:
        if not self.is_active:
            return self.original(bits)
        self.draws += 1
        return self.derive(self.draws, bits) % (1 << bits)


@contextlib.contextmanager
def replaced(derive: Callable[[int, int], int]) -> Iterator[None]:
    """Seed the generators that the block creates; see ``Entropy``."""
    original = vars(bit_generator)["randbits"]
    vars(bit_generator)["randbits"] = Entropy(derive, original)
    try:
        yield
    finally:
        vars(bit_generator)["randbits"] = original


def current() -> Entropy | None:
    """Return the replacement that is in use."""
    entropy = vars(bit_generator)["randbits"]
    return entropy if isinstance(entropy, Entropy) else None
