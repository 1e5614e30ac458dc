"""Calls a function in a process that the kernel confines, for code that the centre does not trust.

The process starts with an empty environment, and confines itself while it has one thread and before it imports the
function. Three layers are needed (see ``docs/design/trust.md``):

* Landlock limits it to reading Python, the system's libraries and the given paths, and to writing its scratch
  and working directories. It also prevents signals to other processes, and access to their memory and environment.
* A seccomp allowlist removes what Landlock does not cover: every socket but a pair within the process, new
  processes, System V IPC, symbolic links, and changes to a file's metadata or to the limits of another process.
  Before Linux 6.12, it also replaces the rights that Landlock lacks (``fl.system.confinement.older_landlock``).
* It drops all capabilities, because the centre may run as root.

The caller receives only bytes, from files or pipes that it opened itself. It never reads the scratch directory.
``fl.system.confinement.task_confinement`` applies the same layers, with wider rights, to a site's custom code.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import pickle
import pkgutil
import platform
import resource
import signal
import site
import subprocess
import sys
import sysconfig
import tempfile
import zoneinfo
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

from fl.errors import ProcessError
from fl.system.confinement import kernel, older_landlock
from fl.system.confinement.confined_memory import BOOTSTRAP, ContainerGuard
from fl.system.confinement.kernel import ALLOW, EQUAL, ERRNO, MASKED_EQUAL, NOT_EQUAL
from fl.system.confinement.kernel import landlock_abi as landlock_abi
from fl.system.confinement.task_calls import BASIC_CALLS

MIN_LANDLOCK_ABI = 2
"""Linux 5.19; the oldest ABI that is tested on a real kernel. ABI 1 cannot allow moving files between directories."""
MAX_RESULT_BYTES = 1024 * 1024
MAX_FILE_BYTES = 1024**3
"""Limit of each file that the process writes."""

_MAX_OPEN_FILES = 4096
"""Bounds the kernel's buffers for socket pairs, which resident memory does not include."""
_MACHINES = ("x86_64", "aarch64")
"""Architectures with the system call numbers and the argument order of ``clone`` that are used below."""
_PACKAGE = Path(__file__).resolve().parents[2]
_SYSTEM_PATHS = (
    *("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/share/zoneinfo", "/etc/ld.so.cache"),
    *("/dev/urandom", "/proc/cpuinfo", "/proc/meminfo", "/sys/devices/system/cpu"),
)
_INHERITED_VARIABLES = ("LD_LIBRARY_PATH", "OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")

# From linux/sched.h, linux/socket.h and asm-generic/ioctls.h.
_CLONE_THREAD = 0x10000
_AF_UNIX, _SOCK_STREAM, _SOCK_TYPE_MASK, _FIONBIO = 1, 1, 0xF, 0x5421

_SKIPPED_CALLS = {
    0: "chmod fchmod fchmodat",
    errno.ENOSYS: "clone3 flock copy_file_range",  # the flags of clone3 cannot be filtered
    errno.EOPNOTSUPP: "listxattr llistxattr flistxattr fallocate",
}
"""Calls that have no effect, by the error number with which libraries continue or use another call."""


def unavailable_reason(private: Path) -> str:
    """Return why this machine cannot confine a process, or ``""`` if it can.

    Args:
        private: A directory that confined code must not be able to read.
    """
    if reason := kernel_obstacle():
        return reason
    for path in _libraries():
        if private.resolve().is_relative_to(path.resolve()):
            return f"the state directory is inside {path}, which confined code must be able to read"
    return ""


def kernel_obstacle() -> str:
    """Return what this machine lacks for Landlock and seccomp, or ``""``."""
    if sys.platform != "linux" or platform.machine() not in _MACHINES:
        return f"confinement needs Linux on {' or '.join(_MACHINES)}"
    if (abi := landlock_abi()) < MIN_LANDLOCK_ABI:
        found = f"has ABI {abi}" if abi else "does not provide it"
        return f"confinement needs Landlock ABI {MIN_LANDLOCK_ABI} (Linux 5.19) or newer, and the kernel {found}"
    try:
        seccomp = ctypes.CDLL(kernel.LIBSECCOMP)
    except OSError:
        return f"confinement needs {kernel.LIBSECCOMP}, which is not installed"
    if seccomp.seccomp_api_get() < 2:
        return "confinement needs seccomp filters, and the kernel does not provide them"
    return ""


