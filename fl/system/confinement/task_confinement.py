"""Confines a site's custom code, with the layers of ``centre_confinement`` and the rights that real programs need.

::

    caller ──becomes──► supervisor    relays the output, and answers the calls that the kernel cannot judge
                          └──forks──► confined process    returns from ``enter``; its descendants are confined too

* Landlock limits files, tracing and, in newer kernels, signals and Unix sockets.
* seccomp allows a list of calls, and refers to the supervisor those that this kernel's Landlock does not cover.
* Where an ordinary user may create namespaces, the code gets its own loopback and ``/dev/shm``. Elsewhere it can create
  no socket for IP, and the supervisor redirects its shared memory.

``docs/design/confinement.md`` has the reasons.
"""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import errno
import fcntl
import functools
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from fl.system.confinement import centre_confinement, kernel, older_landlock, supervisor, task_calls, task_paths
from fl.system.confinement.referred_calls import ReferredCalls
from fl.system.machine.portable import SHARED_MEMORY
from fl.system.standalone import fedfleet_refusals

_READ = kernel.READ | kernel.EXECUTE
_WRITE = kernel.WRITE | kernel.EXECUTE | kernel.MAKE_SOCK | kernel.MAKE_FIFO | kernel.RESOLVE_UNIX
_DEVICE = kernel.READ | kernel.WRITE_FILE | kernel.TRUNCATE | kernel.IOCTL_DEV
_NOTIFY_API = 6
"""The level of libseccomp's API that can refer a call."""

# From linux/sched.h, linux/mount.h, linux/sockios.h and linux/if.h.
_NEW_MOUNTS, _NEW_USERS, _NEW_NETWORK = 0x20000, 0x10000000, 0x40000000
_BIND = 0x1000
_SET_INTERFACE_FLAGS, _IS_UP = 0x8914, 1
_PROBE_WITHIN_S = 60


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """What confined code may use, besides the devices."""

    readable: tuple[str, ...]
    writable: tuple[str, ...]
    home: str
    """Its own directory for the libraries' caches."""
    shared_memory: str
    """The empty directory that it gets as ``/dev/shm``."""
    has_network: bool = False
    has_ranks: bool = False
    has_namespaces: bool = False
    """The result of ``has_namespaces``, which the caller may have to find out before it forks."""

    @property
    def mounts_shared_memory(self) -> bool:
        """Whether its directory is mounted over ``/dev/shm``, which would hide a dataset that is staged there."""
        paths = (*self.readable, *self.writable, self.home)
        return self.has_namespaces and not any(Path(path).is_relative_to(SHARED_MEMORY) for path in paths)


def obstacle() -> str:
    """Return why this machine cannot confine custom code, or ``""`` if it can."""
    if reason := centre_confinement.kernel_obstacle():
        return reason
    if ctypes.CDLL(kernel.LIBSECCOMP).seccomp_api_get() < _NOTIFY_API:
        return "confinement needs libseccomp 2.5 or newer, and seccomp's notifications"
    return ""


@functools.cache
def has_namespaces() -> bool:
    """Return whether this account can create the namespaces. A failed attempt cannot be undone, so a child tries."""
    program = f"import sys; sys.path.append(sys.argv[1]); import {__name__} as it; it._unshare(it.SHARED_MEMORY, False)"
    argv = [sys.executable, "-P", "-c", program, str(Path(__file__).parents[3])]
    try:
        return subprocess.run(argv, capture_output=True, timeout=_PROBE_WITHIN_S, check=False).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


