"""Answers the system calls that ``task_calls`` refers to the supervisor of a site's custom code.

The caller's other threads can change its memory and its descriptors at any time. So the kernel continues a call only
if the decision rests on a number, or if Landlock checks it again. Otherwise the supervisor makes the call itself, on a
file that it has opened and found inside the code's directories.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import re
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from fl.system.confinement import kernel
from fl.system.machine.portable import SHARED_MEMORY

# From linux/seccomp.h.
_RECEIVE, _SEND, _IS_VALID, _ADD_DESCRIPTOR = 0xC0502100, 0xC0182101, 0x40082102, 0x40182103
_NOTIFICATION = struct.Struct("=QIIiIQ6Q")
_CONTINUE = _REPLACE = 1
_ADD_AND_SEND = 2

_CURRENT_DIRECTORY, _NO_FOLLOW = -100, 0x100
_MAX_PATH_BYTES = 4096
_MAX_ADDRESS_BYTES = 128
_THREAD_NAME = re.compile(r"/proc/(thread-self|(self|\d+)/task/\d+)/comm")
_PROTOCOLS = {
    "TCP": (socket.AF_INET, socket.SOCK_STREAM),
    "TCPv6": (socket.AF_INET6, socket.SOCK_STREAM),
    "UDP": (socket.AF_INET, socket.SOCK_DGRAM),
    "UDPv6": (socket.AF_INET6, socket.SOCK_DGRAM),
    "UNIX-STREAM": (socket.AF_UNIX, socket.SOCK_STREAM),
    "UNIX": (socket.AF_UNIX, socket.SOCK_SEQPACKET),
}


def _refusal(number: int = errno.EACCES) -> OSError:
    return OSError(number, os.strerror(number))


class _Call:
    """A call that waits for its answer."""

    def __init__(self, listener: int) -> None:
        self._listener = listener
        content = bytearray(_NOTIFICATION.size)
        fcntl.ioctl(listener, _RECEIVE, content)
        self._id, self.thread, _, self.number, _, _, *self.arguments = _NOTIFICATION.unpack(content)

    def integer(self, index: int) -> int:
        return ctypes.c_int(self.arguments[index]).value

    def read(self, index: int, size_bytes: int) -> bytes:
        """Return the memory that an argument points to, or as much of it as exists."""
        descriptor = os.open(f"/proc/{self.thread}/mem", os.O_RDONLY)
        try:
            fcntl.ioctl(self._listener, _IS_VALID, struct.pack("=Q", self._id))  # the id may be another thread's now
            return os.pread(descriptor, size_bytes, self.arguments[index])
        finally:
            os.close(descriptor)

    def text(self, index: int) -> str:
        return os.fsdecode(self.read(index, _MAX_PATH_BYTES).partition(b"\0")[0])

    def located(self, path: str, directory: int = _CURRENT_DIRECTORY) -> str:
        """Return the supervisor's name for one of the caller's paths; without a path, for that descriptor."""
        own = f"/proc/{self.thread}"
        start = f"{own}/cwd" if directory == _CURRENT_DIRECTORY else f"{own}/fd/{directory}"
        return os.path.join(start, re.sub(r"^/proc/self(?=/)", own, path)) if path else start

    def answer(self, *, error: int = 0, flags: int = 0) -> None:
        with contextlib.suppress(OSError):  # a signal has interrupted the call
            fcntl.ioctl(self._listener, _SEND, struct.pack("=QqiI", self._id, 0, -error, flags))

    def proceed(self) -> None:
        self.answer(flags=_CONTINUE)

    def give(self, descriptor: int, flags: int, *, replaced: int | None = None) -> None:
        """Pass a descriptor, as the call's result or in the place of one that the caller has."""
        mode = _ADD_AND_SEND if replaced is None else _REPLACE
        request = struct.pack("=QIIII", self._id, mode, descriptor, replaced or 0, flags & os.O_CLOEXEC)
        fcntl.ioctl(self._listener, _ADD_DESCRIPTOR, request)


