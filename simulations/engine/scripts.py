"""Simulates the sites of a script. Each has a process and a directory, and a share of the GPUs."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator
from pathlib import Path

from fl.system.machine.portable import cpu_count
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.script import loaded_script
from fl.tasks.script.parents import Parents
from simulations.engine import script_gpus
from simulations.engine.script_memory import MemoryBound


class ScriptSites:
    """The processes of a run's sites.

    Args:
        training: The run's ``[training]``.
        workers: The value of ``engine.workers``.
        may_stay: Whether a process may serve further requests.

    Attributes:
        default_workers: How many scripts can train at once without competing for cores or GPUs.
    """

    def __init__(self, training: TrainingConfig, workers: int | None, *, may_stay: bool) -> None:
        gpus = script_gpus.visible() if training.device in ("auto", "cuda") else []
        self.default_workers = len(gpus) or max(1, cpu_count() // training.cpu_threads)
        self.processes = loaded_script.Processes(has_room=MemoryBound().has_room, parents=Parents())
        self._may_stay = may_stay
        self._gpus = None
        if gpus:
            per_gpu = math.ceil((workers or len(gpus)) / len(gpus))
            self._gpus = script_gpus.GpuPlaces(gpus, per_gpu, self.processes)

    @contextlib.contextmanager
    def placed(self, site: Site, directory: Path) -> Iterator[None]:
        """Let a site's script use this directory during the block, and a log beside it."""
        log = directory.with_name(f"{site.id}.log")
        place = loaded_script.Place(processes=self.processes, directory=directory, may_stay=self._may_stay, log=log)
        with contextlib.ExitStack() as stack:
            if self._gpus:
                stack.enter_context(self._gpus.request(directory))
                place = dataclasses.replace(place, assign_gpus=self._gpus.assign)
            stack.enter_context(loaded_script.placed(place))
            yield
