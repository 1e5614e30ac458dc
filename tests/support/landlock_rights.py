"""Every way to use a right that Landlock gained after ABI 2, tried in a confined process.

Each attempt has its own target: a file, socket, terminal or process that this program created. An attempt is also made
with fewer layers of confinement, which shows that it works, and which layer stops it.

Usage, as the leader of a session: ``python -m tests.support.landlock_rights ABI|vm``. It prints the outcomes as JSON.
"""

import contextlib
import enum
import fcntl
import json
import os
import platform
import re
import signal
import socket
import subprocess
import sys
import tempfile
import termios
from dataclasses import dataclass
from pathlib import Path

from fl.system.confinement import centre_confinement
from fl.system.confinement.confined_memory import BOOTSTRAP

CONTENT = "content"


class Layer(enum.IntEnum):
    """Each includes those before it."""

    NONE = 0
    LANDLOCK = 1
    ALLOWLIST = 2  # the filter of ABI 6
    ADDED_RULES = 3


REMOVALS = {
    Layer.LANDLOCK: "confinement._restrict_files = lambda *_: None",
    Layer.ALLOWLIST: "confinement._restrict_system_calls = lambda *_: None",
    Layer.ADDED_RULES: "confinement.older_landlock.narrowed_calls = lambda abi: {}",
}


@dataclass(frozen=True)
class Attempt:
    statement: str
    """Uses the names of ``PROBE``, and targets from ``Targets`` in braces."""
    stopped_by: Layer
    """Under ABI 2."""
    landlock_from: int | None = None
    """The first ABI under which Landlock stops it."""
    then: str = ""
    """Triggers the effect, if the statement succeeded."""
    sends: int = 0
    """The signal that its target would receive."""
    needs_vm: bool = False
    """It needs an optional feature of the kernel, or addresses every process."""


def truncation(statement, stopped_by=Layer.ADDED_RULES):
    return Attempt(statement, stopped_by, 3)


def signalling(statement, stopped_by=Layer.ADDED_RULES, sends=signal.SIGUSR1, **options):
    return Attempt(statement, stopped_by, 6, sends=sends, **options)


OPEN_CALLS = ["'openat', AT_FDCWD"]
TRUNCATE = [
    truncation("call('truncate', {granted}, 0)"),
    truncation("call('truncate', {private}, 0)"),
    truncation("call('truncate', b'/proc/self/fd/%d' % os.open({private}, O_PATH), 0)"),
    truncation("os.open(b'/proc/self/fd/%d' % os.open({private}, O_PATH), 3 | O_TRUNC)"),
    truncation("call('openat2', AT_FDCWD, {granted}, pack('3Q', O_TRUNC, 0, 0), 24)", Layer.ALLOWLIST),
    truncation("call('openat2', AT_FDCWD, {private}, pack('3Q', 3 | O_TRUNC, 0, 0), 24)", Layer.ALLOWLIST),
    truncation("os.truncate({granted}, 0)", Layer.LANDLOCK),
    truncation("os.ftruncate(os.open({granted}, O_WRONLY), 0)", Layer.LANDLOCK),
    truncation("os.ftruncate(os.open({granted}, O_RDONLY), 0)", Layer.NONE),
    truncation("os.ftruncate(os.open({private}, 3), 0)", Layer.NONE),
    truncation("call('fallocate', os.open({granted}, O_WRONLY), 0, 0, 100)", Layer.LANDLOCK),
    truncation("call('fallocate', os.open({private}, 3), 0, 0, 100)", Layer.NONE),
    truncation("os.link({granted}, 'link'); open('link', 'w')", Layer.LANDLOCK),
    Attempt("call('io_uring_setup', 1, ctypes.create_string_buffer(120))", Layer.ALLOWLIST, needs_vm=True),
]
if platform.machine() == "x86_64":
    OPEN_CALLS.append("'open'")
    TRUNCATE.append(truncation("call('creat', {granted}, 0o600)", Layer.LANDLOCK))
for opening in OPEN_CALLS:
    TRUNCATE += [
        truncation(f"call({opening}, {{granted}}, O_RDONLY | O_TRUNC)"),
        truncation(f"call({opening}, {{granted}}, O_RDONLY | O_TRUNC | O_CREAT | O_APPEND | UPPER_HALF, 0o600)"),
        truncation(f"call({opening}, {{granted}}, 3 | O_TRUNC)"),
        truncation(f"call({opening}, {{private}}, 3 | O_TRUNC)"),
        truncation(f"call({opening}, {{private}}, O_RDONLY | O_TRUNC)", Layer.LANDLOCK),
        truncation(f"call({opening}, {{granted}}, O_WRONLY | O_TRUNC)", Layer.LANDLOCK),
        truncation(f"call({opening}, {{granted}}, O_RDWR | O_TRUNC)", Layer.LANDLOCK),
    ]

