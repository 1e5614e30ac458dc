"""Fills the whole state of random generators from a secret key.

The usual seeds are too short for a secret: NumPy's ``seed`` and, on a CPU, torch's ``manual_seed`` use 32 bits, which
can be searched. Each library gets a key of its own, so a state that has been recovered reveals no other.

Nothing here imports a library that the process has not loaded.
"""

from __future__ import annotations

import ctypes
import functools
import hashlib
import hmac
import numbers
import struct
import sys
from typing import Any, Callable, ClassVar, NamedTuple

LIBRARIES = ("random", "numpy.random", "torch")
"""The modules that have a global generator."""

FILLED = 1 << 63
"""Set in the ``initial_seed`` of a filled generator of torch, and in no public seed."""

_MAX_INCREMENT = 4096
"""Code may add less than this to its short seed, such as an epoch or a rank."""
_WORDS = 624
"""The size of a Mersenne Twister's state, in words of 32 bits."""
_TORCH_OFFSET = 24
"""In torch's state, the words follow the seed and the position. Each takes 8 bytes."""
_TORCH_WORDS = struct.Struct(f"={_WORDS}Q")


def subkey(key: bytes, *purpose: object) -> bytes:
    """Derive an independent key for a purpose, which consists of strings, integers and bytes."""
    return hmac.digest(key, repr(purpose).encode(), "sha256")


def initial_seed(key: bytes) -> int:
    """Return the 64-bit seed that a generator of torch reports once it is filled from ``key``."""
    return int.from_bytes(subkey(key, "initial seed")[:8], "big") | FILLED


def fill(generator: Any, key: bytes) -> None:
    """Fill a generator of Python, NumPy or torch, or the module ``random`` or ``numpy.random``."""
    if hasattr(generator, "manual_seed"):
        _fill_torch(generator, key, initial_seed(key))
    elif hasattr(generator, "bit_generator") and not isinstance(generator, type(sys)):
        generator.bit_generator.state = type(generator.bit_generator)(_words(key, "NumPy", 8)).state
    elif hasattr(generator, "setstate"):
        generator.seed(subkey(key, "Python"))
    else:
        generator.seed(_words(key, "NumPy", 8))  # an array is expanded to the whole state


def fill_library(name: str, key: bytes, *, with_gpus: bool = True) -> None:
    """Fill the global generators of one of the ``LIBRARIES``, if it is imported."""
    module = sys.modules.get(name)
    if module is None:
        return
    if name != "torch":
        fill(module, key)
        return
    if with_gpus:
        module.manual_seed(initial_seed(key))  # also reaches a GPU that is initialised later
        for generator in getattr(module.cuda, "default_generators", ()):
            fill(generator, key)
    fill(module.default_generator, key)


def fill_libraries(key: bytes, *, with_gpus: bool = True) -> None:
    """Fill the global generators of Python, NumPy and torch."""
    for name in LIBRARIES:
        fill_library(name, key, with_gpus=with_gpus)


def _words(key: bytes, purpose: str, count: int) -> list[int]:
    return list(struct.unpack(f"<{count}I", hashlib.shake_256(subkey(key, purpose)).digest(4 * count)))


def _fill_torch(generator: Any, key: bytes, seed: int) -> None:
    generator.manual_seed(seed)
    if generator.device.type == "cuda" and hasattr(generator, "set_offset"):
        # Philox's state is the seed and an offset, which must be a multiple of 4 and must not overflow.
        generator.set_offset(4 * int.from_bytes(subkey(key, "offset")[:7], "big"))
    if generator.device.type == "cpu":
        replace_torch_state(generator, _words(key, "torch", _WORDS))


def replace_torch_state(generator: Any, words: list[int]) -> None:
    """Replace the 624 words of a CPU generator of torch, directly after its ``manual_seed``."""
    state = generator.get_state()
    address = state.data_ptr() + _TORCH_OFFSET
    has_room = state.numel() >= _TORCH_OFFSET + _TORCH_WORDS.size
    if not has_room or ctypes.c_uint64.from_address(address).value != generator.initial_seed() % 2**32:
        raise RuntimeError("this version of torch has an unknown random generator, which cannot get a secret state")
    ctypes.memmove(address, _TORCH_WORDS.pack(*words), _TORCH_WORDS.size)
    generator.set_state(state)


class Training(NamedTuple):
    """A training with secret generators."""

    key: bytes
    short_seed: int
    """The seed that its code is given, which must fit the libraries' functions."""


class _Process:
    training: Training | None = None
    wrapped: ClassVar[set[str]] = set()


def protect(training: Training | None) -> Training | None:
    """Keep 32-bit seeds from replacing the secret states during a training, until the next call; return the last one.

    That concerns the workers of torch's ``DataLoader``, and calls such as ``torch.manual_seed(seed + epoch)`` with the
    training's short seed. Any other seed keeps its usual effect, because code may rely on a constant one for a split.
    """
    previous = _Process.training
    _Process.training = training
    for name in LIBRARIES if training else ():
        module: Any = sys.modules.get(name)
        if module is None or name in _Process.wrapped:
            continue
        _Process.wrapped.add(name)
        if name == "torch":
            module.manual_seed = module.random.manual_seed = _with_whole_state(name, module.manual_seed)
            iterator = module.utils.data.dataloader._MultiProcessingDataLoaderIter
            iterator.__init__ = _with_filled_workers(iterator.__init__)
        else:
            module.seed = _with_whole_state(name, module.seed)
    return previous


def _with_whole_state(library: str, set_seed: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(set_seed)
    def set_whole_state(*arguments: Any, **options: Any) -> Any:
        result = set_seed(*arguments, **options)
        training = _Process.training
        seed = next(iter([*arguments, *options.values()]), None)
        if training and isinstance(seed, numbers.Integral) and 0 <= int(seed) - training.short_seed < _MAX_INCREMENT:
            fill_library(library, subkey(training.key, "seeded again", int(seed)))
        return result

    return set_whole_state


def _with_filled_workers(start: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(start)
    def start_filled(iterator: Any, loader: Any, *arguments: Any, **options: Any) -> None:
        own = loader.worker_init_fn
        if _Process.training:
            loader.worker_init_fn = functools.partial(_initialise_worker, _Process.training.key, own)
        try:
            start(iterator, loader, *arguments, **options)
        finally:
            loader.worker_init_fn = own

    return start_filled


def _initialise_worker(key: bytes, own: Callable[[int], None] | None, number: int) -> None:
    """Fill the generators around the loader's own function, because the usual one seeds them with 32 bits again."""
    torch = sys.modules["torch"]
    seed = torch.initial_seed()

    def fill_all(stage: str) -> None:
        stage_key = subkey(key, "worker", seed, stage)
        fill_library("random", stage_key)
        fill_library("numpy.random", stage_key)
        _fill_torch(torch.default_generator, stage_key, seed)

    if own:
        fill_all("initialisation")
        own(number)
    fill_all("loading")
