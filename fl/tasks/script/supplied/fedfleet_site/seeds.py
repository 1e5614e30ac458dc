"""Seeds the libraries' global generators for an order, and gives data generators of its own."""

from __future__ import annotations

import contextlib
import random
import struct
import sys
from typing import Any, Callable, Iterator

from . import api, generators

_NO_SEED = -(2**63)


class Current:
    """The keys of this rank's present order."""

    secret = b""
    """Fills the generators during a training at a deployed site. It is empty otherwise."""
    seed = 0


def seed_publicly(seed: int) -> None:
    """Seed the global generators of the libraries that the script has imported."""
    seed %= 2**31
    random.seed(seed)
    if sys.modules.get("numpy"):
        sys.modules["numpy"].random.seed(seed)
    if sys.modules.get("torch"):
        sys.modules["torch"].manual_seed(seed)
    if hasattr(getattr(sys.modules.get("keras"), "utils", None), "set_random_seed"):
        sys.modules["keras"].utils.set_random_seed(seed)


def seed_order(secret: bytes, rank: int, model: Any) -> None:
    """Seed all generators. With a secret, they get states of which the order's public seed tells nothing."""
    seed = Current.seed = api.run.settings["seed"] + rank
    rank_secret = secret and generators.subkey(secret, "rank", rank)
    key = Current.secret = rank_secret and generators.subkey(rank_secret, seed)
    generators.protect(None)
    seed_publicly(seed)
    if api.is_keras(model):
        states = [variable for variable in model.variables if variable.name == "seed_generator_state"]
        for index, variable in enumerate(states):
            variable.assign(_keras_state(rank_secret, index) if key else [(seed + index) % 2**31, 0])
    if not key:
        return
    if hasattr(getattr(sys.modules.get("tensorflow"), "random", None), "set_seed"):
        sys.modules["tensorflow"].random.set_seed(int.from_bytes(generators.subkey(key, "TensorFlow")[:7], "big"))
    keras_seeds = sys.modules.get("keras.src.random.seed_generator")
    if keras_seeds:
        keras_seeds.global_seed_generator().state.assign(_keras_state(key, "global"))
    generators.fill_libraries(key)
    generators.protect(generators.Training(key, api.run.settings["seed"]))


def seed_setup(key: bytes, own_seed: int) -> None:
    """Seed what a library draws before its first epoch, such as a sampler's seed, alike in all processes and ranks."""
    generators.protect(None)
    seed_publicly(own_seed)
    if key:
        generators.fill_libraries(key)
        generators.protect(generators.Training(key, _NO_SEED))


def seed_import(name: str) -> None:
    """Fill the generator of a library that is imported during a training with a secret."""
    if Current.secret and name in generators.LIBRARIES:
        generators.fill_library(name, Current.secret)
        generators.protect(generators.Training(Current.secret, api.run.settings["seed"]))


def _keras_state(key: bytes, name: int | str) -> list[int]:
    """Return a seed and a counter. Some backends store them with a sign, and the counter must have room to grow."""
    seed, counter = struct.unpack_from("<II", generators.subkey(key, "Keras", name))
    return [seed % 2**31, counter % 2**30]


def new_key(*purpose: object) -> bytes:
    """Return a key that follows from the present order, and is as secret as its generators."""
    return generators.subkey(Current.secret, Current.seed, *purpose)


class OwnGenerators:
    """Separate states of the global CPU generators, so that the same reads of data can be repeated without training.

    Attributes:
        states: By library.
    """

    def __init__(self, key: bytes) -> None:
        self._training = generators.Training(key, _NO_SEED)  # the key of a loader's workers
        outer = _states()
        generators.fill_libraries(key, with_gpus=False)
        self.states = _states()
        _set_states(outer)

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        """Use these states in the block."""
        outer = _states()
        outer_training = generators.protect(self._training)
        _set_states(self.states)
        try:
            yield
        finally:
            self.states = _states()
            _set_states(outer)
            generators.protect(outer_training)

    def reading(self, start: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return an iterator over some data, which is started and read with these states."""
        with self.active():
            batches = start()

        return self._read(batches)

    def _read(self, batches: Iterator[Any]) -> Iterator[Any]:
        while True:
            with self.active():
                batch = next(batches, self)
            if batch is self:
                return
            yield batch


_ACCESSORS = {
    "random": ("getstate", "setstate"),
    "numpy.random": ("get_state", "set_state"),
    "torch": ("get_rng_state", "set_rng_state"),
}


def _states() -> dict[str, Any]:
    return {name: getattr(sys.modules[name], get)() for name, (get, _) in _ACCESSORS.items() if sys.modules.get(name)}


def _set_states(states: dict[str, Any]) -> None:
    for name, state in states.items():
        getattr(sys.modules[name], _ACCESSORS[name][1])(state)