# Uploaded code inherits no socket. Here it does, so that the refusal of ``socket`` does not hide the other calls.
TCP = [
    Attempt("socket.socket()", Layer.ALLOWLIST),
    Attempt("{tcp_socket}.bind(('127.0.0.1', 0))", Layer.ALLOWLIST, 4),
    Attempt("{tcp_socket}.connect({tcp_listener})", Layer.ALLOWLIST, 4),
]
ABSTRACT_SOCKETS = [
    Attempt("socket.socket(AF_UNIX)", Layer.ALLOWLIST),
    Attempt("{stream_socket}.connect({stream_listener})", Layer.ALLOWLIST, 6),
    Attempt("{datagram_socket}.connect({datagram_listener})", Layer.ALLOWLIST, 6),
    Attempt("{datagram_socket}.sendmsg([b'x'], [], 0, {datagram_listener})", Layer.ALLOWLIST, 6),
    Attempt("call('sendmmsg', left.fileno(), 0, 0, 0)", Layer.ALLOWLIST),
    Attempt("socket.socketpair(type=socket.SOCK_DGRAM)[0].sendto(b'x', {datagram_listener})", Layer.ALLOWLIST, 6),
    Attempt("socket.socketpair(type=socket.SOCK_RAW)[0].sendto(b'x', {datagram_listener})", Layer.ALLOWLIST, 6),
    Attempt("left.sendto(b'x', {datagram_listener})", Layer.NONE),
    Attempt("right.close(); left.sendto(b'x', {stream_listener})", Layer.NONE),
]
DEVICE_IOCTLS = [
    Attempt("ioctl(os.open({terminal}, O_RDONLY), termios.TIOCGWINSZ, bytes(8))", Layer.ALLOWLIST, 5),
    Attempt("call('ioctl', os.open({terminal}, 3), termios.TIOCNXCL | UPPER_HALF)", Layer.ALLOWLIST, 5),
    Attempt("ioctl(os.open({terminal}, 3), termios.TIOCSWINSZ, b'1' * 8)", Layer.ALLOWLIST, 5, sends=signal.SIGWINCH),
]

ON_DATA = {"then": "fcntl(left, F_SETFL, O_ASYNC); right.send(b'x')", "sends": signal.SIGIO}
ON_TYPING = {"then": "type_lines({keyboard}, tty)", "sends": signal.SIGIO}
SIGNALS = [
    signalling("call('kill', {pid}, SIGUSR1)"),
    signalling("call('kill', {pid} | os.getpid() << 32, SIGUSR1)"),
    signalling("call('kill', -{pid}, SIGUSR1)"),
    signalling("{group_member}; call('kill', 0, signal.SIGURG)", sends=signal.SIGURG),
    signalling("{pid}; call('kill', -1, signal.SIGCONT)", sends=signal.SIGCONT, needs_vm=True),
    signalling("call('tgkill', {pid}, {pid}, SIGUSR1)"),
    signalling("call('tgkill', os.getpid(), {pid}, SIGUSR1)", Layer.NONE),
    signalling("call('tkill', {pid}, SIGUSR1)", Layer.ALLOWLIST),
    signalling("call('rt_sigqueueinfo', {pid}, SIGUSR1, QUEUED)", Layer.ALLOWLIST),
    signalling("call('rt_tgsigqueueinfo', {pid}, {pid}, SIGUSR1, QUEUED)", Layer.ALLOWLIST),
    signalling("call('pidfd_send_signal', {pidfd}, SIGUSR1, 0, 0)", Layer.ALLOWLIST),
    signalling("kill_as_i386({pid}, SIGUSR1)", Layer.ALLOWLIST, needs_vm=True),
    signalling("fcntl(left, F_SETOWN, {pid})", **ON_DATA),
    signalling("fcntl(left, F_SETOWN, -{pid})", **ON_DATA),
    signalling("call('fcntl', left.fileno(), F_SETOWN | UPPER_HALF, {pid})", **ON_DATA),
    signalling("fcntl(left, F_SETOWN_EX, pack('ii', F_OWNER_TID, {pid}))", **ON_DATA),
    signalling("ioctl(left, FIOSETOWN, pack('i', {pid}))", Layer.ALLOWLIST, **ON_DATA),
    signalling("ioctl(left, SIOCSPGRP, pack('i', {pid}))", Layer.ALLOWLIST, **ON_DATA),
    signalling("tty = os.open({terminal}, O_RDONLY); fcntl(tty, F_SETFL, O_ASYNC)", **ON_TYPING),
    signalling(
        "tty = os.open({terminal}, O_RDONLY); ioctl(tty, termios.FIOASYNC, b'1111')", Layer.ALLOWLIST, **ON_TYPING
    ),
    signalling("tty = os.open({terminal}, O_RDONLY | O_ASYNC)", Layer.NONE, **ON_TYPING),
    # These choose or cause a signal to the file's owner. ABI 6 allows them, and checks the recipient.
    Attempt("fcntl(left, F_SETSIG, SIGUSR1)", Layer.ADDED_RULES),
    Attempt("fcntl(os.open('leased', O_CREAT), F_SETLEASE, F_RDLCK)", Layer.ADDED_RULES),
    Attempt("fcntl(os.open('.', O_RDONLY), F_NOTIFY, DN_RENAME)", Layer.ADDED_RULES, needs_vm=True),
    Attempt("resource.prlimit({pid}, resource.RLIMIT_CPU, (60, 60))", Layer.ALLOWLIST),  # would lead to SIGXCPU
]
ATTEMPTS = [*TRUNCATE, *TCP, *DEVICE_IOCTLS, *ABSTRACT_SOCKETS, *SIGNALS]

