"""Runs the conformance test of a site without task pods, with a base process and an executor like the runner's."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path

# First, because it prepares the environment of the base process before NumPy is imported.
from edge.runner.__main__ import original_threads

# isort: split
from edge.home import Home
from edge.runner.config import Limits
from edge.runner.conformance import task
from edge.runner.conformance.checks import Conformance, NoReplyError
from edge.runner.executors.interface import Execution
from edge.runner.executors.warm import limits, threads
from edge.runner.executors.warm.channel import Channel
from edge.runner.executors.warm.executor import ForkExecutor
from edge.runner.executors.warm.place import Place
from edge.runner.executors.warm.zygote import fork_and_serve
from edge.runner.executors.warm.zygotes import Zygotes
from edge.runner.task import clientapp
from edge.runner.task.grant import Grant
from edge.runner.task.outcome import TaskOutcome
from edge.status import conformance, probe
from edge.status.selftest import Check
from fl import console
from fl.errors import FLError
from fl.policy.loader import Policy
from fl.system.confinement import task_confinement
from fl.system.files import write_atomic
from fl.system.gpu import assigned_gpu


class ProcessTarget:
    """Runs each task in a fork of the base process."""

    shares_memory = True

    def __init__(self, home: Home, base: Channel) -> None:
        self._home = home
        self._site = home.site()
        self._base = base
        self._zygotes = Zygotes(base, (), self._site.warm_apps, console.say)
        self.is_confined = True
        with contextlib.suppress(FLError):  # other checks report an invalid policy
            self.is_confined = Policy.from_file(home.policy).apps.confinement != "off"
        self.is_confined &= not task_confinement.obstacle()
        nvidia_gpus, _ = probe.nvidia_gpus()
        self.requires_gpu = assigned_gpu.is_assigned()
        self.has_gpu = self.requires_gpu or bool(nvidia_gpus) or os.path.exists("/dev/kfd")

    def run(
        self, question: task.Question, received: Path, answered: Path, *, beat: Callable[[], None], within_s: float
    ) -> TaskOutcome:
        """Execute a task within the site's limits, and wait for its process to exit."""

        def give_way() -> None:
            beat()
            if conformance.is_short_of_memory(self._home):
                raise NoReplyError(conformance.NO_MEMORY, conformance.TRY_WHEN_IDLE, status="skipped")

        content, digest = task.bundle()
        app = clientapp.unpack(content, digest, received.parent)
        thread_count = threads.thread_count(original_threads, self._site.threads)
        place = Place(home=self._home.path, name="conformance")
        executor = ForkExecutor(self._zygotes, self._base, Limits.of(self._site), thread_count, place=place)
        readable = (*map(str, filter(None, [question.path])), *map(str, self._site.code_paths))
        grant = Grant(is_confined=self.is_confined, readable=readable)
        try:
            return executor.run(Execution(app, received, answered, beat=give_way, grant=grant))
        finally:
            executor.release()

    def suggest_fix(self) -> str:
        """Return what to do about a task that did not reply."""
        return f"check the limits in site.toml and those of the container; see {self._home.path / conformance.LOG}"

    def network_checks(self) -> list[Check]:
        """Return nothing; ``fl site policy check`` says what the confinement enforces."""
        return []


def _run(home: Home, request: conformance.ConformanceOptions, base: Channel) -> None:
    test = Conformance(home, ProcessTarget(home, base), request.timeout_s)
    results = [dataclasses.asdict(check) for check in test.run(checks_gpu=request.checks_gpu)]
    write_atomic(conformance.work_directory(home) / conformance.RESULTS, json.dumps(results), sync=False)


def main() -> None:
    """Write the results to the work directory. The arguments are the state directory and the request."""
    limits.die_with_parent()
    home = Home(Path(sys.argv[1]))
    request = conformance.ConformanceOptions(**json.loads(sys.argv[2]))
    fork_and_serve(functools.partial(_run, home, request), original_threads)


if __name__ == "__main__":
    main()
