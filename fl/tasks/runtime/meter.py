"""Measures the time, memory and energy of local training, for the site's report."""

from __future__ import annotations

import contextlib
import resource
import sys
import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


def _cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Meter:
    """A context manager that measures resource use; the attributes are set on exit.

    Attributes:
        wall_s: Elapsed seconds.
        peak_memory_bytes: On a GPU, torch's peak allocation within the context. On a CPU or an Apple GPU, which tracks
            no peak, the peak resident set size over the process's lifetime.
        energy_j: Joules that the whole GPU used, including other processes; ``None`` if NVML does not report it.
        cpu_s: CPU seconds of all threads of this process, and of its children that have ended, such as loader workers.
    """

    wall_s = 0.0
    peak_memory_bytes = 0
    energy_j: float | None = None
    cpu_s = 0.0

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def __enter__(self) -> Meter:
        import torch

        if self._device.type in ("cuda", "xpu"):
            getattr(torch, self._device.type).reset_peak_memory_stats()
        self._read_energy_j = energy_counter(self._device)
        self._energy_before_j = self._read_energy_j()
        self._cpu_before_s = _cpu_s()
        self._started_s = time.perf_counter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        wait_for(self._device)
        self.wall_s = time.perf_counter() - self._started_s
        self.cpu_s = _cpu_s() - self._cpu_before_s
        self.peak_memory_bytes = peak_memory_bytes(self._device)
        energy_after_j = self._read_energy_j()
        if self._energy_before_j is not None and energy_after_j is not None:
            self.energy_j = energy_after_j - self._energy_before_j


def wait_for(device: torch.device) -> None:
    """Synchronise a device, so that timings include its queued work."""
    import torch

    if device.type != "cpu":
        getattr(torch, device.type).synchronize()


def energy_counter(device: torch.device) -> Callable[[], float | None]:
    """Return a function that reads the joules that a GPU has used since its driver was loaded.

    The function returns ``None`` without NVML, or unless the device is an NVIDIA GPU with an energy counter (Volta or
    newer, and not a MIG slice).
    """
    if device.type != "cuda":
        return lambda: None
    import torch

    try:
        import pynvml
    except ModuleNotFoundError:
        return lambda: None
    uuid = f"GPU-{torch.cuda.get_device_properties(torch.cuda.current_device()).uuid}"

    def read() -> float | None:
        with contextlib.suppress(pynvml.NVMLError):
            pynvml.nvmlInit()
            handle: Any = pynvml.nvmlDeviceGetHandleByUUID(uuid)
            return float(pynvml.nvmlDeviceGetTotalEnergyConsumption(handle)) / 1000  # millijoules
        return None

    return read


def peak_memory_bytes(device: torch.device) -> int:
    """See ``Meter.peak_memory_bytes``."""
    import torch

    if device.type in ("cuda", "xpu"):
        return int(getattr(torch, device.type).max_memory_allocated())
    unit = 1 if sys.platform == "darwin" else 1024  # macOS counts in bytes, Linux in KiB
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
