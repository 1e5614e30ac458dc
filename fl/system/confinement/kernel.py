"""The calls of Landlock and seccomp, for the centre's confinement and for that of a site's custom code."""

from __future__ import annotations

import ctypes
import os
import signal
import struct
from collections.abc import Mapping
from typing import Any

from fl.system.confinement.older_landlock import Condition

LIBSECCOMP = "libseccomp.so.2"

# From linux/landlock.h.
EXECUTE, WRITE_FILE, READ_FILE, READ_DIR, REMOVE_DIR, REMOVE_FILE = (1 << bit for bit in range(6))
MAKE_DIR, MAKE_REG, MAKE_SOCK, MAKE_FIFO = (1 << bit for bit in (7, 8, 9, 10))
MAKE_SYM, REFER, TRUNCATE, IOCTL_DEV, RESOLVE_UNIX = (1 << bit for bit in (12, 13, 14, 15, 16))
READ = READ_FILE | READ_DIR
WRITE = READ | WRITE_FILE | TRUNCATE | MAKE_DIR | MAKE_REG | MAKE_SYM | REMOVE_DIR | REMOVE_FILE | REFER
_OF_FILES = EXECUTE | READ_FILE | WRITE_FILE | TRUNCATE | IOCTL_DEV | RESOLVE_UNIX
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_QUERY_VERSION = _RULE_PATH_BENEATH = 1

# From seccomp.h, linux/prctl.h and linux/capability.h.
ALLOW, ERRNO, NOTIFY = 0x7FFF0000, 0x00050000, 0x7FC00000
NOT_EQUAL, EQUAL, MASKED_EQUAL = 1, 4, 7
_SET_PDEATHSIG, _SET_NO_NEW_PRIVS, _CAPABILITY_VERSION_3 = 1, 38, 0x20080522

libc = ctypes.CDLL(None, use_errno=True)


def landlock_abi() -> int:
    """Return the kernel's Landlock ABI version; 0 if Landlock is missing, disabled or blocked."""
    try:
        return _syscall(_CREATE_RULESET, 0, 0, _QUERY_VERSION)
    except OSError:
        return 0


def create_ruleset(rights: Mapping[str, int], handled: tuple[int, int, int]) -> int:
    """Return the descriptor of a Landlock ruleset. A path that does not exist is ignored.

    Args:
        rights: What is allowed below each path.
        handled: The file rights, TCP rights and scopes that are refused elsewhere.
    """
    packed = struct.pack("=QQQ", *handled)  # an older kernel accepts unknown fields that are 0
    ruleset = _syscall(_CREATE_RULESET, packed, len(packed), 0)
    for path, allowed in rights.items():
        try:
            descriptor = os.open(path, os.O_PATH)
        except OSError:
            continue
        applicable = (allowed if os.path.isdir(descriptor) else allowed & _OF_FILES) & handled[0]
        _syscall(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, struct.pack("=Qi", applicable, descriptor), 0)
        os.close(descriptor)
    return ruleset


def enforce(ruleset: int) -> None:
    """Apply a ruleset to this thread and its future children."""
    forbid_new_privileges()
    _syscall(_RESTRICT_SELF, ruleset, 0)


def forbid_new_privileges() -> None:
    """Keep set-user-ID programs, and root's own programs, from regaining capabilities."""
    check(libc.prctl(*map(ctypes.c_ulong, (_SET_NO_NEW_PRIVS, 1, 0, 0, 0))))


def drop_capabilities() -> None:
    """Drop all of this thread's capabilities."""
    check(libc.capset(ctypes.create_string_buffer(struct.pack("=Ii", _CAPABILITY_VERSION_3, 0)), bytes(24)))


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent's thread ends."""
    check(libc.prctl(*map(ctypes.c_ulong, (_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0))))


class Filter:
    """A seccomp filter, whose ``default`` action applies to each call without a rule."""

    def __init__(self, seccomp: ctypes.CDLL, default: int) -> None:
        self._seccomp = seccomp
        seccomp.seccomp_init.restype = ctypes.c_void_p
        self._rules = ctypes.c_void_p(seccomp.seccomp_init(ctypes.c_uint32(default)))

    def add(self, name: str, action: int = ALLOW, *conditions: Condition) -> None:
        """Add a rule for a call, if this architecture has it."""
        number = self._seccomp.seccomp_syscall_resolve_name(name.encode())
        if number < 0:
            return
        packed = b"".join(struct.pack("=IIQQ", *condition) for condition in conditions)
        add_rule = self._seccomp.seccomp_rule_add_array
        if failure := add_rule(self._rules, ctypes.c_uint32(action), number, len(conditions), packed):
            raise OSError(-failure, f"cannot add a seccomp rule for {name}")

    def load(self) -> None:
        """Apply the filter to this thread and its future children."""
        if failure := self._seccomp.seccomp_load(self._rules):
            raise OSError(-failure, "cannot load the seccomp filter")

    def listener(self) -> int:
        """Return the descriptor that receives the calls with the action ``NOTIFY``, after ``load``."""
        return int(self._seccomp.seccomp_notify_fd(self._rules))


def check(result: int) -> int:
    """Return the result of a function of the C library, or raise its ``OSError``."""
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _syscall(*arguments: int | bytes) -> int:
    converted: list[Any] = [ctypes.c_long(value) if isinstance(value, int) else value for value in arguments]
    return check(libc.syscall(*converted))
