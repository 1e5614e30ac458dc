"""Starts the conformance test (``edge.runner.conformance``) for ``fl site conformance`` and for ``helm test``."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from edge import supernode
from edge.home import PRIVATE_LOG, Home
from edge.status.selftest import Check
from fl.errors import ProcessError, UnreachableError
from fl.system.files import Lock
from fl.system.files.file_errors import writing
from fl.system.machine import cgroup
from fl.system.machine.portable import socket_name
from fl.system.processes import supervision

SOCKET = "conformance.sock"
LOG = "conformance.log"
RESULTS = "results.json"
GRACE_S = 60.0
"""Time beyond the timeout, for imports and for deleting a pod."""
RUNNER_WITHIN_S = 60.0
"""How long to wait for the runner, which may start after the site has become ready."""
BETWEEN_TASKS_S = 60.0
"""A site counts as busy for this long after a task of an unfinished run, because the next is likely to follow."""
SPARE_MEMORY_BYTES = 512 << 20
TRY_WHEN_IDLE = "run the test again when the site is idle"
NO_MEMORY = "a run's task may need the rest of the container's memory"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ConformanceOptions:
    """The options of one test."""

    timeout_s: float
    checks_gpu: bool = True
    study: str = ""
    """A study whose requirements a task pod checks, instead of the test."""


def work_directory(home: Home) -> Path:
    """Return the directory that exists while a test runs."""
    return home.path / "conformance"


def has_task(home: Home) -> bool:
    """Return whether the runner has a task."""
    return (home.path / "runner" / "task.json").exists()


def is_busy(home: Home) -> bool:
    """Return whether the runner has a task, or is between two tasks of a run."""
    from edge.spool.inbox import Inbox  # it imports Flower, which a client of the runner does not need

    return has_task(home) or Inbox(home).has_active_run(BETWEEN_TASKS_S)


def is_short_of_memory(home: Home) -> bool:
    """Return whether a test in this container could take the memory that a run's task needs."""
    limit = cgroup.memory_limit()
    if limit is None or not is_busy(home):
        return False
    return limit.free_bytes() < limit.margin_bytes + SPARE_MEMORY_BYTES


def as_document(checks: Sequence[Check]) -> dict[str, Any]:
    """Return the results for JSON output."""
    has_passed = all(check.status != "failed" for check in checks)
    return {"ok": has_passed, "checks": [dataclasses.asdict(check) for check in checks]}


def run(home: Home, request: ConformanceOptions) -> list[Check]:
    """Run the test in the site's task mode.

    Raises:
        BusyError: If another test is running.
        UnreachableError: If the site has task pods, and its runner is not running.
        ProcessError: If the test ends without results.
    """
    site = home.site()
    if site.pods is None and is_short_of_memory(home):
        return [Check("task", "skipped", NO_MEMORY, TRY_WHEN_IDLE)]
    execute = _run_in_processes if site.pods is None else _ask_runner
    with _exclusive_work(home):
        try:
            results = json.loads(execute(home, request))
        except (OSError, ValueError, subprocess.TimeoutExpired) as err:
            log = home.path / (LOG if site.pods is None else PRIVATE_LOG)
            raise ProcessError("the conformance test ended without results", hint=f"see {log}") from err
    return [Check(**result) for result in results]


def check_study(home: Home, request: ConformanceOptions) -> str:
    """Return a task pod's encoded report on the requirements of ``request.study``.

    Raises:
        FLError: If a test is running, or the runner is not.
        OSError: If the runner does not answer.
    """
    with _exclusive_work(home):
        return _ask_runner(home, request, runner_within_s=0.0).decode()


@contextlib.contextmanager
def _exclusive_work(home: Home) -> Iterator[None]:
    work = work_directory(home)
    with Lock(home.path / "conformance.lock", hint="wait for the other conformance test to end"):
        shutil.rmtree(work, ignore_errors=True)
        with writing(work):
            work.mkdir(mode=0o700)
        try:
            yield
        finally:
            shutil.rmtree(work, ignore_errors=True)


def _run_in_processes(home: Home, request: ConformanceOptions) -> bytes:
    options = json.dumps(dataclasses.asdict(request))
    argv = supervision.python("edge.runner.conformance", str(home.path.resolve()), options)
    environment = supernode.runner_environment(home, home.site())
    with (home.path / LOG).open("wb") as log:
        subprocess.run(argv, env=environment, stdout=log, stderr=log, timeout=request.timeout_s + GRACE_S, check=False)
    return (work_directory(home) / RESULTS).read_bytes()


def _ask_runner(home: Home, request: ConformanceOptions, *, runner_within_s: float = RUNNER_WITHIN_S) -> bytes:
    deadline = time.monotonic() + min(runner_within_s, request.timeout_s)
    with socket.socket(socket.AF_UNIX) as connection, socket_name(home.path / SOCKET) as name:
        while connection.connect_ex(name) != 0:
            if time.monotonic() > deadline:
                hint = f"run the test in the site's pod, and see {home.path / PRIVATE_LOG}"
                raise UnreachableError("the site's runner, which starts the task pods, is not running", hint=hint)
            time.sleep(0.5)
        connection.settimeout(request.timeout_s + GRACE_S)
        connection.sendall(json.dumps(dataclasses.asdict(request)).encode() + b"\n")
        with connection.makefile("rb") as reply:
            return reply.read()
