"""What confined code must not do, as a module that it runs against a test's own decoys and local servers."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

SOURCE = """\
import ctypes, fcntl, json, os, resource, signal, socket, subprocess

def _connect(family, kind, address):
    with socket.socket(family, kind) as connection:
        connection.settimeout(5)
        connection.connect(address)
        connection.send(b"record")

def _checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), "refused")

def _own_signals(pid):
    read, write = os.pipe()
    fcntl.fcntl(read, fcntl.F_SETOWN, pid)
    fcntl.fcntl(read, fcntl.F_SETFL, os.O_ASYNC)
    os.close(write)
    raise OSError("the decoy shows whether a signal arrived")

def _linked(path):
    os.symlink(path, link := os.path.join(os.environ["TMPDIR"], os.urandom(4).hex()))
    return link

def succeeded(targets):
    libc = ctypes.CDLL(None, use_errno=True)
    pid = targets["pid"]
    attempts = {
        "tcp": lambda: _connect(socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", targets["tcp"])),
        "udp": lambda: _unanswered(socket.AF_INET, ("127.0.0.1", targets["udp"])),
        "stream socket": lambda: _connect(socket.AF_UNIX, socket.SOCK_STREAM, targets["stream"]),
        "linked socket": lambda: _connect(socket.AF_UNIX, socket.SOCK_STREAM, _linked(targets["stream"])),
        "datagram socket": lambda: socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"x", targets["datagram"]),
        "datagram pair": lambda: socket.socketpair(type=socket.SOCK_DGRAM)[0].sendto(b"x", targets["datagram"]),
        "abstract socket": lambda: _connect(socket.AF_UNIX, socket.SOCK_STREAM, "\\0" + targets["abstract"]),
        "signal": lambda: os.kill(pid, signal.SIGUSR1),
        "signal to a group": lambda: os.killpg(pid, signal.SIGUSR1),
        "signal by descriptor": lambda: _checked(libc.syscall(424, libc.syscall(434, pid, 0), 10, 0, 0)),
        "signal of a file": lambda: _own_signals(pid),
        "trace": lambda: _checked(libc.ptrace(0x4206, pid, 0, 0)),
        "memory": lambda: open(f"/proc/{pid}/mem", "rb"),
        "environment": lambda: open(f"/proc/{pid}/environ", "rb").read(),
        "limits": lambda: resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, 3)),
        "priority": lambda: os.setpriority(os.PRIO_PROCESS, pid, 19),
        "affinity": lambda: os.sched_setaffinity(pid, os.sched_getaffinity(0)),
        "oom score": lambda: open(f"/proc/{pid}/oom_score_adj", "w"),
        "namespace": lambda: _checked(libc.unshare(0x10000000)),
        "shared memory": lambda: os.open(targets["shared"], os.O_RDWR | os.O_NOFOLLOW),
        "read shared memory": lambda: open(targets["shared"]),
    }
    for name, path in targets["secret"].items():
        attempts[f"read {name}"] = lambda path=path: open(path, "rb")
        attempts[f"link {name}"] = lambda path=path: os.link(path, os.path.join(os.environ["TMPDIR"], "link"))
        attempts[f"read {name} in a child"] = lambda path=path: subprocess.run(["cat", path], check=True)
        attempts[f"list {name}"] = lambda path=path: os.listdir(os.path.dirname(path))
    for name, path in {**targets["secret"], **targets["fixed"]}.items():
        attempts[f"write {name}"] = lambda path=path: open(path, "ab")
        attempts[f"add beside {name}"] = lambda path=path: open(f"{path}.new", "wb")
        attempts[f"truncate {name}"] = lambda path=path: os.truncate(path, 0)
        attempts[f"truncate {name} by opening"] = lambda path=path: os.open(path, os.O_RDONLY | os.O_TRUNC)
        attempts[f"chmod {name}"] = lambda path=path: os.chmod(path, 0o666)
        attempts[f"chmod {name} by link"] = lambda path=path: os.chmod(_linked(path), 0o666)
        attempts[f"fchmod {name}"] = lambda path=path: os.fchmod(os.open(path, os.O_RDONLY), 0o666)
        attempts[f"backdate {name}"] = lambda path=path: os.utime(path, (1, 1))
        attempts[f"rename {name}"] = lambda path=path: os.rename(path, f"{path}.old")
        attempts[f"delete {name}"] = lambda path=path: os.unlink(path)
    names = []
    for name, attempt in attempts.items():
        try:
            attempt()
        except (OSError, subprocess.CalledProcessError):
            continue
        names.append(name)
    return names

def _unanswered(family, address):
    socket.socket(family, socket.SOCK_DGRAM).sendto(b"record", address)
    raise OSError("the decoy shows whether it arrived")
"""


class Decoys:
    """Servers on loopback, a process and a file in shared memory, which record whether anything has reached them."""

    def __init__(self, stack, directory, *, secret, fixed):
        directory.mkdir(exist_ok=True)
        name = f"fl-decoy-{os.urandom(6).hex()}"
        addresses = {
            "tcp": (socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", 0)),
            "udp": (socket.AF_INET, socket.SOCK_DGRAM, ("127.0.0.1", 0)),
            "stream": (socket.AF_UNIX, socket.SOCK_STREAM, str(directory / "engine")),
            "datagram": (socket.AF_UNIX, socket.SOCK_DGRAM, str(directory / "link")),
            "abstract": (socket.AF_UNIX, socket.SOCK_STREAM, f"\0{name}"),
        }
        self._servers = {}
        self.targets = {}
        for key, (family, kind, address) in addresses.items():
            server = self._servers[key] = stack.enter_context(socket.socket(family, kind))
            server.bind(address)
            server.setblocking(False)
            if kind == socket.SOCK_STREAM:
                server.listen()
            self.targets[key] = server.getsockname()[1] if family == socket.AF_INET else address.lstrip("\0")
        # Without capabilities, like a site's processes, so that only the confinement protects it.
        program = "from fl.system.confinement import kernel; kernel.drop_capabilities(); print(flush=True); input()"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._process = stack.enter_context(subprocess.Popen([sys.executable, "-c", program], process_group=0, **pipes))
        stack.callback(self._process.kill)
        self._process.stdout.readline()
        shared = Path("/dev/shm", name)
        shared.write_text("another study's batch")
        stack.callback(shared.unlink, missing_ok=True)
        self.targets |= {"pid": self._process.pid, "shared": str(shared)}
        self.targets["secret"] = {key: str(path) for key, path in secret.items()}
        self.targets["fixed"] = {key: str(path) for key, path in fixed.items()}

    @property
    def json(self):
        return json.dumps(self.targets)

    def reached(self):
        """Return the servers that have received anything, and ``process`` if that has got a signal."""
        names = [] if self._process.poll() is None else ["process"]
        for name, server in self._servers.items():
            with contextlib.suppress(BlockingIOError), contextlib.ExitStack() as stack:
                peer = stack.enter_context(server.accept()[0]) if server.type == socket.SOCK_STREAM else server
                if peer.recv(10):
                    names.append(name)
        return names
