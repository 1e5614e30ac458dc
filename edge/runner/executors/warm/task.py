"""A task's process: answers the executor's orders for as long as it may stay."""

from __future__ import annotations

import atexit
import dataclasses
import faulthandler
import functools
import importlib
import itertools
import os
import select
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from edge.runner.config import Limits
from edge.runner.executors.warm import import_seeds, limits, process_family, progress, threads
from edge.runner.executors.warm.channel import Channel
from edge.runner.executors.warm.imports import Imports
from edge.runner.task import clientapp
from fl.system.current_task import task_process, task_progress, task_times
from fl.system.machine import memory, random_state
from fl.system.text import counted
from fl.tasks.runtime import work_directory
from fl.worker import trial_slot

MAX_MODULES = 6000
MAX_TASKS_PER_PROCESS = 500
"""For a run that has not asked for ``keep_loaded``, as is ``DEFAULT_MEMORY_FRACTION``."""
DEFAULT_MEMORY_FRACTION = 0.25
"""The part of the site's memory by which a process may grow and still stay."""
MAX_ZOMBIES = 100
"""Adopted orphans hold their ids until the process ends. Reaping them could take an exit status from the app."""
MAX_GROWTH_MIB = 128
"""Memory is freed before the next request if a request has added this much, or has taken ``LONG_REQUEST_S``."""
LONG_REQUEST_S = 1.0
TRIM_CPU_FRACTION = 0.01
"""The part of a core for freeing memory after the other requests."""


def _enter_trial(order: Mapping[str, Any]) -> trial_slot.Slot:
    """Leave a working directory that other tasks may share, and create the trial's work directory in its copy."""
    os.chdir(tempfile.gettempdir())
    if not order["asks_work"]:
        return trial_slot.Slot(None)
    files = Path(order["directory"]) / ".fedfleet-work" / work_directory.FILES
    files.mkdir(parents=True)
    return trial_slot.Slot(files)