def enter(access: Access | None, *, kept: Collection[int] = ()) -> None:
    """Fork, and return only in the child, which is confined. This process must have one thread.

    Args:
        access: ``None`` confines nothing, and only limits the output.
        kept: The descriptors that the child keeps. All others lead to ``/dev/null`` afterwards.

    Raises:
        OSError: If the kernel refuses. No custom code may run then.
    """
    if access:
        if len(os.listdir("/proc/self/task")) != 1:
            raise OSError(errno.EBUSY, "another thread would stay unconfined")
        if access.has_namespaces:
            _unshare(access.shared_memory if access.mounts_shared_memory else "", access.has_network)
        kernel.forbid_new_privileges()
        kernel.drop_capabilities()
    _blank_descriptors(kept)
    output, printed = os.pipe()
    parent_end, child_end = socket.socketpair()
    parent = os.getpid()
    if child := os.fork():
        for descriptor in (printed, child_end.detach(), *kept):
            os.close(descriptor)
        handlers: dict[int, Callable[[], object]] = {}
        if access and (listeners := socket.recv_fds(parent_end, 1, 1)[1]):
            handlers[listeners[0]] = _referred_calls(listeners[0], access).answer_next
        supervisor.supervise(child, output, handlers)
    kernel.die_with_parent()
    if os.getppid() != parent:
        os._exit(1)
    os.dup2(printed, 1)
    os.dup2(printed, 2)
    for descriptor in (output, printed, parent_end.detach()):
        os.close(descriptor)
    with child_end:
        if access:
            listener = _confine(access)
            socket.send_fds(child_end, [b"."], [listener])
            os.close(listener)


def _referred_calls(listener: int, access: Access) -> ReferredCalls:
    own = [*access.writable, access.home, SHARED_MEMORY if access.mounts_shared_memory else access.shared_memory]
    return ReferredCalls(listener, own, "" if access.mounts_shared_memory else access.shared_memory)


def _blank_descriptors(kept: Collection[int]) -> None:
    """They are not closed, because an object that still has one would later close another file with its number."""
    blank = os.open(os.devnull, os.O_RDWR)
    for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {1, 2, blank, *kept}:
        if os.path.lexists(f"/proc/self/fd/{descriptor}"):  # not that of the listing
            os.dup2(blank, descriptor, inheritable=descriptor == 0)
    os.close(blank)


def _unshare(shared_memory: str, has_network: bool) -> None:
    user = os.geteuid()
    group = os.getegid()
    kernel.check(kernel.libc.unshare(_NEW_USERS | _NEW_MOUNTS | (0 if has_network else _NEW_NETWORK)))
    for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
        Path("/proc/self", name).write_text(text, "ascii")
    if source := os.fsencode(shared_memory):
        kernel.check(kernel.libc.mount(source, SHARED_MEMORY.encode(), None, ctypes.c_ulong(_BIND), None))
    if not has_network:
        with socket.socket() as control:
            fcntl.ioctl(control, _SET_INTERFACE_FLAGS, struct.pack("16sH22x", b"lo", _IS_UP))


def _confine(access: Access) -> int:
    task_paths.move_home(os.environ, access.home)
    fedfleet_refusals.announce(has_network=access.has_network)
    writable = [*access.writable, access.home, *([SHARED_MEMORY] if access.mounts_shared_memory else [])]
    with _ruleset(access.readable, writable) as ruleset:
        kernel.enforce(ruleset)
    return task_calls.restrict(
        centre_confinement.landlock_abi(),
        has_internet=access.has_network or access.has_namespaces,
        has_loopback=access.has_ranks,
        has_nvidia=task_paths.has_nvidia(),
        refers_shared_memory=not access.mounts_shared_memory,
    )


@contextlib.contextmanager
def _ruleset(readable: Collection[str], writable: Collection[str], *, may_name_threads: bool = False) -> Iterator[int]:
    abi = centre_confinement.landlock_abi()
    files, _, scopes = older_landlock.handled_rights(abi)
    if abi >= older_landlock.UNIX_SOCKETS_ABI:
        files |= kernel.RESOLVE_UNIX
    rights = dict.fromkeys(readable, _READ) | dict.fromkeys(task_paths.devices(), _DEVICE)
    if may_name_threads:
        rights["/proc"] = _READ | kernel.WRITE_FILE | kernel.TRUNCATE
    ruleset = kernel.create_ruleset(rights | dict.fromkeys(writable, _WRITE), (files, 0, scopes))
    try:
        yield ruleset
    finally:
        os.close(ruleset)


@contextlib.contextmanager
def narrowing(readable: Collection[str], writable: Collection[str]) -> Iterator[Callable[[], None]]:
    """Yield a ``preexec_fn`` that limits a child's files, and keeps it from this process's memory.

    It adds only Landlock, so it suits a process that is already confined, or in a pod.
    """
    with _ruleset(readable, writable, may_name_threads=task_paths.has_nvidia()) as ruleset:
        yield functools.partial(kernel.enforce, ruleset)
