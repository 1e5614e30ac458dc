"""Runs the ServerApp of an uploaded Flower app in a confined child process, and supervises it.

This process keeps the journal, the recorded calls, Flower's token and the keys, and imports nothing from the bundle.
The child (``confined_child``) sends its Grid calls over pipes (``confined_wire``), and ``confined_calls`` runs them.
The calling thread serves the child's main thread; further threads serve its other threads, copy its output, and check
its quotas. Any of them ends the run by killing the child. See ``docs/design/trust.md``.
"""

from __future__ import annotations

import codecs
import contextlib
import dataclasses
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from flwr.app import Context, RecordDict

from fl.errors import JournalError, RunError
from fl.flower.apps import app_copy
from fl.flower.apps.confinement import confined_child, confined_wire
from fl.flower.apps.confinement.confined_calls import SCRATCH_DIRECTORY, GridService
from fl.flower.apps.grid import AppGrid
from fl.journal.app_run import BUNDLE, FILES, RETAINED_FILES
from fl.system.confinement import centre_confinement, quotas
from fl.system.confinement.confined_memory import ContainerGuard
from fl.system.files.file_errors import reading, writing
from fl.system.machine.memory import physical_bytes
from fl.workflows.confined import load_cpu_limit, load_grants

CHANNELS = 32
"""How many of the app's threads can be in a Grid call at once."""
CHECK_INTERVAL_S = 0.5
EXIT_TIMEOUT_S = 10.0
"""How long the child may take to exit after the app has returned."""

