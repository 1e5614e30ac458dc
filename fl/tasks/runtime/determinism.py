"""Makes local training reproducible by temporarily fixing seeds, thread counts and torch's algorithms."""

from __future__ import annotations

import contextlib
import random
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from fl.seeding import SecretSeed
from fl.system.standalone import fedfleet_generators

if TYPE_CHECKING:
    import torch

# Seeds, thread counts and the choice of algorithms are process-wide. Concurrent trainings would overwrite each other's
# settings, so they are serialised.
one_at_a_time = threading.RLock()


@contextlib.contextmanager
def deterministic(seed: int, device: torch.device, cpu_threads: int) -> Iterator[None]:
    """Fix all global state that a training result depends on, for the duration of the context.

    The global generators of torch (CPU and ``device``), NumPy and Python are seeded with ``seed``. On a CPU, the thread
    count is fixed. With several threads, deterministic algorithms are preferred, and an operation without one warns.

    Guarantees:
        Results are bit-identical on the same kind of CPU and version of torch. All state is restored on exit, except
        the random state of an Apple GPU.
    """
    import torch

    on_cpu = device.type == "cpu"
    with one_at_a_time:
        previous_threads = torch.get_num_threads()
        previous_python, previous_numpy = random.getstate(), np.random.get_state()
        previous_strict = torch.are_deterministic_algorithms_enabled()
        previous_warning = torch.is_deterministic_algorithms_warn_only_enabled()
        own_generator = device.type in ("cuda", "xpu")
        training = fedfleet_generators.Training(seed.key, seed % 2**32) if isinstance(seed, SecretSeed) else None
        previous_training = fedfleet_generators.protect(training)
        try:
            with torch.random.fork_rng(
                devices=[getattr(torch, device.type).current_device()] if own_generator else [],
                device_type=device.type if own_generator else "cuda",
            ):
                _seed_libraries(seed, device)
                if on_cpu:
                    torch.set_num_threads(cpu_threads)
                if on_cpu and cpu_threads > 1:  # one thread is deterministic, and the first call takes a second
                    torch.use_deterministic_algorithms(True, warn_only=True)
                yield
        finally:
            fedfleet_generators.protect(previous_training)
            random.setstate(previous_python)
            np.random.set_state(previous_numpy)
            if on_cpu:
                torch.set_num_threads(previous_threads)
            if on_cpu and cpu_threads > 1:
                torch.use_deterministic_algorithms(previous_strict, warn_only=previous_warning)


def _seed_libraries(seed: int, device: torch.device) -> None:
    import torch

    if isinstance(seed, SecretSeed):
        fedfleet_generators.fill_libraries(seed.key, with_gpus=device.type != "cpu")
        return
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        getattr(torch, device.type).manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)
