"""Finds the children of a process in ``/proc``, also on a kernel without ``CONFIG_PROC_CHILDREN``.

psutil would read every process of the machine for each request, which takes milliseconds instead of microseconds.
"""

from __future__ import annotations

import collections
import contextlib
import os
from collections.abc import Callable
from pathlib import Path

CHILDREN_FILE = "children"


def reader() -> Callable[[int], list[int]]:
    """Return a function from a process's id to its children's ids. It may be a snapshot, so use it for one walk."""
    own = os.getpid()
    if os.path.exists(f"/proc/{own}/task/{own}/{CHILDREN_FILE}"):
        return _listed_children
    children_by_parent = _scan()
    return lambda pid: children_by_parent.pop(pid, [])


def _listed_children(pid: int) -> list[int]:
    children: list[int] = []
    with contextlib.suppress(OSError):  # the process has exited
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                listing = Path(f"/proc/{pid}/task/{thread}/{CHILDREN_FILE}").read_text()
                children += map(int, listing.split())
    return children


def _scan() -> dict[int, list[int]]:
    children_by_parent = collections.defaultdict(list)
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):
            # The format is "pid (name) state parent ...", and the name may contain brackets.
            fields = Path(f"/proc/{name}/stat").read_bytes().rpartition(b") ")[2].split()
            children_by_parent[int(fields[1])].append(int(name))
    return children_by_parent
