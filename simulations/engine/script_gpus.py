"""Spreads the processes of simulated scripts over the GPUs.

A script selects its device itself, so its process sees only its own GPUs. A process holds GPU memory also while it
waits for its next request. Each GPU therefore has a fixed number of places, and a new process ends an idle one if none
is free. The GPUs are counted without torch, because a script may use another framework or environment.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import dataclasses
import itertools
import os
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from fl.tasks.script import loaded_script
from fl.tasks.script.command import Launch
from fl.tasks.trainer.rank_processes import ALL_GPUS

VARIABLE = "CUDA_VISIBLE_DEVICES"


def visible() -> list[str]:
    """Return the NVIDIA GPUs that this process may use, as entries for ``VARIABLE``."""
    count = ctypes.c_int()
    try:
        nvml = ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return []
    if nvml.nvmlInit() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(count)):
        return []
    indices = [str(index) for index in range(count.value)]
    if VARIABLE not in os.environ:
        return indices
    entries = (entry.strip() for entry in os.environ[VARIABLE].split(","))
    # As CUDA does, stop at the first invalid entry.
    return list(itertools.takewhile(lambda entry: entry in indices or entry.startswith(("GPU-", "MIG-")), entries))


class GpuPlaces:
    """The GPUs of the sites that have a process, by the sites' directories. Threads may share it.

    Args:
        gpus: The result of ``visible``; not empty.
        per_gpu: How many processes one GPU holds, working or idle.
        processes: The sites' processes.
    """

    def __init__(self, gpus: Sequence[str], per_gpu: int, processes: loaded_script.Processes) -> None:
        self._gpus = list(gpus)
        self._per_gpu = per_gpu
        self._processes = processes
        self._assigned: dict[Path, list[str]] = {}
        """The site whose request has ended last is at the end."""
        self._requests = collections.Counter[Path]()
        self._changed = threading.Condition()

    @contextlib.contextmanager
    def request(self, directory: Path) -> Iterator[None]:
        """Keep a site's place during the block, also between two orders to its script."""
        with self._changed:
            self._forget_ended()
            self._requests[directory] += 1
        try:
            yield
        finally:
            with self._changed:
                self._requests[directory] -= 1
                if directory in self._assigned:
                    self._assigned[directory] = self._assigned.pop(directory)
                self._changed.notify_all()

    def assign(self, launch: Launch) -> Launch:
        """Return the launch with its site's GPUs, one for each rank. Wait while other requests have all places."""
        if VARIABLE in launch.variables:  # from the run file, so its process could be on any GPU
            self._claim(launch.directory, len(self._gpus))
            return launch
        num_gpus = len(self._gpus) if launch.ranks == ALL_GPUS else min(launch.ranks or 1, len(self._gpus))
        gpus = self._claim(launch.directory, num_gpus)
        return dataclasses.replace(launch, variables={**launch.variables, VARIABLE: ",".join(gpus)})

    def _claim(self, directory: Path, num_gpus: int) -> list[str]:
        with self._changed:
            while directory not in self._assigned:
                self._forget_ended()
                loads = collections.Counter(itertools.chain.from_iterable(self._assigned.values()))
                free = sorted((gpu for gpu in self._gpus if loads[gpu] < self._per_gpu), key=loads.__getitem__)
                idle = [other for other in self._assigned if not self._requests[other]]
                if len(free) >= num_gpus:
                    self._assigned[directory] = free[:num_gpus]
                elif idle:
                    self._processes.end(idle[-1])  # sites take turns, so its next request is the furthest away
                else:
                    self._changed.wait()
            return self._assigned[directory]

    def _forget_ended(self) -> None:
        for directory in list(self._assigned):
            if not (self._requests[directory] or self._processes.is_waiting(directory)):
                del self._assigned[directory]
