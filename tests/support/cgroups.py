"""Memory cgroups for processes that stand in for containers."""

import contextlib
import os
import secrets
from pathlib import Path

from tests.support.waiting import wait_until


def _parent():
    """The nearest cgroup, from this process's own upwards, in which it can create one with a memory limit."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in paths:
        directory = Path(f"/sys/fs/cgroup/memory{paths['memory']}")
        return directory if os.access(directory, os.W_OK) else None
    # In version 2, a cgroup with processes cannot give its children controllers, unless it is the root.
    own = Path(paths.get("", "/"))
    for path in (own, *own.parents):
        controllers = Path(f"/sys/fs/cgroup{path}/cgroup.subtree_control")
        if os.access(controllers, os.W_OK) and "memory" in controllers.read_text().split():
            return controllers.parent
    return None


def available():
    return _parent() is not None


class MemoryCgroup:
    def __init__(self, limit_bytes):
        self.path = _parent() / f"fedfleet-{secrets.token_hex(4)}"
        self.path.mkdir()
        self._is_v2 = (self.path / "memory.max").exists()
        (self.path / ("memory.max" if self._is_v2 else "memory.limit_in_bytes")).write_text(str(limit_bytes))
        with contextlib.suppress(OSError):  # no swap, as in a pod
            (self.path / ("memory.swap.max" if self._is_v2 else "memory.swappiness")).write_text("0")

    def command(self, argv):
        """Return a command that runs ``argv`` in this cgroup."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.path / "cgroup.procs"), *argv]

    def oom_kills(self):
        lines = (self.path / ("memory.events" if self._is_v2 else "memory.oom_control")).read_text().splitlines()
        return int(dict(map(str.split, lines))["oom_kill"])

    def close(self):
        """Wait for its processes to exit, and remove it."""
        wait_until(lambda: not (self.path / "cgroup.procs").read_text(), 60, "processes remain in the cgroup")
        self.path.rmdir()
