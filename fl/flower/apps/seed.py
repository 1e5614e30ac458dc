"""The secret seed of a Flower app's run, and the global random generators that are derived from it.

The seed determines any noise that the app adds for differential privacy, so it is as sensitive as the sites' updates.
Each generator receives its whole state from the seed, rather than the 32 bits that its ``seed`` function would keep.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import importlib.abc
import importlib.machinery
import random
import secrets
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from fl.errors import JournalError
from fl.flower.wire.jitter import own_jitter
from fl.journal.app_run import CALLS, REPLAY, SEED
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import reading, writing
from fl.system.machine import numpy_entropy, random_state
from fl.system.standalone.fedfleet_generators import replace_torch_state

SEED_BYTES = 32
_MT_WORDS = 624
"""The size of a Mersenne Twister's state, in 32-bit words."""


def load_or_create(journal_directory: Path) -> bytes:
    """Return the run's seed, creating it on the first start.

    Raises:
        JournalError: If the seed is damaged, or is missing although calls were recorded.
        StorageError: If it cannot be written.
    """
    directory = journal_directory / REPLAY
    path = directory / SEED
    with writing(path):
        if not path.exists() and not (directory / CALLS).exists():
            directory.mkdir(mode=0o700, exist_ok=True)
            sync_directory(journal_directory)
            write_atomic(path, secrets.token_bytes(SEED_BYTES), mode=0o600)
    with reading(f"the run's seed {path}", JournalError, hint="start a new run"):
        seed = path.read_bytes()
    if len(seed) != SEED_BYTES:
        raise JournalError(f"{path} is damaged: it has {len(seed)} bytes, not {SEED_BYTES}", hint="start a new run")
    return seed


@dataclasses.dataclass(frozen=True, slots=True)
class _Draws:
    seed: bytes

    def __call__(self, number: int, bits: int) -> int:
        return int.from_bytes(_derive(self.seed, f"numpy generator {number}", bits // 8 + 1))


@contextlib.contextmanager
def seeded(seed: bytes) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and torch, and NumPy's generators that get no seed of their own.

    Enter it before the app is imported. torch is seeded when the app imports it. The previous states are restored on
    exit.
    """
    previous = generator_states()
    finder = _OnImport("torch", lambda torch: _seed_torch(torch, seed))
    random.seed(_derive(seed, "python", 4 * _MT_WORDS))
    np.random.seed(_words(seed, "numpy"))
    if torch := sys.modules.get("torch"):
        _seed_torch(torch, seed)
    else:
        sys.meta_path.insert(0, finder)
    try:
        with numpy_entropy.replaced(_Draws(seed)), own_jitter():
            yield
    finally:
        with contextlib.suppress(ValueError):
            sys.meta_path.remove(finder)
        restore_generators(previous)


@contextlib.contextmanager
def unaffected(*, restore: bool) -> Iterator[None]:
    """Run code that is not part of the app without changing the random numbers that the app draws next.

    Args:
        restore: Whether to restore the global generators, which is wrong if other threads of the app may use them.
    """
    entropy = numpy_entropy.current()
    if not (entropy and entropy.is_active and isinstance(entropy.derive, _Draws)):
        yield
        return
    states, entropy.is_paused = random_state.capture(), True
    try:
        yield
    finally:
        entropy.is_paused = False
        if restore:
            random_state.reseed(keep=states)
            if "torch" not in states and (torch := sys.modules.get("torch")):  # a simulated site has imported it
                _seed_torch(torch, entropy.derive.seed)


def generator_states() -> dict[str, Any]:
    """Return the states of all generators that ``seeded`` controls."""
    states = random_state.capture()
    if entropy := numpy_entropy.current():
        states["draws"] = entropy.draws
    if (torch := sys.modules.get("torch")) and torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state_all()
    return states


def restore_generators(states: dict[str, Any]) -> None:
    """Set the generators to the result of ``generator_states``."""
    random_state.reseed(keep=states)
    if "draws" in states and (entropy := numpy_entropy.current()):
        entropy.draws = states["draws"]
    if "cuda" in states:
        sys.modules["torch"].cuda.set_rng_state_all(states["cuda"])


def _derive(seed: bytes, purpose: str, size_bytes: int) -> bytes:
    return hashlib.shake_256(seed + purpose.encode()).digest(size_bytes)


def _words(seed: bytes, purpose: str) -> Any:
    return np.frombuffer(_derive(seed, purpose, 4 * _MT_WORDS), dtype="<u4")


def _seed_torch(torch: Any, seed: bytes) -> None:
    """Seed the GPU generators with their 64 bits, and replace the state of the CPU's, which uses only 32 of them."""
    number = int.from_bytes(_derive(seed, "torch", 8))
    torch.manual_seed(number)
    replace_torch_state(torch.default_generator, _words(seed, "torch state").tolist())


class _OnImport(importlib.abc.MetaPathFinder):
    """Calls a function with a top-level module as soon as that has been imported."""

    def __init__(self, name: str, then: Callable[[ModuleType], None]) -> None:
        self._name, self._then = name, then

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname != self._name:
            return None
        spec = importlib.machinery.PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_then_call(module: ModuleType) -> None:
            execute(module)
            self._then(module)

        vars(spec.loader)["exec_module"] = execute_then_call
        return spec
