"""Checks, inside a container or pod, that the data is mounted, and that all of it is read-only.

A specification does not show either. A read-only bind mount leaves the mounts below it writable unless engine, runtime
and kernel all support more. And a container that starts before a share is mounted keeps the empty directory under it.
A site on a plain host has no mounts of its own, and is not checked.
"""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from edge.home import Home
from edge.owner.datasets import mount_record
from edge.owner.datasets.hints import how_to_protect, how_to_reach
from edge.site_file import SiteFile
from fl.config.names import printable
from fl.errors import NotNowError, RefusedError
from fl.system.machine import mounts

MISSING = "the site's data is not mounted"
WRITABLE = "the site's data is not mounted read-only"
RETRY_S = 30.0

_ROOT = Path("/")
_KERNEL_DIRECTORIES = ("/proc", "/sys")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MountProblem:
    """Why data must not be used. Cause and fix are for the owner only."""

    cause: str
    fix: str
    is_missing: bool = False
    """Whether the data may still appear, though only in a new container."""

    def __str__(self) -> str:
        return f"{self.cause}; {self.fix}"


def refusal(*, is_missing: bool) -> RefusedError:
    """Return the answer to a request, which names no path."""
    if is_missing:
        return NotNowError(MISSING, until_s=time.time() + RETRY_S)
    return RefusedError(f"{WRITABLE}: fl site conformance shows its owner why")


def is_checked(site: SiteFile) -> bool:
    """Return whether tasks run in the site's own container or pod. A task pod checks its mounts itself."""
    return site.pods is None and any(map(os.environ.get, ("FEDFLEET_COMPOSE", "FEDFLEET_POD_NAME")))


def of_dataset(home: Home, site: SiteFile, path: Path | None) -> MountProblem | None:
    """Return the problem of a dataset in the site's own container or pod, if it has one."""
    if path is None or not is_checked(site):
        return None
    if os.path.exists(path) and not os.access(path, os.R_OK):  # mount points are often locked while nothing is mounted
        cause = f"user {os.getuid()} may not read {printable(str(path))}"
        return MountProblem(cause=cause, fix=how_to_reach("let one of its groups read it"), is_missing=True)
    return find_missing(path) or find_writable([path]) or _find_missing_part(home, path)


def of_custom_code(site: SiteFile, paths: Iterable[Path | None]) -> MountProblem | None:
    """Return a writable mount among all the container's data, because custom code is not held to one dataset."""
    if not is_checked(site):
        return None
    read_only = [point for point, is_writable in mounts.read().items() if not is_writable]
    volumes = [
        point for point in read_only if point != _ROOT and not any(map(point.is_relative_to, _KERNEL_DIRECTORIES))
    ]
    return find_writable([*filter(None, paths), *volumes])


def find_writable(paths: Iterable[Path]) -> MountProblem | None:
    """Return a problem if a mount that contains one of these paths, or is below one, is writable."""
    table = mounts.read()
    for path in (Path(os.path.realpath(path)) for path in paths if os.path.exists(path)):
        containing = next((point for point in (path, *path.parents) if point in table), None)
        if containing is None or table[containing]:
            return MountProblem(cause=f"{printable(str(path))} is writable", fix="put the data on a read-only mount")
        for point in _points_below(path, table):
            if table[point]:
                cause = printable(f"the mount {point} below {path} is writable")
                return MountProblem(cause=cause, fix=how_to_protect())
    return None


def find_missing(path: Path) -> MountProblem | None:
    """Return a problem if a path has no file, like the directory of a share that is not mounted yet."""
    if _has_file(path, if_unreadable=True):
        return None
    cause = f"{path} has no files" if os.path.exists(path) else f"no such file or directory: {path}"
    return MountProblem(cause=printable(cause), fix=how_to_reach("mount the data on the node"), is_missing=True)


def parts_of(path: Path, known: Collection[Path]) -> set[Path]:
    """Return the directories of a dataset that must have files: it and its mounts, once they have had some."""
    table = mounts.read()
    filled = {part for part in (path, *_points_below(path, table)) if _has_file(part, table)}
    return filled | set(_empty_parts(path, known, table))


def _find_missing_part(home: Home, path: Path) -> MountProblem | None:
    """Notice a late share among other files, without which a task would silently use only a part of the data."""
    for part in _empty_parts(path, mount_record.read(home).parts, mounts.read()):
        cause = printable(f"{part} had files, and has none now")
        fix = f"mount it on the host; if the files are gone for good, delete {mount_record.path_of(home)}"
        return MountProblem(cause=cause, fix=fix, is_missing=True)
    return None


def _empty_parts(path: Path, known: Collection[Path], table: Mapping[Path, bool]) -> list[Path]:
    inside = (part for part in sorted(known) if part.is_relative_to(path))
    return [part for part in inside if not _has_file(part, table)]


def _points_below(path: Path, table: Mapping[Path, bool]) -> list[Path]:
    return sorted(point for point in table if path in point.parents)


def _has_file(root: Path, excluded: Collection[Path] = (), *, if_unreadable: bool = False) -> bool:
    """Search for one file that is not hidden. ``if_unreadable`` is the answer for a directory that is locked."""
    pending = [root]
    while pending:
        try:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    if entry.name.startswith(".") or entry.name == "lost+found" or Path(entry.path) in excluded:
                        continue
                    if not entry.is_dir(follow_symlinks=False):
                        return True
                    pending.append(Path(entry.path))
        except NotADirectoryError:
            return os.path.exists(root)
        except PermissionError:
            if if_unreadable:
                return True
        except OSError:  # it does not exist, or is a share that has gone stale
            continue
    return False