class Task:
    """The state of a task's process.

    Args:
        order: The first order.
        channel: The channel to the executor.
        seeded: States of the global generators that the zygote's import of the app has seeded.
    """

    def __init__(self, order: dict[str, Any], channel: Channel, seeded: random_state.States) -> None:
        self._order = order
        self._channel = channel
        self._seeded = seeded
        self._limits = Limits(**order["limits"])
        self._began = time.monotonic()
        self._first_mib = self._trimmed_mib = limits.resident_mib(os.getpid())
        self._trims = process_family.Pace(cpu_fraction=TRIM_CPU_FRACTION)
        self._imports = Imports(Path(order["directory"]))
        self._seed_evidence: dict[str, Any] | None = None
        """Set if another process has to find out whether the script's seed is constant."""

    def serve(self, original_threads: Mapping[str, str], flush: Callable[[], None]) -> None:
        """Answer orders until the process must go, or the executor closes the channel."""
        faulthandler.enable()
        if self._order["may_stay"]:
            limits.adopt_orphans()  # so that a daemon remains a descendant, and is watched
            limits.apply(dataclasses.replace(self._limits, cpu_s=None))  # the kernel would add up all requests
        else:
            limits.apply(self._limits)
        threads.restore(original_threads, self._order["threads"])
        importlib.import_module("numpy.random")  # NumPy imports it on first use, which would look like a seed
        for number in itertools.count(1):
            began = time.monotonic()
            self._channel.send({"began": began})
            report = self._answer(number)
            flush()
            self._channel.send(report)
            if not report["stays"]:
                break
            self._trim_if_due(time.monotonic() - began)
            following = self._channel.receive()
            if following is None:
                break
            self._order = following[0]
        # Run the app's exit handlers. Any process that is still running afterwards is killed.
        atexit._run_exitfuncs()

    def _answer(self, number: int) -> dict[str, Any]:
        order = self._order
        import_seeds.restore(self._seeded)
        description = task_process.TaskProcess(
            may_stay=order["may_stay"],
            cpus=order["cpus"],
            memory_mib=self._limits.memory_mib,
            cpu_s=self._limits.cpu_s,
            working_copy=Path(order["directory"]).absolute() if order["is_scratch"] else None,
            script_access=order["script_access"],
        )
        with (
            task_progress.sent_to(functools.partial(progress.write, Path(order["progress"]))),
            task_process.described_as(description),
            trial_slot.offered(_enter_trial(order) if order["is_trial"] else None),
            task_times.collect() as times,
        ):
            failure = clientapp.answer(
                order["reference"],
                Path(order["directory"]),
                Path(order["received"]),
                Path(order["answered"]),
                folders=Path(order["folders"]) if order["folders"] else None,
                state=Path(order["state"]) if order["state"] else None,
                secagg=Path(order["secagg"]) if order["secagg"] else None,
            )
        has_gpu = any(map(limits.holds_gpu, [os.getpid(), *limits.descendants(os.getpid())]))
        not_kept = self._obstacle(number, has_failed=bool(failure), has_gpu=has_gpu) if order["may_stay"] else ""
        return {
            "failure": failure,
            "times": times,
            "modules": self._imports.take_preloadable()[:MAX_MODULES],
            "offence": self._imports.offence,
            "gpu": has_gpu,
            "stays": order["may_stay"] and not not_kept,
            "not_kept": not_kept,
            "seeds": self._seed_evidence,
        }

    def _obstacle(self, number: int, *, has_failed: bool, has_gpu: bool) -> str:
        """Return why the process cannot stay, or an empty string."""
        if has_failed:
            return "its last request failed"
        if has_gpu and not self._order["may_keep_gpu"]:
            return "it uses a GPU, and the site's idle_s is unset or 0"
        if self._imports.late_seeder:
            return f"{self._imports.late_seeder} seeds a generator when a function imports it; import it at the top"
        if not self._adopt_script_seeds():
            return "its script computes a seed at import, which a second process has to confirm"
        if process_family.count_zombies(limits.descendants(os.getpid())) > MAX_ZOMBIES:
            return f"it has not waited for more than {MAX_ZOMBIES} of its finished child processes"
        if self._order["keep_loaded"]:
            return ""
        if number >= MAX_TASKS_PER_PROCESS:
            return f"it has answered {counted(number, 'request')}, and the run does not set run.keep_loaded"
        if self._is_too_large():
            self._trim()
            if self._is_too_large():
                return f"it has grown by more than {self._bound_mib} MiB, and the run does not set run.keep_loaded"
        return ""

    def _adopt_script_seeds(self) -> bool:
        """Start later requests from the script's constant seeds. Return whether it is known which are constant."""
        states = self._imports.script_seeds
        if not states:
            return True
        constant = import_seeds.constant(states, self._imports.source, self._began, self._order["seeds"])
        if constant is None:
            self._seed_evidence = import_seeds.evidence(states)
            return False
        self._seeded = {**self._seeded, **constant}
        self._imports.script_seeds = {}
        return True

    @functools.cached_property
    def _bound_mib(self) -> int:
        return int(memory.limit_bytes(self._limits.memory_mib) // limits.MIB * DEFAULT_MEMORY_FRACTION)

    def _is_too_large(self) -> bool:
        return limits.resident_mib(os.getpid()) - self._first_mib > self._bound_mib

    def _trim_if_due(self, request_s: float) -> None:
        """Free the request's memory, unless the request was small and another follows at once."""
        has_grown = limits.resident_mib(os.getpid()) - self._trimmed_mib >= MAX_GROWTH_MIB
        wait_s = 0.0 if has_grown or request_s >= LONG_REQUEST_S else self._trims.left_s
        if not (wait_s and select.select([self._channel], [], [], wait_s)[0]):
            self._trim()

    def _trim(self) -> None:
        with self._trims.acting():
            memory.release_free_memory()
        self._trimmed_mib = limits.resident_mib(os.getpid())
