"""The rights of each Landlock ABI, and the seccomp rules that replace those that it lacks.

Follows ``security/landlock``, ``fs/open.c`` and ``fs/fcntl.c`` of Linux 6.1 and 6.12. TCP, abstract sockets and the
ioctls of devices need no rule here, because the allowlist removes them on every kernel. Before adding a system call to
that list, check it against the table in ``docs/design/trust.md``.
"""

from __future__ import annotations

import fcntl
import os

Condition = tuple[int, int, int, int]
"""An argument's index, a comparison of libseccomp and its two operands."""

# The first ABI with each right.
TRUNCATE_ABI = 3
TCP_ABI = 4
IOCTL_ABI = 5
SCOPES_ABI = 6
UNIX_SOCKETS_ABI = 9

_MASKED_EQUAL = 7  # from seccomp.h
_INT_MASK = 0xFFFFFFFF  # the kernel ignores the upper half of an int's register
_FCNTL_COMMANDS = """
    F_DUPFD F_DUPFD_CLOEXEC F_GETFD F_SETFD F_GETFL F_GETPIPE_SZ F_SETPIPE_SZ
    F_GETLK F_SETLK F_SETLKW F_OFD_GETLK F_OFD_SETLK F_OFD_SETLKW
"""
"""Commands that choose neither a signal nor its recipient."""


def handled_rights(abi: int) -> tuple[int, int, int]:
    """Return the masks of the file rights, TCP rights and scopes to restrict, for an ABI of at least 2."""
    files = (1 << 14) - 1
    if abi >= TRUNCATE_ABI:
        files |= 1 << 14
    if abi >= IOCTL_ABI:
        files |= 1 << 15
    tcp = 0b11 if abi >= TCP_ABI else 0
    scopes = 0b11 if abi >= SCOPES_ABI else 0
    return files, tcp, scopes


def narrowed_calls(abi: int) -> dict[str, list[list[Condition]]]:
    """Return the calls of the allowlist that are allowed only if they meet all conditions of one of their rules."""
    rules: dict[str, list[list[Condition]]] = {}
    if abi < TRUNCATE_ABI:
        # ftruncate and creat need write access, which Landlock checks when the file is opened.
        rules["truncate"] = []
        rules["open"] = _open_rules(flags_index=1)
        rules["openat"] = _open_rules(flags_index=2)
    if abi < SCOPES_ABI:
        # The process cannot fork, so the filter never applies to another process ID.
        to_itself = [equals(0, os.getpid())]
        rules["kill"] = [to_itself]
        rules["tgkill"] = [to_itself]
        rules["fcntl"] = [[equals(1, getattr(fcntl, name))] for name in _FCNTL_COMMANDS.split()]
        # O_ASYNC on a terminal signals its foreground processes, even without F_SETOWN.
        rules["fcntl"].append([equals(1, fcntl.F_SETFL), equals(2, 0, mask=os.O_ASYNC)])
    return rules


def _open_rules(flags_index: int) -> list[list[Condition]]:
    """Allow ``O_TRUNC`` only with write access. Access mode 3 has none, and Landlock allows it for every file."""
    return [
        [equals(flags_index, 0, mask=os.O_TRUNC)],
        [equals(flags_index, os.O_WRONLY, mask=os.O_ACCMODE)],
        [equals(flags_index, os.O_RDWR, mask=os.O_ACCMODE)],
    ]


def equals(index: int, value: int, *, mask: int = _INT_MASK) -> Condition:
    """Return the condition that some bits of an argument have a value."""
    return index, _MASKED_EQUAL, mask, value
