"""The system calls of a site's custom code: an allowlist, and a second filter that refuses or refers some of those.

A referred call goes to the supervisor (``referred_calls``), because Landlock does not cover it and seccomp cannot read
a path. The allowlist has what ordinary programs and GPU drivers use. It lacks tracing, namespaces, mounts, keyrings,
io_uring, System V IPC and each newer way to change a file's metadata.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import socket

from fl.system.confinement import kernel, older_landlock
from fl.system.confinement.kernel import ALLOW, ERRNO, NOT_EQUAL, NOTIFY, Filter
from fl.system.confinement.older_landlock import equals

BASIC_CALLS = """
    read readv pread64 preadv preadv2 write writev pwrite64 pwritev pwritev2 lseek close close_range dup dup2 dup3 fcntl
    open openat stat lstat fstat newfstatat statx statfs fstatfs access faccessat faccessat2 readlink readlinkat
    getdents64 getcwd chdir fchdir umask mkdir mkdirat rmdir unlink unlinkat rename renameat renameat2
    ftruncate fsync fdatasync fadvise64 sendfile pipe pipe2 eventfd2 creat truncate link linkat
    sendto recvfrom getsockname alarm getitimer setitimer
    poll ppoll select pselect6 epoll_create1 epoll_ctl epoll_wait epoll_pwait
    brk mmap mremap munmap mprotect madvise msync mbind get_mempolicy membarrier
    futex set_robust_list set_tid_address rseq sched_yield sched_getaffinity sched_getparam sched_getscheduler getcpu
    rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack restart_syscall kill tgkill exit exit_group
    clock_gettime clock_getres clock_nanosleep nanosleep gettimeofday time times getrusage getrlimit
    getpid getppid gettid getuid geteuid getgid getegid uname sysinfo getrandom arch_prctl
"""
"""What a single process needs. The centre's confinement allows only these."""

_FURTHER_CALLS = """
    fork vfork execve execveat wait4 waitid pidfd_open prctl setsid getsid setpgid getpgid getpgrp setrlimit capget
    getgroups getresuid getresgid setuid setgid setreuid setregid setresuid setresgid getpriority ioprio_get
    tkill rt_sigqueueinfo rt_tgsigqueueinfo rt_sigsuspend rt_sigtimedwait rt_sigpending pause signalfd signalfd4
    timer_create timer_settime timer_gettime timer_getoverrun timer_delete timerfd_create timerfd_settime
    timerfd_gettime eventfd epoll_create epoll_pwait2 futex_waitv get_robust_list
    sched_setaffinity sched_getattr sched_get_priority_max sched_get_priority_min sched_rr_get_interval
    memfd_create mincore mlock mlock2 munlock mlockall munlockall set_mempolicy pkey_alloc pkey_free pkey_mprotect
    ioctl flock fallocate copy_file_range splice tee readahead sync_file_range getdents symlink symlinkat mknod mknodat
    getxattr lgetxattr fgetxattr listxattr llistxattr flistxattr chmod fchmod fchmodat utimensat
    io_setup io_destroy io_submit io_cancel io_getevents
    socket socketpair bind listen accept accept4 connect shutdown getpeername getsockopt setsockopt
    sendmsg recvmsg sendmmsg recvmmsg landlock_create_ruleset landlock_add_rule landlock_restrict_self
"""
_SKIPPED_CALLS = {
    0: "chown fchown lchown fchownat",
    errno.EOPNOTSUPP: "setxattr lsetxattr fsetxattr removexattr lremovexattr fremovexattr",
}
"""Calls that have no effect, by the error number with which a copy or an archive's extraction continues."""
_OWN_PROCESS_CALLS = ("prlimit64", "sched_setscheduler", "sched_setparam", "sched_setattr", "move_pages")
_SIGNAL_CALLS = ("kill", "tkill", "tgkill", "rt_sigqueueinfo", "rt_tgsigqueueinfo")
_OPEN_CALLS = {"open": 1, "openat": 2}
"""The position of the flags."""

# From linux/sched.h, linux/sockios.h, linux/fs.h and asm-generic/fcntl.h.
_NEW_NAMESPACES = 0x7E020000
_FIOSETOWN, _SIOCSPGRP, _SET_FLAGS, _SET_ATTRIBUTES = 0x8901, 0x8902, 0x40086602, 0x401C5820
_SETOWN_EX = 15
_SOCKET_TYPE = 0xF
_ADDRESS_FAMILIES = 48


