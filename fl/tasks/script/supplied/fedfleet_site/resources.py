"""Finds the ranks and the devices that a script uses, and measures a training."""

from __future__ import annotations

import os
import resource
import sys
import time
from typing import Any, Callable

from . import api

_ACCELERATORS = ("cuda", "xpu", "mps")


def rank_and_size() -> tuple[int, int]:
    """Return this process's rank, and the number of ranks."""
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_available() and distributed.is_initialized():
        return distributed.get_rank(), distributed.get_world_size()
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise api.UsageError("ranks")
    return 0, 1


def torch_device(weights: api.Weights) -> Any:
    """Return the device of torch on which this rank computes. A part of the model may be offloaded to the CPU."""
    for array in weights.arrays().values():
        tensor = getattr(array, "value", array)  # of a Keras variable
        if api.is_sharded(tensor) and tensor.device_mesh.device_type != "cpu":
            return tensor.device_mesh.device_type
        if api.is_tensor(tensor) and tensor.device.type != "cpu":
            return tensor.device
    return "cpu"


def device_name(weights: api.Weights) -> str:
    """Return the kind of the model's device, by torch's name for it."""
    name = str(torch_device(weights)).partition(":")[0]
    array = next(iter(weights.arrays().values()))
    value = getattr(array, "value", array) if api.is_keras(array) else array
    if api.packages_of(value) & {"jax", "jaxlib"}:
        is_on_gpu = any(device.platform == "gpu" for device in value.devices())
    else:
        is_on_gpu = "tensorflow" in api.packages_of(value) and "GPU" in value.device
    return "cuda" if is_on_gpu else name


def has_gpu() -> bool | None:
    """Return whether a framework that the script has imported can use a GPU; ``None`` if it has imported none."""
    probes: dict[str, Callable[[Any], object]] = {
        "torch": lambda torch: any(_is_available(torch, name) for name in _ACCELERATORS),
        "tensorflow": lambda tensorflow: tensorflow.config.list_physical_devices("GPU"),
        "jax": lambda jax: jax.default_backend() != "cpu",
    }
    imported = [name for name in probes if sys.modules.get(name)]
    if not imported:
        return None
    try:
        return any(probes[name](sys.modules[name]) for name in imported)
    except RuntimeError:  # JAX's, if the driver does not start
        return False


def _is_available(torch: Any, name: str) -> bool:
    backend = getattr(torch.backends if name == "mps" else torch, name, None)
    return backend is not None and bool(backend.is_available())


def _cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Meter:
    """Measures one training of this rank, as ``fl.tasks.runtime.meter`` does for a task."""

    def __init__(self, weights: api.Weights) -> None:
        self._weights = weights
        kind = str(torch_device(weights)).partition(":")[0]
        self._backend = getattr(sys.modules["torch"], kind) if kind in ("cuda", "xpu") else None
        if self._backend:
            self._backend.reset_peak_memory_stats()
        self._began_cpu_s = _cpu_s()

    def read(self) -> dict[str, Any]:
        """Return the device, the CPU time, and the peak memory of the GPU or else of the process."""
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes
        return {
            "device": device_name(self._weights),
            "cpu_s": _cpu_s() - self._began_cpu_s,
            "peak_memory_bytes": self._backend.max_memory_allocated() if self._backend else peak_bytes,
        }
