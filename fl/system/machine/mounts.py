"""The mounts that this process can reach, from Linux's ``/proc/self/mountinfo``; see proc_pid_mountinfo(5)."""

from __future__ import annotations

import collections
import dataclasses
import os
import re
from pathlib import Path

MOUNTINFO = Path("/proc/self/mountinfo")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Entry:
    id: bytes
    parent_id: bytes
    point: Path
    is_writable: bool


def read() -> dict[Path, bool]:
    """Return whether each mount is writable, by its mount point. Mounts that others hide are left out.

    Raises:
        OSError: If the kernel's table cannot be read.
    """
    entries = [_parse(line) for line in MOUNTINFO.read_bytes().split(b"\n") if line]
    ids = {entry.id for entry in entries}
    children = collections.defaultdict(list)
    pending = []
    for entry in entries:
        if entry.parent_id in ids and entry.parent_id != entry.id:
            children[entry.parent_id].append(entry)
        else:
            pending.append(entry)
    mounts = {}
    while pending:
        entry = pending.pop()
        mounts[entry.point] = entry.is_writable  # a child at the same point replaces it later
        points = {child.point for child in children[entry.id]}
        pending += [child for child in children[entry.id] if points.isdisjoint(child.point.parents)]
    return mounts


def _parse(line: bytes) -> _Entry:
    fields = line.split(b" ")
    point = re.sub(rb"\\([0-7]{3})", lambda escape: bytes([int(escape[1], 8)]), fields[4])
    options = fields[5].split(b",")
    file_system_options = fields[fields.index(b"-") + 3].split(b",")
    return _Entry(
        id=fields[0],
        parent_id=fields[1],
        point=Path(os.fsdecode(point)),
        is_writable=b"ro" not in options and b"ro" not in file_system_options,
    )
