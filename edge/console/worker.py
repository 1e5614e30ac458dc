"""Calls a function in a short-lived process, so that the console never holds a table or waits in its event loop.

The call and its result are pickled through pipes between two of the site's own processes. The worker's other output is
discarded, because a library's warning can quote a record.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import os
import pickle
import resource
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from fl.errors import FLError, ProcessError, TaskError
from fl.system.machine import cgroup
from fl.system.processes import liveness
from fl.system.processes.supervision import describe_status, python

if TYPE_CHECKING:
    from fastapi import Request

T = TypeVar("T")

TIMEOUT_S = 900
MEMORY_MARGINS = 2
"""The runner kills a task within one margin of the container's limit. A worker must be killed before that."""


async def call(request: Request, function: Callable[..., T], *arguments: object) -> T:
    """Return ``function(*arguments)`` from a worker.

    Raises:
        FLError: The function's error without any record, or why the worker ended.
    """
    workers: Workers = request.app.state.workers
    return await workers.call(function, *arguments)


class Workers:
    """Runs one worker per function at a time. A reload or a double click shares the call in progress."""

    def __init__(self) -> None:
        self._turns: dict[object, asyncio.Lock] = collections.defaultdict(asyncio.Lock)
        self._calls: dict[bytes, asyncio.Task[Any]] = {}

    async def call(self, function: Callable[..., T], *arguments: object) -> T:
        """See the module's ``call``."""
        job = pickle.dumps((function, arguments))
        if job not in self._calls:
            self._calls[job] = asyncio.create_task(self._run_in_turn(function, job))
        result: T = await asyncio.shield(self._calls[job])
        return result

    async def _run_in_turn(self, function: object, job: bytes) -> Any:
        try:
            async with self._turns[function]:
                return await _run(job)
        finally:
            del self._calls[job]


def without_records(err: Exception) -> FLError:
    """Return an error that may be shown and logged. Those of the data readers and of libraries can quote a value."""
    if isinstance(err, TaskError):
        return TaskError(err.public or "the data cannot be read", hint="fl site dataset check shows the details")
    if isinstance(err, FLError):
        return err
    frame = traceback.extract_tb(err.__traceback__)[-1]
    return FLError(
        f"the console failed with {type(err).__name__} in {Path(frame.filename).name}, line {frame.lineno}",
        hint="the corresponding fl site command shows the details",
    )


async def _run(job: bytes) -> Any:
    env = {key: value for key, value in os.environ.items() if key != liveness.SOCKET_ENV_VAR}
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *python(__name__, str(os.getpid())), stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.DEVNULL, env=env
    )

    def kill(_limit: object = None) -> None:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)

    try:
        with cgroup.MemoryGuard(kill, margins=MEMORY_MARGINS):
            output, _ = await process.communicate(job)
    finally:
        kill()
        status = await process.wait()
    if status:
        raise _exit_error(status)
    result = pickle.loads(output)  # noqa: S301
    if isinstance(result, FLError):
        raise result
    return result


def _exit_error(status: int) -> ProcessError:
    if status == -signal.SIGKILL:
        return ProcessError(
            "the site has too little free memory for this page",
            hint="try again when no study runs, or ask your administrator to raise the site's memory limit",
        )
    cause = f"took longer than {TIMEOUT_S} s" if status == -signal.SIGALRM else describe_status(status)
    return ProcessError(f"the process that prepares this page {cause}", hint="use the corresponding fl site command")


def _exit_with_console(console_pid: int) -> None:
    """Without the console, nothing would watch this process's memory."""
    while os.getppid() == console_pid:
        time.sleep(0.2)
    os._exit(1)


def _main() -> None:
    signal.alarm(TIMEOUT_S)
    threading.Thread(target=_exit_with_console, args=(int(sys.argv[1]),), daemon=True).start()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would contain the site's data
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    with os.fdopen(os.dup(sys.stdout.fileno()), "wb") as output:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        try:
            function, arguments = pickle.load(sys.stdin.buffer)  # noqa: S301
            result = pickle.dumps(function(*arguments))
        except Exception as err:
            result = pickle.dumps(without_records(err))
        output.write(result)
    os._exit(0)  # the page need not wait while a table is freed


if __name__ == "__main__":
    _main()
