"""Checks that a dataset's path still leads to the data that its owner declared, and to nothing else.

A path is pinned: it must contain no symbolic link, and each link below it must stay below it. The links that the
kubelet creates inside a ConfigMap, Secret or projected volume are exempt. The check runs before a task starts, so it
does not stop someone who can write to the directory from adding a link during the task.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

from edge.home import Home
from fl.config.names import printable

DATA = "data"
"""The only directory in a state directory that may hold datasets."""

_KUBELET_DIRECTORY = re.compile(r"\.\.\d{4}(_\d\d){5}\.\d+")
_SETTLED_NS = 2 * 10**9
"""A directory that changed more recently is listed again, because timestamps are coarse."""

_listings: dict[str, tuple[tuple[int, int], list[str], list[str]]] = {}
"""By directory: its inode and change time, its subdirectories, and its symbolic links."""


def real_path(path: Path | str) -> Path:
    """Resolve all symbolic links, and omit the timestamped directory through which the kubelet updates a volume."""
    parts = Path(os.path.realpath(path)).parts
    return Path(*(part for part in parts if not _KUBELET_DIRECTORY.fullmatch(part)))


def overlap(first: Path, second: Path) -> bool:
    """Return whether two resolved paths are equal, or one contains the other."""
    return first.is_relative_to(second) or second.is_relative_to(first)


def path_problem(path: Path | None, home: Home, *, must_exist: bool = True) -> str:
    """Return why a dataset's path must not be used, or an empty string. The text is for the owner only."""
    if path is None:
        return "it has no path"
    if (real := real_path(path)) != path:
        return printable(f"{path} leads to {real} through a symbolic link")
    state = real_path(home.path)
    if overlap(path, state) and not path.is_relative_to(state / DATA):
        relation = "contains" if state.is_relative_to(path) else "is in"
        return f"{path} {relation} the site's state directory {state}, which holds its keys"
    if not os.path.exists(path):
        return f"no such file or directory: {path}" if must_exist else ""
    for link in _links(os.path.realpath(path)):
        if not (target := real_path(link)).is_relative_to(path):
            return printable(f"the symbolic link {link} leads out of the dataset, to {target}")
    return ""


def _links(root: str) -> Iterator[str]:
    """Yield the symbolic links below a directory. An unchanged directory costs one ``stat``, whatever its size."""
    pending, now_ns = [root], time.time_ns()
    while pending:
        directory = pending.pop()
        try:
            status = os.stat(directory)
            stamp = status.st_ino, status.st_ctime_ns
            listing = _listings.get(directory)
            if listing is None or listing[0] != stamp:
                listing = stamp, [], []
                with os.scandir(directory) as entries:
                    for entry in entries:
                        if entry.is_symlink():
                            listing[2].append(entry.path)
                        elif entry.is_dir():
                            listing[1].append(entry.path)
                if now_ns - status.st_ctime_ns > _SETTLED_NS:
                    _listings[directory] = listing
        except OSError:  # a file, or a directory that a task cannot list either
            continue
        pending += listing[1]
        yield from listing[2]