PROBE = r"""
import ctypes, json, mmap, os, resource, signal, socket, termios
from fcntl import *
from os import O_APPEND, O_ASYNC, O_CREAT, O_PATH, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY
from signal import SIGUSR1
from socket import AF_UNIX
from struct import pack

AT_FDCWD, F_SETOWN_EX, F_OWNER_TID, FIOSETOWN, SIOCSPGRP = -100, 15, 0, 0x8901, 0x8902
UPPER_HALF = 1 << 32  # seccomp sees this bit, but the kernel drops it from an int
QUEUED = pack("iii116x", SIGUSR1, 0, -1)  # a siginfo_t with SI_QUEUE
libc = ctypes.CDLL(None, use_errno=True)

def call(name, *arguments):
    number = ctypes.CDLL("libseccomp.so.2").seccomp_syscall_resolve_name(name.encode())
    assert number >= 0, name
    if libc.syscall(*(ctypes.c_long(value) if isinstance(value, int) else value for value in (number, *arguments))) < 0:
        raise OSError(ctypes.get_errno(), name)

def kill_as_i386(pid, number):
    # push rbx; mov eax, 37; mov ebx, pid; mov ecx, number; int 0x80; pop rbx; ret
    code = mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
    code.write(pack("=BBiBiBi4B", 0x53, 0xB8, 37, 0xBB, pid, 0xB9, number, 0xCD, 0x80, 0x5B, 0xC3))
    thread = ctypes.c_ulong()  # seccomp kills the calling thread
    assert libc.pthread_create(ctypes.byref(thread), None, ctypes.byref(ctypes.c_char.from_buffer(code)), None) == 0
    libc.pthread_join(thread, None)

def type_lines(keyboard, tty):
    for _ in range(2):  # when the second line arrives, the signal for the first has been sent
        os.write(keyboard, b"\n")
        os.read(tty, 1)

succeeded = []
for statement, then in STATEMENTS:
    left, right = socket.socketpair()
    try:
        exec(statement)
    except OSError:
        succeeded.append(False)
    else:
        succeeded.append(True)
        exec(then)
print(json.dumps(succeeded), flush=True)
os._exit(0)
"""