def call(
    function: str, argument: object, *, readable: Sequence[Path] = (), timeout_s: float, cpu_limit_s: int = 0
) -> bytes:
    """Call a function in a confined process, whose working directory is its scratch directory.

    Args:
        function: ``package.module:name`` of a function that takes the argument and returns bytes.
        argument: Is pickled; nothing that the process returns is ever unpickled.
        readable: Files and directories that the process may read. Those that do not exist are ignored.
        timeout_s: When to kill the process.
        cpu_limit_s: The CPU time of all its threads after which it gets ``SIGXCPU``; 0 for no limit.

    Returns:
        The result. It is untrusted, because any code in the process can write it.

    Raises:
        ProcessError: If the process cannot be confined, dies, fills the container, takes too long or returns too much.
    """
    with (
        tempfile.TemporaryDirectory(prefix="fedfleet-confined-", ignore_cleanup_errors=True) as scratch,
        tempfile.TemporaryFile() as result,
        start(
            function, argument, scratch=Path(scratch), readable=readable, result=result, cpu_limit_s=cpu_limit_s
        ) as process,
        ContainerGuard(process) as guard,
    ):
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ProcessError(f"the confined process did not finish within {timeout_s:g} s") from None
        content = os.pread(result.fileno(), MAX_RESULT_BYTES + 1, 0)
    if status:
        raise guard.error or exit_error(status)
    if len(content) > MAX_RESULT_BYTES:
        raise ProcessError(f"the confined process returned more than {MAX_RESULT_BYTES:,} bytes")
    return content