_VARIABLES = {"FLWR_TELEMETRY_ENABLED": "0", "PYTHONHASHSEED": "0", "HF_HUB_OFFLINE": "1"}
"""With a fixed hash seed, sets of strings have the same order after a restart, as replay requires."""
_TERMINAL_CONTROL = re.compile(r"\x1b\[[0-9;]{0,32}m|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The resources of a confined app.

    Attributes:
        memory_bytes: The child's resident memory, plus what its calls add to this process; half of the machine's.
            In a container, ``ContainerGuard`` may end it earlier.
        disk_bytes: The size of its output and temporary files.
        files: The number of its output and temporary files and directories, including those of its bundle.
        log_bytes: Its standard output and error since it started; the rest is dropped.
    """

    memory_bytes: int = dataclasses.field(default_factory=lambda: physical_bytes() // 2)
    disk_bytes: int = 10 * 1024**3
    files: int = 20_000
    log_bytes: int = 64 * 1024**2


def run_confined(
    grid: AppGrid, context: Context, journal_directory: Path, seed: bytes, limits: Limits | None = None
) -> Context:
    """Run the bundle in a run's directory, and return the context with the app's final state.

    ``context`` also gets the state of an app that raises an exception, because it may contain a model.

    Raises:
        RunError: If the app fails, exceeds a limit or cannot be confined.
        ProcessError: If the child is killed. Like a crash of this process, that should lead to a restart.
        Exception: Any exception of ``grid`` that the app does not catch.
    """
    directory = journal_directory.resolve()
    with reading(directory / BUNDLE, JournalError, hint="submit the app again"):
        bundle = (directory / BUNDLE).read_bytes()
    limits = limits or Limits()
    if (retained := directory / RETAINED_FILES).exists():  # an app could otherwise gain another quota with each crash
        with writing(retained):
            quotas.trim(retained, max_bytes=limits.disk_bytes, max_entries=limits.files, max_depth=quotas.MAX_DEPTH + 1)
    readable, service = load_grants(directory), GridService(grid, directory)
    with _directories(directory) as (files, scratch), contextlib.ExitStack() as stack:
        stack.callback(app_copy.remove_sources, bundle, files)  # after the child has ended
        with contextlib.ExitStack() as child_ends, contextlib.ExitStack() as parent_ends:

            def pipe(reader: contextlib.ExitStack, writer: contextlib.ExitStack) -> tuple[int, int]:
                ends = os.pipe()
                reader.callback(os.close, ends[0])
                writer.callback(os.close, ends[1])
                return ends

            output = pipe(parent_ends, child_ends)
            pipes = [(pipe(parent_ends, child_ends), pipe(child_ends, parent_ends)) for _ in range(CHANNELS)]
            channels = [(answers[0], calls[1]) for calls, answers in pipes]
            request = confined_child.ChildArguments(
                bundle=bundle,
                directory=files / app_copy.APP,
                run=grid.run,
                context=context,
                seed=seed,
                channels=channels,
            )
            child = centre_confinement.start(
                f"{confined_child.__name__}:main",
                request,
                scratch=scratch,
                directory=files,
                readable=readable,
                output=output[1],
                pass_fds=[descriptor for channel in channels for descriptor in channel],
                variables=_VARIABLES,
                cpu_limit_s=load_cpu_limit(directory),
            )
            supervisor = _Supervisor(stack.enter_context(child), service, (files, scratch), limits)
            parent_ends.pop_all()  # from here on, the thread that uses a pipe closes it
        try:
            context.state = supervisor.run([(calls[0], answers[1]) for calls, answers in pipes], output[0])
        finally:
            context.state = service.state_at_failure or context.state
    return context


@contextlib.contextmanager
def _directories(run: Path) -> Iterator[tuple[Path, Path]]:
    """Create the output and scratch directories. The latter has a fixed path, because messages may contain it."""
    files, scratch = run / FILES, run / SCRATCH_DIRECTORY
    with writing(scratch):
        files.mkdir(exist_ok=True)
        scratch.parent.mkdir(mode=0o700, exist_ok=True)
        scratch.mkdir(mode=0o700, exist_ok=True)
        quotas.clear(scratch)
    try:
        yield files, scratch
    finally:
        with contextlib.suppress(OSError):
            quotas.clear(scratch)
            scratch.rmdir()


class _Supervisor:
    """Serves one child until it ends."""

    def __init__(
        self, child: subprocess.Popen[bytes], service: GridService, directories: Sequence[Path], limits: Limits
    ) -> None:
        self._child, self._service, self._directories, self._limits = child, service, directories, limits
        self._ended = threading.Event()
        self._errors: list[BaseException] = []
        self._baseline_bytes = quotas.resident_bytes(os.getpid())

    def run(self, channels: Sequence[tuple[int, int]], output: int) -> RecordDict:
        """Return the app's final state. Errors are those of ``run_confined``."""
        threads = [self._thread(self._copy_output, output), self._thread(self._enforce_quotas)]
        for channel in channels[1:]:
            self._thread(self._serve, *channel)  # not joined: it may be waiting for a site
        try:
            with ContainerGuard(self._child) as guard:
                self._guarded(self._serve, *channels[0])
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._child.wait(EXIT_TIMEOUT_S)
            status = self._child.poll()
        finally:
            self._ended.set()
            self._child.kill()
            self._child.wait()
            for thread in threads:
                thread.join()
        if self._exceeds_disk_quota():
            quotas.trim(self._directories[0], max_bytes=self._limits.disk_bytes, max_entries=self._limits.files)
            raise self._disk_error()
        if guard.error:  # not a crash, because a restart would fill the container again
            raise RunError(guard.error.message, hint=guard.error.hint)
        outcome = self._errors[0] if self._errors else self._service.outcome
        if status is None and not self._errors and outcome is not None:
            sys.stdout.write(
                f"warning: the app's process was killed {EXIT_TIMEOUT_S:g} s after its ServerApp ended, so its files "
                "may be incomplete; wait for its threads before the ServerApp returns\n"
            )
        if isinstance(outcome, RecordDict):
            return outcome
        if outcome is not None:
            raise outcome
        if status is None:
            raise RunError("the app closed its connection to the Grid")
        error = centre_confinement.exit_error(status)
        raise error if status < 0 and status != -signal.SIGXCPU else RunError(error.message, hint=error.hint)

    def _thread(self, target: Callable[..., None], *arguments: int) -> threading.Thread:
        thread = threading.Thread(target=self._guarded, args=(target, *arguments), daemon=True)
        thread.start()
        return thread

    def _guarded(self, target: Callable[..., None], *arguments: int) -> None:
        """Kill the child if a function raises, and keep the exception for ``run``."""
        try:
            target(*arguments)
        except BaseException as err:
            self._errors.append(err)
            self._child.kill()

    def _serve(self, calls_fd: int, answers_fd: int) -> None:
        with (
            contextlib.suppress(EOFError, BrokenPipeError),
            open(calls_fd, "rb") as calls,
            open(answers_fd, "wb") as answers,
        ):
            while self._service.outcome is None:
                try:
                    call = confined_wire.read(calls)
                    if self._ended.is_set() or self._errors or self._service.outcome is not None:
                        return
                    answer = self._service.answer(call)
                except confined_wire.InvalidCallError as err:
                    raise RunError(f"the app made an invalid Grid call: {err}") from None
                pickle.dump(answer, answers, pickle.HIGHEST_PROTOCOL)
                answers.flush()
                del call, answer  # they may hold a model, and the next call may be hours away

    def _copy_output(self, descriptor: int) -> None:
        """Copy the child's output through ``sys.stdout``, which Flower sends to the run's log."""
        decoder, left_bytes = codecs.getincrementaldecoder("utf-8")("replace"), self._limits.log_bytes
        with open(descriptor, "rb", buffering=0) as output:
            while chunk := output.read(64 * 1024):
                if left_bytes < 0:
                    continue
                sys.stdout.write(_TERMINAL_CONTROL.sub("", decoder.decode(chunk[:left_bytes])))
                if (left_bytes := left_bytes - len(chunk)) < 0:
                    sys.stdout.write(
                        f"\nthe app's output exceeds {self._limits.log_bytes:,} bytes; dropping the rest\n"
                    )

    def _enforce_quotas(self) -> None:
        while not self._ended.wait(CHECK_INTERVAL_S):
            added_bytes = max(0, quotas.resident_bytes(os.getpid()) - self._baseline_bytes)
            if quotas.resident_bytes(self._child.pid) + added_bytes > self._limits.memory_bytes:
                raise RunError(
                    f"the app used more than {self._limits.memory_bytes:,} bytes of memory, an uploaded app's limit",
                    hint="use fewer sites per round, or ask an admin to start it on the centre's host",
                )
            if self._exceeds_disk_quota(quotas.deleted_open_bytes(self._child.pid)):
                raise self._disk_error()

    def _exceeds_disk_quota(self, deleted_bytes: int = 0) -> bool:
        left_bytes = self._limits.disk_bytes - deleted_bytes
        return left_bytes < 0 or quotas.exceeds(self._directories, max_bytes=left_bytes, max_entries=self._limits.files)

    def _disk_error(self) -> RunError:
        return RunError(
            f"the app wrote more than {self._limits.disk_bytes:,} bytes, {self._limits.files:,} files or "
            f"{quotas.MAX_DEPTH} levels of directories, the limits of an uploaded app; any excess was deleted",
            hint="keep fewer checkpoints; fl run files RUN lists the files that were kept",
        )