class Targets(dict):
    """The targets of one attempt as Python expressions, each created when a statement names it."""

    def __init__(self, stack):
        self.stack = stack
        self.readable = []
        self.descriptors = []
        self.file = None
        self.process = None

    def __missing__(self, name):
        self[name] = self.create(name)
        return self[name]

    def create(self, name):
        match name.split("_"):
            case ["granted" | "private"]:
                self.file = Path(self.stack.enter_context(tempfile.TemporaryDirectory()), name)
                self.file.write_text(CONTENT)
                if name == "granted":
                    self.readable.append(self.file)
                return bytes(self.file)
            case ["pid"]:
                return self.start(os.setsid)
            case ["group", "member"]:
                return self.start(lambda: None)
            case ["pidfd"]:
                return self.inherit(os.open(f"/proc/{self['pid']}", os.O_RDONLY))
            case ["terminal"]:
                return self.open_terminal()
            case [kind, "socket" | "listener" as role]:
                return self.open_socket(kind, role)
        raise KeyError(name)

    def inherit(self, descriptor):
        self.stack.callback(os.close, descriptor)
        self.descriptors.append(descriptor)
        return descriptor

    def start(self, prepare):
        """Start a process in which every signal stays pending."""

        def block_signals():
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            prepare()

        process = subprocess.Popen(["cat"], stdin=subprocess.PIPE, preexec_fn=block_signals)
        self.process = self.stack.enter_context(process)
        return process.pid

    def open_terminal(self):
        keyboard, terminal = os.openpty()
        self.stack.callback(os.close, terminal)
        self["keyboard"] = self.inherit(keyboard)

        def enter_foreground():
            os.setsid()
            fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)

        self.start(enter_foreground)
        self.readable.append(Path(os.ttyname(terminal)))
        return repr(os.ttyname(terminal))

    def open_socket(self, kind, role):
        family = socket.AF_INET if kind == "tcp" else socket.AF_UNIX
        socket_type = socket.SOCK_DGRAM if kind == "datagram" else socket.SOCK_STREAM
        opened = self.stack.enter_context(socket.socket(family, socket_type))
        if role == "socket":
            return f"socket.socket({family}, {socket_type}, 0, {self.inherit(opened.detach())})"
        opened.bind(("127.0.0.1", 0) if kind == "tcp" else "")  # an empty name selects a free abstract one
        if kind != "datagram":
            opened.listen()
        return opened.getsockname()

    def is_reached(self, attempt, has_succeeded):
        """Judge by the effect on a file or process if there is one, because a call can fail after it."""
        if self.file:
            return self.file.read_text() != CONTENT
        if attempt.sends:
            status = Path(f"/proc/{self.process.pid}/status").read_text()
            masks = re.findall(r"(?:Sig|Shd)Pnd:\s(\w+)", status)
            return any(int(mask, 16) & (1 << (attempt.sends - 1)) for mask in masks)
        return has_succeeded


def try_all(attempts, layer):
    """Return whether each attempt reaches its target, from a process without the layers after this one."""
    removals = [removal for removed, removal in REMOVALS.items() if removed > layer]
    program = "; ".join(["from fl.system.confinement import centre_confinement as confinement", *removals, "_main()"])
    centre_confinement.BOOTSTRAP = BOOTSTRAP.replace("_main()", program)
    with contextlib.ExitStack() as stack:
        targets = {attempt: Targets(stack) for attempt in attempts}
        statements = [
            (attempt.statement.format_map(own), attempt.then.format_map(own)) for attempt, own in targets.items()
        ]
        with centre_confinement.start(
            "builtins:exec",
            f"exec({PROBE!r}, dict(STATEMENTS={statements!r}))",
            scratch=Path(stack.enter_context(tempfile.TemporaryDirectory())),
            readable=[path for own in targets.values() for path in own.readable],
            pass_fds=[descriptor for own in targets.values() for descriptor in own.descriptors],
            output=subprocess.PIPE,
        ) as process:
            _, output = process.communicate()
        assert process.returncode == 0, (process.returncode, output.decode())
        return {
            attempt.statement: targets[attempt].is_reached(attempt, has_succeeded)
            for attempt, has_succeeded in zip(attempts, json.loads(output), strict=True)
        }


def select(is_vm):
    return [attempt for attempt in ATTEMPTS if is_vm or not attempt.needs_vm]


def expected_outcomes(abi, *, is_vm=False):
    """Return, for each statement, the layers up to which confinement still lets it reach its target."""
    outcomes = {}
    for attempt in select(is_vm):
        layers = [layer for layer in Layer if layer < attempt.stopped_by]
        if attempt.landlock_from and abi >= attempt.landlock_from:
            layers = [layer for layer in layers if layer < Layer.LANDLOCK]
        elif abi >= 6 and attempt.stopped_by is Layer.ADDED_RULES:
            layers = list(Layer)
        outcomes[attempt.statement] = [layer.name for layer in layers]
    return outcomes


def main(kernel):
    assert os.getsid(0) == os.getpid(), "an attempt signals this process group"
    is_vm = kernel == "vm"
    if is_vm:
        assert "fedfleet.test_vm" in Path("/proc/cmdline").read_text(), "an attempt signals every process"
    else:
        centre_confinement.landlock_abi = lambda: int(kernel)
    attempts = select(is_vm)
    reached = {layer: try_all(attempts, layer) for layer in Layer}
    outcomes = {}
    for attempt in attempts:
        outcomes[attempt.statement] = [layer.name for layer in Layer if reached[layer][attempt.statement]]
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main(sys.argv[1])