@contextlib.contextmanager
def start(
    function: str,
    argument: object,
    *,
    scratch: Path,
    directory: Path | None = None,
    readable: Sequence[Path] = (),
    result: IO[bytes] | int = subprocess.DEVNULL,
    output: int = subprocess.DEVNULL,
    pass_fds: Sequence[int] = (),
    variables: Mapping[str, str] | None = None,
    cpu_limit_s: int = 0,
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a function in a confined process, which is killed when the context or the calling thread ends.

    Args:
        function: See ``call``.
        argument: See ``call``.
        scratch: An existing directory that the process may write; its home and temporary directory.
        directory: Its working directory, which it may also write; by default ``scratch``.
        readable: See ``call``.
        result: The file for the function's result.
        output: The file descriptor for its standard output and error.
        pass_fds: Further file descriptors that it inherits.
        variables: Further environment variables.
        cpu_limit_s: See ``call``.
    """
    home = str(scratch.resolve())
    env = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
    env |= {"HOME": home, "TMPDIR": home, "USER": "confined", "PYTHONUSERBASE": site.getuserbase(), **(variables or {})}
    paths = [str(path) for path in (*_libraries(), *readable)]
    with tempfile.TemporaryFile() as request:
        pickle.dump((function, paths, os.getpid(), cpu_limit_s, landlock_abi()), request)
        pickle.dump(argument, request)
        request.seek(0)
        process = subprocess.Popen(
            [sys.executable, "-P", "-B", "-X", "utf8", "-c", BOOTSTRAP, str(_PACKAGE.parent)],
            stdin=request,
            stdout=result,
            stderr=output,
            pass_fds=pass_fds,
            cwd=directory or scratch,
            env=env,
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def exit_error(status: int) -> ProcessError:
    """Describe the return code of a confined process that ended without a result."""
    if status == os.EX_OSERR:
        return ProcessError("the process could not be confined", hint="the kernel must allow Landlock and seccomp")
    if status == -signal.SIGXCPU:
        return ProcessError(
            "the confined process reached its limit of CPU time",
            hint="compute less at the centre, or ask an admin to raise the project's cpu_limit_s in server.toml",
        )
    ending = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
    return ProcessError(f"the confined process {ending}")


def create_link(target: str, scratch: Path, directory: Path) -> str | None:
    """Create a symbolic link for a confined process to move into place, and return its path; ``None`` if refused.

    A target only descends, from the link or from one of the process's two directories. No chain of such links leads
    out of these directories, wherever the process moves them.
    """
    if len(target) >= 4096:  # PATH_MAX
        return None
    path = Path(target)
    if not path.parts or ".." in path.parts or (path.is_absolute() and not {scratch, directory} & set(path.parents)):
        return None
    link = scratch / f".link-{os.urandom(16).hex()}"
    link.symlink_to(path)
    return str(link)


def _libraries() -> list[Path]:
    """Return what Python needs. ``sys.path`` is too broad: a source checkout may contain a state directory."""
    python = [sysconfig.get_path("stdlib"), os.path.join(sys.base_prefix, "lib"), *site.getsitepackages()]
    user = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    layered = [path for path in sys.path if os.path.basename(path) == "site-packages"]  # added by a .pth file
    return [_PACKAGE, *map(Path, dict.fromkeys((*python, *user, *layered, *zoneinfo.TZPATH, *_SYSTEM_PATHS)))]


def _main() -> None:
    """Run in the child process."""
    from fl.system.confinement import stdlib

    result = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # so that a print statement does not corrupt the result
    function, readable, parent, cpu_limit_s, abi = pickle.load(sys.stdin.buffer)  # noqa: S301  # from the parent
    try:
        if cpu_limit_s:
            _lower_limit(resource.RLIMIT_CPU, cpu_limit_s, cpu_limit_s + 1)
        _confine(readable, abi)
    except OSError:
        os._exit(os.EX_OSERR)
    if os.getppid() != parent:  # it died before the parent death signal was set
        os._exit(1)
    del sys.argv[1:]  # uploaded code may parse the arguments as its own
    stdlib.install([Path.home(), Path.cwd()])
    if abi < older_landlock.TRUNCATE_ABI:
        stdlib.replace_truncate()
    result.write(pkgutil.resolve_name(function)(pickle.load(sys.stdin.buffer)))  # noqa: S301
    result.flush()
    os._exit(0)  # without waiting for threads that the function left behind


def _lower_limit(kind: int, soft: int, hard: int) -> None:
    if (current := resource.getrlimit(kind)[1]) != resource.RLIM_INFINITY:
        soft, hard = min(soft, current), min(hard, current)
    resource.setrlimit(kind, (soft, hard))


def _confine(readable: Sequence[str], abi: int) -> None:
    if abi < MIN_LANDLOCK_ABI:
        raise OSError(errno.EOPNOTSUPP, "Landlock is missing or too old")
    if len(os.listdir("/proc/self/task")) != 1:
        raise OSError(errno.EBUSY, "another thread would stay unconfined")
    seccomp = ctypes.CDLL(kernel.LIBSECCOMP)
    Path("/proc/self/oom_score_adj").write_text("1000")  # if memory runs out, the kernel kills this process first
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_FSIZE, (MAX_FILE_BYTES, MAX_FILE_BYTES))
    _lower_limit(resource.RLIMIT_NOFILE, _MAX_OPEN_FILES, _MAX_OPEN_FILES)
    kernel.forbid_new_privileges()
    # The right to make links only lets the process move those of ``create_link``, because seccomp refuses ``symlink``.
    writable = (os.devnull, os.environ["HOME"], ".")
    _restrict_files(dict.fromkeys(readable, kernel.READ) | dict.fromkeys(writable, kernel.WRITE), abi)
    kernel.drop_capabilities()
    kernel.die_with_parent()
    _restrict_system_calls(seccomp, abi)


def _restrict_files(rights: dict[str, int], abi: int) -> None:
    ruleset = kernel.create_ruleset(rights, older_landlock.handled_rights(abi))
    kernel.enforce(ruleset)
    os.close(ruleset)


def _restrict_system_calls(seccomp: ctypes.CDLL, abi: int) -> None:
    rules = kernel.Filter(seccomp, ERRNO | errno.EPERM)
    narrowed = older_landlock.narrowed_calls(abi)
    for name in BASIC_CALLS.split():
        for conditions in narrowed.get(name, [[]]):
            rules.add(name, ALLOW, *conditions)
    for error, names in _SKIPPED_CALLS.items():
        for name in names.split():
            rules.add(name, ERRNO | error)
    rules.add("clone", ALLOW, (0, MASKED_EQUAL, _CLONE_THREAD, _CLONE_THREAD))  # threads, but no process
    rules.add("prlimit64", ALLOW, (0, MASKED_EQUAL, 0xFFFFFFFF, 0))  # only its own limits
    # For asyncio. Only a stream, because a datagram socket can send to any address.
    rules.add("socketpair", ALLOW, (0, EQUAL, _AF_UNIX, 0), (1, MASKED_EQUAL, _SOCK_TYPE_MASK, _SOCK_STREAM))
    rules.add("ioctl", ALLOW, (1, EQUAL, _FIONBIO, 0))
    rules.add("ioctl", ERRNO | errno.ENOTTY, (1, NOT_EQUAL, _FIONBIO, 0))
    rules.load()
