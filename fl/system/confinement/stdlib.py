"""Adapts the standard library in a confined process, and explains the errors that confinement causes.

Nothing here is a security boundary. The kernel cannot limit changes of metadata or ``flock`` to the process's own
files, so it performs none of them, and these replacements give ordinary programs what they need instead.
"""

from __future__ import annotations

import errno
import fcntl
import functools
import mimetypes
import multiprocessing.context
import os
import socket
import struct
import threading
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

_NETWORK = (
    "uploaded code has no network: ask an admin to put the dataset or model cache on the centre and to grant it in "
    'server.toml, as in [projects.NAME] paths = ["/srv/data/NAME"], and load it from that path'
)
_PROCESSES = "uploaded code cannot use other processes: use threads, num_workers=0 and no num_proc"
_FILES = (
    "uploaded code writes and links only within its own directories, and otherwise reads only the paths that "
    "[projects.NAME] of server.toml grants"
)
_RULES = {"socket": _NETWORK, "subprocess": _PROCESSES, "multiprocessing": _PROCESSES, "multiprocess": _PROCESSES}
"""By the package in which the error was raised."""
_NETWORK_ERRORS = {"gaierror", "OfflineModeIsEnabled", "LocalEntryNotFoundError"}  # the last two are Hugging Face's
_NO_LOOKUP = "confinement refused network access"


def install(own: Sequence[Path]) -> None:
    """Replace functions of the standard library; ``own`` are the directories that the process may write."""

    def ignore(path: Any, *_: Any, dir_fd: int | None = None, follow_symlinks: bool = True, **__: Any) -> None:
        os.stat(path, dir_fd=dir_fd, follow_symlinks=follow_symlinks)  # Path.touch relies on this error
        if not any(map(_locate(path, dir_fd).is_relative_to, own)):
            raise PermissionError(errno.EPERM, "confinement refused to change the file", path)

    def lookup(host: Any, *arguments: Any, original: Any = socket.getaddrinfo, **options: Any) -> Any:
        try:
            return original(host, *arguments, **options)
        except OSError:
            raise socket.gaierror(socket.EAI_FAIL, f"{_NO_LOOKUP} to {host}") from None

    vars(os).update(chmod=ignore, utime=ignore)
    vars(fcntl).update(flock=_flock)
    vars(socket).update(getaddrinfo=lookup)
    # ThreadPool needs this lock, which is otherwise a semaphore in /dev/shm.
    context: Any = multiprocessing.context.BaseContext
    context.Lock = staticmethod(threading.Lock)
    mimetypes.knownfiles = []  # they exist, but cannot be read


def replace_truncate() -> None:
    """Make ``os.truncate`` open the file for writing, on a kernel where seccomp refuses ``truncate``."""

    @functools.wraps(os.truncate)
    def truncate(path: Any, length: int) -> None:
        descriptor = os.dup(path) if isinstance(path, int) else os.open(path, os.O_WRONLY)
        try:
            os.ftruncate(descriptor, length)
        finally:
            os.close(descriptor)

    vars(os).update(truncate=truncate)


def delegate_symlinks(create: Callable[[str], str | None]) -> None:
    """Make ``os.symlink`` use a function that runs ``centre_confinement.create_link`` in the parent."""

    @functools.wraps(os.symlink)
    def symlink(src: Any, dst: Any, target_is_directory: bool = False, *, dir_fd: int | None = None) -> None:
        target = Path(os.fsdecode(src))
        if target.is_absolute() or ".." in target.parts:
            target = _locate(Path(os.fsdecode(dst)).parent / target.parent, dir_fd) / target.name
        if (link := create(os.path.normpath(target))) is None:
            raise PermissionError(errno.EPERM, "confinement refused a link to this target", os.fspath(src))
        try:
            os.link(link, dst, dst_dir_fd=dir_fd, follow_symlinks=False)
        except OSError as err:
            raise OSError(err.errno, err.strerror, os.fspath(src), None, os.fspath(dst)) from None
        finally:
            os.unlink(link)

    vars(os).update(symlink=symlink)


def explain(reason: str, err: BaseException | None) -> str:
    """Add the rule to the reason for a failure, if confinement caused the exception or one that led to it."""
    seen = set()
    while err is not None and id(err) not in seen:
        seen.add(id(err))
        rule = None
        # Some downloaders, such as those of torchvision and datasets, keep only the text or name of the original error.
        if type(err).__name__ in _NETWORK_ERRORS or any(text in reason for text in (_NO_LOOKUP, *_NETWORK_ERRORS)):
            rule = _NETWORK
        elif isinstance(err, OSError) and err.errno in (errno.EPERM, errno.EACCES, errno.EXDEV):
            modules = ["", *(frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(err.__traceback__))]
            other = _FILES if err.filename or err.errno != errno.EPERM else "uploaded code cannot make this system call"
            rule = _RULES.get(modules[-1].partition(".")[0], other)
        if rule:
            return f"{reason[:600]}; refused by confinement, because {rule}"
        err = err.__cause__ or err.__context__
    return reason


def _locate(path: Any, dir_fd: int | None) -> Path:
    name = f"/proc/self/fd/{path}" if isinstance(path, int) else os.fsdecode(path)
    return Path(os.path.realpath(os.path.join("" if dir_fd is None else f"/proc/self/fd/{dir_fd}", name)))


def _flock(file: Any, operation: int, /) -> None:
    """Use an open file description lock, which behaves alike, but is exclusive only with write access."""
    kinds = {fcntl.LOCK_SH: fcntl.F_RDLCK, fcntl.LOCK_EX: fcntl.F_WRLCK, fcntl.LOCK_UN: fcntl.F_UNLCK}
    kind, access = kinds.get(operation & ~fcntl.LOCK_NB, -1), fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE
    if (kind, access) in ((fcntl.F_WRLCK, os.O_RDONLY), (fcntl.F_RDLCK, os.O_WRONLY)):
        raise PermissionError(errno.EPERM, "open the file for both reading and writing to lock it")
    command = fcntl.F_OFD_SETLK if operation & fcntl.LOCK_NB else fcntl.F_OFD_SETLKW
    fcntl.fcntl(file, command, struct.pack("h30x", kind))  # a struct flock for the whole file
