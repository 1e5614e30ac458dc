"""Starts a script, passes orders to its ranks, and notices when it fails or ends.

Each launcher and each rank connects to a Unix socket in a private directory. A launcher sends only an exception.
Each call of ``pooled`` connects too. Closing a launcher's connection makes its watchdog kill its session, which also
happens if this process is killed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import selectors
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NoReturn

from fl.errors import TaskError
from fl.system.current_task import task_process
from fl.system.files.trees import remove_tree
from fl.system.machine.portable import socket_name
from fl.system.processes.supervision import describe_status
from fl.tasks.interface.opt_in import MAX_WEIGHT
from fl.tasks.script import failures
from fl.tasks.script.command import Launch
from fl.tasks.script.messages import POLL_S, Allocate, Array, ClosedError, Connection, Message, is_shape, malformed
from fl.tasks.script.parents import Fork, Parents
from fl.tasks.script.pooling import Calls
from fl.tasks.script.supplied import fedfleet_script

MAX_RANKS = 1024
EXIT_WITHIN_S = 60.0
"""How long a script that has left its loop may continue, so that its exception or its status can be reported."""
CLEAN_UP_WITHIN_S = 3.0
"""For the ``finally`` blocks and exit handlers of a script that is no longer needed."""

_TAIL_BYTES = 500
_FOREIGN_VARIABLES = ("PYTHONHOME", "PYTHONSAFEPATH", "RANK", "LOCAL_RANK", "WORLD_SIZE")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """What a script has passed to ``rounds``."""

    examples: int
    shapes: Mapping[str, tuple[int, ...]]
    buffers: tuple[str, ...]
    trained: tuple[str, ...]
    has_keep: bool
    has_evaluate: bool
    has_test: bool
    is_library: bool
    """Whether it calls ``fit``, whose evaluations need no state."""
    optional: frozenset[str]
    """The tensors that the run's model may lack."""
    problem: str | None
    """Why it cannot begin a run."""

    @classmethod
    def of(cls, message: Message) -> Description:
        """Validate the first message of a rank, or raise a ``TaskError``."""
        shapes = message.field("shapes", dict)
        buffers = message.field("buffers", list)
        if not (shapes and all(map(is_shape, shapes.values()))):
            raise malformed()
        examples = message.field("examples", int)
        if not 0 <= examples <= MAX_WEIGHT:
            raise invalid_count()
        listed = set(map(str, buffers))
        fixed = listed | set(map(str, message.field("frozen", list)))
        return cls(
            examples=examples,
            shapes={name: tuple(shape) for name, shape in shapes.items()},
            buffers=tuple(name for name in shapes if name in listed),
            trained=tuple(name for name in shapes if name not in fixed),
            has_keep=message.field("has_keep", bool),
            has_evaluate=message.field("has_evaluate", bool),
            has_test=message.field("has_test", bool),
            is_library=bool(message.header.get("is_library")),
            optional=frozenset(map(str, message.field("optional", list) if "optional" in message.header else ())),
            problem=fedfleet_script.PROBLEMS.get(str(message.header.get("problem"))),
        )


def invalid_count() -> TaskError:
    """Return the error for a number of examples with which a site cannot train."""
    problem = f"the script's number of examples is not from 1 to {MAX_WEIGHT:,}"
    hint = "check that it finds the site's data; name a site that only tests in evaluation.external_sites"
    return TaskError(problem, hint=hint, public=True)


class StartAgainError(Exception):
    """Only a new process can carry out the order: this one has another state, or a trial has spoiled it."""

    def __init__(self, findings: list[str]) -> None:
        self.findings = findings


