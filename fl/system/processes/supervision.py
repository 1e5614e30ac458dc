"""Supervises child processes: they log to files, are restarted after a crash or hang, and end with their parent.

A ``Group`` starts a watchdog (``fl.system.processes.watchdog``) as the leader of a new process group, and holds a pipe
to it. However the parent exits, by Ctrl-C, an error or SIGKILL, the pipe closes and the watchdog terminates the group,
including grandchildren. The group is not the terminal's foreground group, so Ctrl-C reaches only the parent, which then
chooses the shutdown order.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from fl.errors import ProcessError
from fl.system.backoff import backoff_s
from fl.system.handles import Closing, open_descriptor
from fl.system.logs import log_rotation
from fl.system.processes import liveness, process_states, watchdog
from fl.system.processes.hangs import Answers, Hang, Probe, StoppedProcesses
from fl.system.processes.interrupts import deferred_interrupts

MAX_LOG_BYTES = 32 * 1024 * 1024
"""The size at which a log is rotated, unless ``FEDFLEET_LOG_MAX_MIB`` is set."""
TAIL_BYTES = 8192
_LONGEST_POLL_GAP_S = 2.0
"""After a longer gap between two polls, this process has not been running, and so the children may not have either."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Restart:
    """The restart policy of a child process."""

    most_deaths: int = 5
    """Number of crashes within ``within_s`` after which the process is not restarted."""

    within_s: float = 60.0
    """The period over which crashes are counted."""

    first_delay_s: float = 0.5
    """Delay before the first restart; it doubles with each crash within ``within_s``."""

    longest_delay_s: float = 10.0
    """Maximum restart delay."""

    expected: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Maps text in the last log lines that marks an exit as expected to the message that reports it.

    An expected exit does not count as a crash.
    """

    expected_delay_s: float = 2.0
    """Restart delay after an expected exit."""


@dataclasses.dataclass(slots=True)
class Child:
    """A supervised process, across its restarts."""

    name: str
    argv: Sequence[str]
    env: Mapping[str, str]
    log: Path
    restart: Restart | None
    process: subprocess.Popen[bytes]
    started_at: float
    """Monotonic time of its latest start."""
    again_at: float | None = None
    """Monotonic time of its next start; ``None`` while it runs."""
    deaths: deque[float] = dataclasses.field(default_factory=deque)
    """Monotonic times of its recent crashes."""
    lives: int = 1
    """How many times it has been started."""
    expected: str = ""
    """The message of its last exit, if that was expected; kept so that it is not repeated."""
    is_log_private: bool = False
    """Whether its log may contain records, so that errors must not quote it."""
    is_suspended: bool = dataclasses.field(default=False, kw_only=True)
    """Whether it has been stopped until it is needed again."""
    forks_name: str = dataclasses.field(default="", kw_only=True)
    """What messages call the processes that it starts."""

    @property
    def is_running(self) -> bool:
        """Whether it was running at the last poll."""
        return self.again_at is None and self.process.returncode is None


class Group(Closing):
    """Child processes that are terminated when this object is closed, or when this process exits for any reason.

    Args:
        grace_s: Time between SIGTERM and SIGKILL.
        hold: File descriptors, such as a lock, that stay open until the last child has exited.

    Raises:
        ConfigError: If a variable of ``fl.system.logs.log_rotation`` or ``fl.system.processes.liveness`` is invalid.
    """

    def __init__(self, *, grace_s: float = 5.0, hold: Sequence[int] = ()) -> None:
        _rotation()  # fails before any process has started
        liveness.limit_s()
        self.children: dict[str, Child] = {}
        self.on_hang: Callable[[Hang], None] = lambda hang: None
        """Called when a hung process has been killed."""
        self.answers: dict[str, Answers] = {}
        self._polled_at = time.monotonic()
        self._grace_s = grace_s
        self._to_erase: list[Path] = []
        self._extra_logs: list[Path] = []
        self._watchdog = subprocess.Popen(
            [sys.executable, "-I", "-S", watchdog.__file__, str(grace_s)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=hold,
            process_group=0,
        )
        self._stopped = StoppedProcesses(self.number)

    @property
    def number(self) -> int:
        """The process group ID."""
        return self._watchdog.pid

    def erase(self, path: Path) -> None:
        """Register a file or directory for removal when the group ends, also after a crash."""
        assert self._watchdog.stdin is not None
        self._to_erase.append(path.resolve())
        self._watchdog.stdin.write(os.fsencode(path.resolve()) + b"\0")
        self._watchdog.stdin.flush()

    def rotate(self, log: Path) -> None:
        """Register a further file that children append to, so that it is rotated like their output."""
        self._extra_logs.append(log)

    def start(
        self,
        name: str,
        argv: Sequence[str],
        *,
        env: Mapping[str, str],
        log: Path,
        restart: Restart | None = None,
        has_heartbeat: bool = False,
        probe: Probe | None = None,
    ) -> Child:
        """Start a process of the group.

        Args:
            name: The name in messages; unique in the group.
            argv: Program and arguments. No secrets, because every user of the machine can read them.
            env: The complete environment (see ``environment``).
            log: File to which its output is appended, readable by the owner only.
            restart: The restart policy; without one, any exit is an error.
            has_heartbeat: Whether the program uses ``fl.system.processes.liveness``, and is killed if it falls silent.
            probe: Asks another program for an answer, to the same effect. Both need Linux.

        Raises:
            ProcessError: If the program cannot be started.
        """
        assert name not in self.children, f"two processes called {name}"
        if has_heartbeat or probe:
            self.answers[name] = Answers(probe)
        process = self._spawn(name, argv, env, log)
        child = Child(name, argv, env, log, restart, process, time.monotonic())
        self.children[name] = child
        return child

    def poll(self) -> list[str]:
        """Detect exits and hangs, restart the children that are due, and rotate their logs.

        Call it regularly.

        Returns:
            One message per event.

        Raises:
            ProcessError: If a child without a restart policy exited, or one crashed too often; quotes its log.
        """
        if self._watchdog.poll() is not None:
            raise ProcessError("the watchdog of the process group ended", hint="start again")
        events = []
        now = time.monotonic()
        for child in self.children.values():
            if child.is_suspended:
                continue
            if child.again_at is None and child.process.poll() is not None:
                events += self._on_exit(child, now)
            elif child.again_at is not None and now >= child.again_at:
                child.process = self._spawn(child.name, child.argv, child.env, child.log)
                child.started_at, child.again_at = now, None
                child.lives += 1
                if not child.expected:
                    events.append(f"{child.name} was restarted")
        if self.answers:
            events += self._kill_hung(min(now - self._polled_at, _LONGEST_POLL_GAP_S))
        self._polled_at = now
        rotation = _rotation()
        for log in (*(child.log for child in self.children.values()), *self._extra_logs):
            rotation.apply(log)
        return events

    def wait(
        self,
        until: Callable[[], bool],
        *,
        what: str,
        timeout_s: float,
        say: Callable[[str], None],
        tick_s: float = 0.1,
    ) -> None:
        """Supervise the children until a condition holds.

        Args:
            until: The condition, polled repeatedly.
            what: Its description, for the error.
            timeout_s: Maximum wait.
            say: Called with each message of ``poll``.
            tick_s: Poll interval.

        Raises:
            ProcessError: On a timeout, or if ``poll`` raises.
        """
        deadline = time.monotonic() + timeout_s
        while not until():
            for line in self.poll():
                say(line)
            if time.monotonic() > deadline:
                logs = ", ".join(sorted({str(child.log) for child in self.children.values()}))
                raise ProcessError(f"{what} took longer than {timeout_s:g} s", hint=f"read {logs}")
            time.sleep(tick_s)

    def stop(self, name: str, *, timeout_s: float = 5.0) -> None:
        """Stop one process permanently: SIGTERM, then SIGKILL after the timeout."""
        child = self.children.pop(name)
        if answers := self.answers.pop(name, None):
            answers.close()
        if child.process.poll() is None:
            child.process.terminate()
            try:
                child.process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                child.process.kill()
                child.process.wait()

    def suspend(self, name: str) -> None:
        """Kill a process until ``resume``. That does not count as a crash."""
        child = self.children[name]
        child.process.kill()
        child.process.wait()
        child.is_suspended, child.again_at = True, None
        if answers := self.answers.get(name):
            answers.await_probe()

    def resume(self, name: str, *, stdin: int = subprocess.DEVNULL) -> None:
        """Start a suspended process again, with a file descriptor as its standard input.

        Raises:
            ProcessError: If the program cannot be started.
        """
        child = self.children[name]
        child.process = self._spawn(name, child.argv, child.env, child.log, stdin)
        child.is_suspended, child.started_at = False, time.monotonic()
        child.lives += 1

    def close(self) -> None:
        """Terminate all processes of the group and remove the registered paths, before returning."""
        # If Ctrl-C ended the wait, the caller would release its lock, and the watchdog would erase a successor's files.
        with deferred_interrupts():
            self._close()

    def _close(self) -> None:
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.close()
        self._watchdog.send_signal(signal.SIGCONT)  # in case it was stopped
        if self._watchdog.wait() != 0:  # the watchdog was killed, so clean up here
            watchdog.end(self.number, self._grace_s)
            for path in self._to_erase:
                watchdog.erase(str(path))
        for child in self.children.values():
            child.process.kill()  # does nothing, unless it left the group
            child.process.wait()
        self.children.clear()
        for answers in self.answers.values():
            answers.close()
        self.answers.clear()

    def _kill_hung(self, passed_s: float) -> list[str]:
        """Kill the processes that do not answer. Their exits are then handled like any other."""
        hangs = []
        for name, answers in self.answers.items():
            child = self.children[name]
            silent_s = answers.check(child.process.pid, passed_s) if child.is_running else None
            if silent_s is not None:
                child.process.kill()
                answers.begin()
                hangs.append(Hang(name, silent_s))
        for pid, stopped_s in self._stopped.check(passed_s).items():
            with contextlib.suppress(ProcessLookupError, PermissionError):
                if pid == self.number:  # the group could not continue without its watchdog
                    os.kill(pid, signal.SIGCONT)
                    continue
                name = self._name_of(pid)
                os.kill(pid, signal.SIGKILL)
                hangs.append(Hang(name, stopped_s))
        by_process = {hang.process: hang for hang in hangs}
        for hang in by_process.values():
            self.on_hang(hang)
        return [f"{hang.process} {hang.reason}" for hang in by_process.values()]

    def _name_of(self, pid: int) -> str:
        """Name any process of the group, but not by its own title, which a task's code could set to a record."""
        children = {child.process.pid: child for child in self.children.values()}
        for name, answers in self.answers.items():
            children |= dict.fromkeys(answers.pids, self.children[name])
        if pid in children:
            return children[pid].name
        for ancestor in process_states.ancestors(pid):
            if ancestor in children:
                return children[ancestor].forks_name or f"{children[ancestor].name}'s child process"
        return "child process"

    def _spawn(
        self, name: str, argv: Sequence[str], env: Mapping[str, str], log: Path, stdin: int = subprocess.DEVNULL
    ) -> subprocess.Popen[bytes]:
        env = dict(env)
        env.pop(liveness.SOCKET_ENV_VAR, None)  # that of this process's own supervisor
        if answers := self.answers.get(name):
            answers.begin()
            env.update(answers.environment)
        with open_descriptor(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as fd:
            try:
                return subprocess.Popen(
                    list(argv),
                    env=env,
                    stdin=stdin,
                    stdout=fd,
                    stderr=subprocess.STDOUT,
                    process_group=self.number,
                )
            except OSError as err:
                raise ProcessError(f"cannot start {name}: {err.strerror}: {argv[0]}") from err

    def _on_exit(self, child: Child, now: float) -> list[str]:
        status = describe_status(child.process.returncode)
        policy = child.restart
        if policy is None:
            raise self._fatal_error(child, f"{child.name} {status}")
        tail = last_lines(child.log, 20)
        for text, meaning in policy.expected.items():
            if text in tail:
                child.again_at = now + policy.expected_delay_s
                is_new = child.expected != meaning
                child.expected = meaning
                return [f"{child.name}: {meaning}"] if is_new else []
        child.expected = ""
        child.deaths.append(now)
        while child.deaths[0] < now - policy.within_s:
            child.deaths.popleft()
        if len(child.deaths) >= policy.most_deaths:
            times = f"{len(child.deaths)} times within {policy.within_s:g} s"
            raise self._fatal_error(child, f"{child.name} crashed {times}, and last {status}")
        delay_s = backoff_s(len(child.deaths) - 1, policy.first_delay_s, policy.longest_delay_s)
        child.again_at = now + delay_s
        return [f"{child.name} {status}, restarting in {delay_s:g} s"]

    def _fatal_error(self, child: Child, what: str) -> ProcessError:
        if child.is_log_private:
            return ProcessError(what, hint=f"read {child.log}")
        lines = " / ".join(last_lines(child.log, 3).splitlines())
        return ProcessError(f"{what}: {lines or 'it printed nothing'}", hint=f"read {child.log}")


def describe_status(returncode: int) -> str:
    """Describe a process's return code.

    Example:
        >>> describe_status(1), describe_status(-9)
        ('exited with status 1', 'was killed by SIGKILL')
    """
    if returncode < 0:
        return f"was killed by {signal.Signals(-returncode).name}"
    return f"exited with status {returncode}"


def last_lines(path: Path, count: int) -> str:
    """Return the last non-empty lines of a log, also if it was just rotated; an empty string if it does not exist."""
    tail = b""
    for part in (path, log_rotation.backup_of(path)):
        with contextlib.suppress(FileNotFoundError), part.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - (TAIL_BYTES - len(tail))))
            tail = file.read(TAIL_BYTES - len(tail)) + tail
    text = tail.decode(errors="replace")
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return "\n".join(lines[-count:])


