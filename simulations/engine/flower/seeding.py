"""Seed and restore global generators and torch's thread count, so that simulated clients do not affect each other.

Apps draw from the global generators of Python, NumPy and torch (``DataLoader(shuffle=True)`` does), often without a
seed. Without reseeding, a result would depend on which client ran before, and therefore on the number of workers.
Seeding takes a few microseconds but saving the state takes about a hundred, so it is saved once for many messages.
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections.abc import Iterator

import numpy as np


def seed_all(seed: int, threads: int | None = None) -> None:
    """Seed the global generators, including the GPU's if torch has initialised CUDA.

    Args:
        seed: At most 63 bits.
        threads: torch's CPU thread count, which affects floating-point sums. ``None`` leaves it unchanged.
    """
    random.seed(seed)
    np.random.seed(seed % 2**32)
    if torch := sys.modules.get("torch"):  # do not import torch for an app that does not use it
        torch.default_generator.manual_seed(seed)
        if torch.cuda.is_initialized():
            torch.cuda.manual_seed_all(seed)
        if threads:
            torch.set_num_threads(threads)


@contextlib.contextmanager
def preserve_global_state() -> Iterator[None]:
    """Restore the global generators and thread count on exit, except GPU generators, which would need a sync."""
    torch = sys.modules.get("torch")
    python_state, numpy_state = random.getstate(), np.random.get_state()
    if torch:
        torch_state, threads = torch.get_rng_state(), torch.get_num_threads()
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        if torch:
            torch.set_rng_state(torch_state)
            torch.set_num_threads(threads)
