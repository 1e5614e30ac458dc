"""Stops Flower's heartbeat and retries from drawing their jitter from Python's global random generator.

The heartbeat's thread would otherwise change, at unpredictable times, which nodes a seeded strategy samples.
"""

from __future__ import annotations

import contextlib
import importlib
import random
from collections.abc import Iterator

MODULES = ("flwr.supercore.heartbeat", "flwr.supercore.retry.retry_invoker")


@contextlib.contextmanager
def own_jitter() -> Iterator[None]:
    """Give those modules a generator of their own for the duration of the context."""
    with contextlib.ExitStack() as stack:
        for module in map(importlib.import_module, MODULES):
            stack.callback(setattr, module, "random", module.random)
            vars(module)["random"] = random.SystemRandom()
        yield