def restrict(abi: int, *, has_internet: bool, has_loopback: bool, has_nvidia: bool, refers_shared_memory: bool) -> int:
    """Load both filters, and return the descriptor that receives the referred calls.

    Args:
        abi: Landlock's.
        has_internet: Whether the process may create sockets for IP, in whatever namespace it is.
        has_loopback: Whether it may have ranks.
        has_nvidia: Whether the machine has a driver that renames its threads through ``/proc``.
        refers_shared_memory: Whether ``/dev/shm`` is still the machine's.
    """
    seccomp = ctypes.CDLL(kernel.LIBSECCOMP)
    rules = Filter(seccomp, ALLOW)
    _refuse_sockets(rules, has_internet=has_internet)
    if abi < older_landlock.UNIX_SOCKETS_ABI:
        rules.add("connect", NOTIFY)
        if not (has_nvidia and has_loopback):  # NCCL passes descriptors in datagrams, which can go to any address
            _refuse_unix_datagrams(rules)
    for name in ("chmod", "fchmod", "fchmodat", "utimensat"):
        rules.add(name, NOTIFY)
    rules.add("sched_setaffinity", NOTIFY, (0, NOT_EQUAL, 0, 0))
    for request in (_SET_FLAGS, _SET_ATTRIBUTES):
        rules.add("ioctl", ERRNO | errno.ENOTTY, equals(1, request))
    rules.add("fcntl", ERRNO | errno.EPERM, equals(1, fcntl.F_SETLEASE))
    if abi < older_landlock.SCOPES_ABI:
        _refer_signals(rules)
    if abi < older_landlock.TRUNCATE_ABI:
        rules.add("truncate", NOTIFY)
    _refer_opening(rules, has_nvidia=has_nvidia, refers_shared_memory=refers_shared_memory)
    rules.load()
    listener = rules.listener()
    _allowlist(seccomp, abi).load()
    return listener


def _allowlist(seccomp: ctypes.CDLL, abi: int) -> Filter:
    rules = Filter(seccomp, ERRNO | errno.ENOSYS)  # with which the C library uses an older call
    narrowed = older_landlock.narrowed_calls(abi)
    for name in (*BASIC_CALLS.split(), *_FURTHER_CALLS.split()):
        for conditions in narrowed.get(name, [[]]) if name in _OPEN_CALLS else [[]]:
            rules.add(name, ALLOW, *conditions)
    for error, names in _SKIPPED_CALLS.items():
        for name in names.split():
            rules.add(name, ERRNO | error)
    rules.add("clone", ALLOW, equals(0, 0, mask=_NEW_NAMESPACES))
    for name in _OWN_PROCESS_CALLS:
        rules.add(name, ALLOW, equals(0, 0))
    rules.add("setpriority", ALLOW, equals(0, os.PRIO_PROCESS), equals(1, 0))
    if abi >= older_landlock.SCOPES_ABI:
        rules.add("pidfd_send_signal")
    return rules


def _refuse_sockets(rules: Filter, *, has_internet: bool) -> None:
    """A network namespace does not contain every family, such as a virtual machine's sockets to its host."""
    allowed = {socket.AF_UNIX, *((socket.AF_INET, socket.AF_INET6, socket.AF_NETLINK) if has_internet else ())}
    for name in ("socket", "socketpair"):
        for family in set(range(_ADDRESS_FAMILIES)) - allowed:
            rules.add(name, ERRNO | errno.EACCES, equals(0, family))


def _refuse_unix_datagrams(rules: Filter) -> None:
    for name in ("socket", "socketpair"):
        for kind in (socket.SOCK_DGRAM, socket.SOCK_RAW):  # the second is an alias
            rules.add(name, ERRNO | errno.EACCES, equals(0, socket.AF_UNIX), equals(1, kind, mask=_SOCKET_TYPE))


def _refer_signals(rules: Filter) -> None:
    for name in _SIGNAL_CALLS:
        rules.add(name, NOTIFY)
    for command in (fcntl.F_SETOWN, _SETOWN_EX):  # which choose the recipient of a file's signals
        rules.add("fcntl", ERRNO | errno.EPERM, equals(1, command))
    for request in (_FIOSETOWN, _SIOCSPGRP):
        rules.add("ioctl", ERRNO | errno.EPERM, equals(1, request))


def _refer_opening(rules: Filter, *, has_nvidia: bool, refers_shared_memory: bool) -> None:
    """Refer only the flags of those two uses, so that reading a dataset or a library costs nothing."""
    for name, index in _OPEN_CALLS.items():
        if has_nvidia:
            rules.add(name, NOTIFY, equals(index, os.O_WRONLY, mask=os.O_ACCMODE))
        if has_nvidia or refers_shared_memory:
            rules.add(name, NOTIFY, equals(index, os.O_RDWR, mask=os.O_ACCMODE))
        if refers_shared_memory:
            rules.add(name, NOTIFY, equals(index, os.O_NOFOLLOW, mask=os.O_NOFOLLOW | os.O_ACCMODE))
    for name in ("link", "linkat", "unlink", "unlinkat") if refers_shared_memory else ():
        rules.add(name, NOTIFY)