class ScriptProcess:
    """A script's processes. After any error, they must be closed.

    Args:
        launch: How to start it.
        log: The file to which its output is appended; by default it shares this process's output.
        parents: Fork it where they can, if it has a log and is not confined.

    Attributes:
        calls: Its calls of ``pooled``.
        is_ready: Whether the script has reached its loop.
        has_global_model: Whether an order has replaced the model that the script built.
        held_state: Identifies the state that the process has: empty before any training, and ``None`` if unknown.
        data_version: Identifies the files that the process has read.
    """

    description: Description

    def __init__(self, launch: Launch, log: Path | None = None, parents: Parents | None = None) -> None:
        self.launch = launch
        self.has_global_model = False
        self.held_state: bytes | None = b""
        self.data_version: str | None = None
        self.calls = Calls()
        self._log = log
        self._parents = parents
        self._listening = contextlib.ExitStack()
        self._listener: socket.socket | None = None
        self._num_ranks = 1
        self._launchers: list[Connection] = []
        self._ranks: dict[int, Connection] = {}
        self._accepted: list[Connection] = []
        self._process: subprocess.Popen[bytes] | Fork | None = None
        self._temporary: Path | None = None
        self._is_waiting = False
        self.is_ready = False

    def start(self, *, may_pause: bool = False) -> None:
        """Start the script, or continue a paused one, and wait until it reaches its loop.

        Args:
            may_pause: Whether to return also when it calls ``pooled`` with a name for which the launch has no values.

        Raises:
            Exception: The script's own, or a ``TaskError`` if it ends without one.
        """
        if self._listener is None:
            self._temporary = Path(tempfile.mkdtemp(prefix="fl-"))
            self._listener = self._listening.enter_context(_listening(self._temporary / "socket"))
            self._spawn(self._temporary)
        self._is_waiting = False
        try:
            self.calls.resume(self.launch.pooled, may_pause=may_pause)
            while not self.calls.is_paused and len(self._ranks) < self._num_ranks:
                if self._readable([self._listener]):
                    self._accept(self._listener, may_pause=may_pause)
        except ClosedError:
            self._explain_end()
        self._is_waiting = True
        if not self.calls.is_paused:
            self._listening.close()
            self.is_ready = True

    @property
    def is_running(self) -> bool:
        """Whether the process still exists."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The id of a started script's first process."""
        assert self._process
        return self._process.pid

    def ask(
        self,
        order: Message,
        state_of: Callable[[int], Mapping[str, Array]] = lambda _: {},
        *,
        on_start: Callable[[Message], None] = lambda _: None,
        allocate: Allocate | None = None,
    ) -> list[Message]:
        """Send an order to all ranks, and return their results by rank.

        Args:
            order: Without the state.
            state_of: Returns a rank's arrays of the state.
            on_start: Gets the message that rank 0 sends before the first step of a training.
            allocate: For the states in the results.

        Raises:
            StartAgainError: If a rank asks for that. Otherwise as ``start``.
        """
        self.has_global_model |= bool(order.arrays)
        self._is_waiting = False
        results: dict[Connection, Message] = {}
        try:
            for rank, connection in self._ranks.items():
                state = {f"state/{name}": array for name, array in state_of(rank).items()}
                connection.send(Message(order.header, order.arrays | state))
            while len(results) < len(self._ranks):
                for connection in self._readable([rank for rank in self._ranks.values() if rank not in results]):
                    message = connection.receive(allocate)
                    kind = message.header.get("kind")
                    if kind == "again":
                        raise StartAgainError(message.field("findings", list))
                    if kind != "starting":
                        results[connection] = message
                    elif connection is self._ranks[0]:
                        on_start(message)
        except ClosedError:
            self._explain_end()
        self._is_waiting = True
        return [results[self._ranks[rank]] for rank in sorted(self._ranks)]

    def kill(self) -> None:
        """Kill the script's process group. Unlike the other methods, any thread may call this."""
        if process := self._process:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)

    def close(self) -> None:
        """End all processes of the script, and delete its temporary files. One that waits may clean up first."""
        if self._is_waiting and self._process:
            self._is_waiting = False
            self.calls.end()
            for connection in self._ranks.values():
                connection.close()
            _await_end(self._process)
        self.kill()  # before the watchdog exits, so that the group's id cannot belong to another process yet
        for connection in self._accepted:
            connection.close()
        if self._process:
            self._process.wait()
            self._process = None
        self._listening.close()
        if self._temporary:
            with contextlib.suppress(OSError):
                remove_tree(self._temporary)

    def _spawn(self, temporary: Path) -> None:
        variables = {name: value for name, value in os.environ.items() if name not in _FOREIGN_VARIABLES}
        variables["TMPDIR"] = str(temporary)
        variables.setdefault("TORCHINDUCTOR_CACHE_DIR", str(self.launch.directory / ".torchinductor"))  # or in TMPDIR
        with contextlib.ExitStack() as stack:
            confine = None
            if access := task_process.current().script_access:
                from fl.system.confinement import (
                    task_confinement,  # only Linux has it
                    task_paths,
                )

                task_paths.move_home(variables, access["home"])
                narrowing = task_confinement.narrowing(access["readable"], [*access["writable"], str(temporary)])
                confine = stack.enter_context(narrowing)
            variables |= {**self.launch.variables, fedfleet_script.SOCKET_VARIABLE: str(temporary / "socket")}
            if self._parents and self._log and not access:
                self._process = self._parents.fork(self.launch, variables, self._log)
                if self._process:
                    return
            output = stack.enter_context(self._log.open("ab")) if self._log else None
            self._process = subprocess.Popen(
                self.launch.command_line(),
                cwd=self.launch.directory,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                preexec_fn=confine,  # it makes two system calls, and takes no lock
            )

    def _accept(self, listener: socket.socket, *, may_pause: bool) -> None:
        """Take the next connection: that of a launcher, of a call of ``pooled``, or of a rank that has its loop."""
        connection = Connection(listener.accept()[0], self._check)
        self._accepted.append(connection)
        message = connection.receive()
        kind = message.header.get("kind")
        if kind == "launcher":
            self._launchers.append(connection)
            return
        if kind == "pooled":
            self.calls.answer(connection, message, self.launch.pooled, may_pause=may_pause)
            return
        rank = message.field("rank", int)
        size = message.field("size", int)
        if not 0 <= rank < size <= MAX_RANKS or rank in self._ranks or (self._ranks and size != self._num_ranks):
            raise malformed()
        self._num_ranks = size
        self._ranks[rank] = connection
        if rank == 0:
            self.description = Description.of(message)

    def _readable(self, sources: list[Connection] | list[socket.socket]) -> list[Connection]:
        """Wait briefly for some sources. If all are silent, check that the script is still running."""
        ready = _select([*sources, *self._launchers], POLL_S)
        found = [source for source in sources if source in ready]
        if not found:
            self._check()
        return found  # type: ignore[return-value]

    def _check(self) -> None:
        """Raise the script's exception, or a ``TaskError`` if it has ended."""
        assert self._process
        status = self._process.poll()  # first, because an exception is sent before the process ends
        self._raise_exception()
        if status is None:
            return
        stage = "inside its loop" if self.is_ready else "before it called rounds"
        problem = f"the script {describe_status(status)} {stage}"
        hint = f"its output is in {self._log or 'the log of the site'}"
        if status == 0 and self.is_ready:
            hint = "do not leave the loop with break, return or exit; the site ends the script after the last round"
        elif status == 0:
            hint = "make its epoch loop: for epoch in rounds(model, examples=len(dataset), alone=args.epochs)"
        elif self._log and status > 0:  # as for argparse's message
            raise TaskError(f"{problem}: {_last_line(self._log)}", hint=hint, public=f"{problem}; {hint}")
        raise TaskError(problem, hint=hint, public=True)

    def _raise_exception(self) -> None:
        """Raise an exception that a launcher has sent. Torchrun's own, which only follows a rank's, comes last."""
        ready = _select(self._launchers, 0)
        for connection in [launcher for launcher in reversed(self._launchers) if launcher in ready]:
            self._launchers.remove(connection)
            with contextlib.suppress(ClosedError):
                raise failures.rebuild(connection.receive())

    def _explain_end(self) -> NoReturn:
        """Raise the reason why a rank has closed its connection."""
        ends_at = time.monotonic() + EXIT_WITHIN_S
        while time.monotonic() < ends_at:
            self._check()
            _select(self._launchers, POLL_S)
        hint = "do not leave the loop with break or return; the site ends the script after the last round"
        raise TaskError("the script has left its loop", hint=hint, public=True)


def _await_end(process: subprocess.Popen[bytes] | Fork) -> None:
    """The watchdog remains in the process's session, so no other group can get its id meanwhile."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(CLEAN_UP_WITHIN_S)


def _last_line(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
        return file.read().decode(errors="replace").strip().rpartition("\n")[2]


def _select(sources: list[Connection | socket.socket] | list[Connection], timeout_s: float) -> list[object]:
    with selectors.PollSelector() as selector:
        for source in sources:
            selector.register(source, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout_s)]


@contextlib.contextmanager
def _listening(path: Path) -> Iterator[socket.socket]:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            with socket_name(path) as name:
                listener.bind(name)
            listener.listen(MAX_RANKS)
            yield listener
    finally:
        path.unlink(missing_ok=True)