def environment(*, home: Path, threads: int | None = None, extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the environment for Flower's processes, with telemetry, downloads and loopback proxying disabled.

    Args:
        home: The value of ``FLWR_HOME``, where Flower unpacks apps.
        threads: Compute threads of each process, unless ``OMP_NUM_THREADS`` is set already.
        extra: More variables; no secrets, because children inherit them.
    """
    env = dict(os.environ)
    # Flower starts its task processes by name, so the programs of this install must be found first.
    env["PATH"] = os.pathsep.join([sysconfig.get_path("scripts"), env.get("PATH", os.defpath)])
    env["FLWR_HOME"] = str(home.resolve())
    env["FLWR_TELEMETRY_ENABLED"] = "0"
    env["FLWR_DISABLE_UPDATE_CHECK"] = "1"
    env["FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION"] = "1"
    # Only the start of a run waits for this poll, and each poll costs SuperLink several milliseconds.
    env["FLWR_SUPEREXEC_TASK_POLL_INTERVAL"] = "1"
    env["PYTHONUNBUFFERED"] = "1"
    env["NO_PROXY"] = env["no_proxy"] = without_proxy(env)
    if threads is not None:
        env.setdefault("OMP_NUM_THREADS", str(threads))
    env.update(extra or {})
    return env


def without_proxy(env: Mapping[str, str]) -> str:
    """Return the ``NO_PROXY`` value of ``env``, extended by the loopback addresses.

    Example:
        >>> without_proxy({"no_proxy": "intranet"})
        'intranet,127.0.0.1,localhost,::1'
    """
    hosts = [host for host in (env.get("no_proxy") or env.get("NO_PROXY") or "").split(",") if host]
    return ",".join(dict.fromkeys([*hosts, "127.0.0.1", "localhost", "::1"]))


def python(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module, without the working directory on ``sys.path``."""
    return [sys.executable, "-P", "-m", module, *arguments]


def script(path: Path) -> list[str]:
    """Return the command that runs a Python file, without its directory on ``sys.path``."""
    return [sys.executable, "-P", str(path)]


def program(name: str, *, hint: str = "install fedfleet with its dependencies") -> str:
    """Return the path of a program, searching this installation's scripts before ``PATH``.

    Raises:
        ProcessError: If it is not found.
    """
    path = shutil.which(name, path=os.pathsep.join([sysconfig.get_path("scripts"), os.environ.get("PATH", "")]))
    if path is None:
        raise ProcessError(f"program {name} was not found", hint=hint)
    return path


def _rotation() -> log_rotation.Rotation:
    return log_rotation.Rotation.from_environment(log_rotation.SIZE_ENV_VAR, MAX_LOG_BYTES)


@contextlib.contextmanager
def interrupt_on_signals() -> Iterator[None]:
    """Raise ``KeyboardInterrupt`` on SIGINT, SIGTERM and SIGHUP, so that cleanup code runs.

    SIGINT is included because shell scripts start background jobs with it ignored. SIGHUP stays ignored under
    ``nohup``.
    """
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    before = [signal.signal(number, signal.default_int_handler) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)