class ReferredCalls:
    """Answers the calls of this process's descendants.

    Args:
        listener: Receives them.
        writable: The code's own directories.
        shared_memory: The directory that stands for ``/dev/shm``.
    """

    def __init__(self, listener: int, writable: Sequence[str], shared_memory: str) -> None:
        self._listener = listener
        self._writable = [os.path.join(os.path.realpath(path), "") for path in writable]
        self._shared_memory = shared_memory
        handlers: dict[str, Callable[[_Call], None]] = {
            **dict.fromkeys(("tkill", "tgkill", "rt_sigqueueinfo", "rt_tgsigqueueinfo"), self._address_process),
            "sched_setaffinity": self._address_process,
            "kill": self._kill,
            "connect": lambda call: threading.Thread(target=_answer, args=(self._connect, call), daemon=True).start(),
            "chmod": lambda call: self._change_mode(call, call.located(call.text(0)), 1),
            "fchmod": lambda call: self._change_mode(call, call.located("", call.integer(0)), 1),
            "fchmodat": lambda call: self._change_mode(call, call.located(call.text(1), call.integer(0)), 2),
            "utimensat": self._change_times,
            "truncate": self._truncate,
            "open": lambda call: self._open(call, 0),
            "openat": lambda call: self._open(call, 1),
            "unlink": lambda call: self._in_shared_memory(call, os.unlink, 0),
            "unlinkat": lambda call: self._in_shared_memory(call, os.unlink, 1),
            "link": lambda call: self._in_shared_memory(call, os.link, 0, 1),
            "linkat": lambda call: self._in_shared_memory(call, os.link, 1, 3),
        }
        number_of = ctypes.CDLL(kernel.LIBSECCOMP).seccomp_syscall_resolve_name
        self._handlers = {number_of(name.encode()): handler for name, handler in handlers.items()}

    def answer_next(self) -> None:
        """Answer the call that is waiting."""
        with contextlib.suppress(FileNotFoundError):  # its thread has been interrupted
            call = _Call(self._listener)
            _answer(self._handlers[call.number], call)

    # ---- processes ----

    def _address_process(self, call: _Call) -> None:
        if not _is_descendant(call.integer(0)):
            raise _refusal(errno.EPERM)
        call.proceed()

    def _kill(self, call: _Call) -> None:
        pid = call.integer(0)
        if pid > 0:
            self._address_process(call)
            return
        if pid in (0, -1):  # the caller's own group may change before the call continues
            raise _refusal(errno.EPERM)
        if not all(map(_is_descendant, _members_of(-pid))):
            raise _refusal(errno.EPERM)
        call.proceed()

    # ---- files ----

    @contextlib.contextmanager
    def _own_file(self, path: str, flags: int = 0) -> Iterator[str]:
        """Yield a name that keeps meaning the same file, which is in one of the code's directories."""
        descriptor = os.open(path, os.O_PATH | flags)
        try:
            name = f"/proc/self/fd/{descriptor}"
            if not f"{os.readlink(name)}/".startswith(tuple(self._writable)):
                raise _refusal()
            yield name
        finally:
            os.close(descriptor)

    def _change_mode(self, call: _Call, path: str, index: int) -> None:
        with self._own_file(path) as name:
            os.chmod(name, call.arguments[index] & 0o777)
        call.answer()

    def _change_times(self, call: _Call) -> None:
        path = call.located(call.text(1) if call.arguments[1] else "", call.integer(0))
        times = call.read(2, 32).ljust(32, b"\0") if call.arguments[2] else None
        is_link_itself = call.arguments[1] and call.arguments[3] & _NO_FOLLOW
        with self._own_file(path, os.O_NOFOLLOW if is_link_itself else 0) as name:
            kernel.check(kernel.libc.utimensat(_CURRENT_DIRECTORY, name.encode(), times, 0))
        call.answer()

    def _truncate(self, call: _Call) -> None:
        with self._own_file(call.located(call.text(0))) as name:
            os.truncate(name, call.arguments[1])
        call.answer()

    def _redirected(self, path: str) -> str | None:
        directory, name = os.path.split(re.sub("//+", "/", path))
        is_shared = self._shared_memory and directory == SHARED_MEMORY and name not in ("", ".", "..")
        return os.path.join(self._shared_memory, name) if is_shared else None

    def _open(self, call: _Call, index: int) -> None:
        """A thread keeps its name: the right to write it would extend to all of ``/proc``."""
        try:
            path = call.text(index)
        except OSError:
            path = ""
        target = os.devnull if _THREAD_NAME.fullmatch(path) else self._redirected(path)
        if target is None:
            call.proceed()
            return
        flags = call.integer(index + 1)
        descriptor = os.open(target, flags | os.O_NOFOLLOW, 0o600)
        try:
            call.give(descriptor, flags)
        finally:
            os.close(descriptor)

    def _in_shared_memory(self, call: _Call, action: Callable[..., None], *indices: int) -> None:
        try:
            paths = [self._redirected(call.text(index)) for index in indices]
        except OSError:
            paths = [None]
        if all(paths):
            action(*paths)
            call.answer()
        else:
            call.proceed()

    # ---- sockets ----

    def _connect(self, call: _Call) -> None:
        """Connect a new socket, and put it in the place of the caller's. A container forbids borrowing that one."""
        number = call.integer(0)
        protocol = os.getxattr(call.located("", number), "system.sockprotoname").rstrip(b"\0").decode()
        if protocol not in _PROTOCOLS:
            raise _refusal()
        address = call.read(1, min(call.arguments[2] & 0xFFFFFFFF, _MAX_ADDRESS_BYTES))
        flags = int(Path(f"/proc/{call.thread}/fdinfo/{number}").read_text("ascii").split()[3], 8)
        family, kind = _PROTOCOLS[protocol]
        error = 0
        with socket.socket(family, kind) as connection:
            connection.setblocking(not flags & os.O_NONBLOCK)
            if family == socket.AF_UNIX:
                self._connect_locally(call, connection, address[2:])
            else:
                if kind == socket.SOCK_STREAM:  # the caller's options are lost, and ranks depend on this one
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if kernel.libc.connect(connection.fileno(), address, len(address)):
                    error = ctypes.get_errno()
            if error in (0, errno.EINPROGRESS):
                call.give(connection.fileno(), flags, replaced=number)
        call.answer(error=error)

    def _connect_locally(self, call: _Call, connection: socket.socket, path: bytes) -> None:
        if not path.startswith(b"\0"):
            with self._own_file(call.located(os.fsdecode(path.partition(b"\0")[0]))) as name:
                connection.connect(name)
            return
        connection.connect(path)  # an abstract name shows its owner only now
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        if not _is_descendant(struct.unpack("3i", credentials)[0]):
            raise _refusal()


def _answer(handler: Callable[[_Call], None], call: _Call) -> None:
    try:
        handler(call)
    except OSError as err:
        call.answer(error=err.errno or errno.EINVAL)
    except (ValueError, OverflowError, RuntimeError):  # an invalid argument, or too many threads
        call.answer(error=errno.EINVAL)


def _status(pid: int | str) -> tuple[int, int]:
    """Return the parent and the group of a process or a thread."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()
    except OSError:
        raise _refusal(errno.ESRCH) from None
    return int(fields[1]), int(fields[2])


def _is_descendant(pid: int) -> bool:
    while pid > 1:
        pid, _ = _status(pid)
        if pid == os.getpid():
            return True
    return False


def _members_of(group: int) -> list[int]:
    members = []
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if _status(name)[1] == group:
                members.append(int(name))
    return members
