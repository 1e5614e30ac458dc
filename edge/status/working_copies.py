"""The runner's record of the runs that have a working copy of a project, for ``fl site state``.

The record is in ``runner/``, so a starting runner deletes it together with the copies.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
from pathlib import Path

from edge.home import Home
from fl.errors import FLError
from fl.system.files import write_atomic


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class WorkingCopy:
    """The directory in which a run's project works. It may contain records."""

    run: str
    dataset: str
    used_s: float
    paths: tuple[Path, ...]
    """The project's directory, and then that of its caches. Empty for a copy in a task pod."""


def suffix_of(run: str) -> str:
    """Return the end of the name of a run's copy, which begins with the app's digest."""
    return "-" + hashlib.sha256(run.encode(errors="replace")).hexdigest()[:16]


def record(home: Home, run: str, dataset: str, *, is_in_pod: bool) -> None:
    """Note that a run uses its copy now. A full disk must not fail the task."""
    facts = {"run": run, "dataset": dataset, "is_in_pod": is_in_pod}
    with contextlib.suppress(FLError):
        write_atomic(_record_path(home, run), json.dumps(facts), mode=0o600, sync=False)


def forget(home: Home, run: str) -> None:
    """Delete a run's record, unless its copy could not be deleted."""
    if not _directories(home, run):
        with contextlib.suppress(OSError):
            _record_path(home, run).unlink()


def read_all(home: Home) -> list[WorkingCopy]:
    """Return the copies, the most recently used first."""
    copies: list[WorkingCopy] = []
    for file in home.path.glob("runner/copy-*.json"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # the runner is deleting it
            facts = json.loads(file.read_bytes())
            run = str(facts["run"])
            copy = WorkingCopy(run=run, dataset=str(facts["dataset"]), used_s=file.stat().st_mtime, paths=())
            if facts["is_in_pod"]:
                copies.append(copy)
            if paths := _directories(home, run):
                copies.append(dataclasses.replace(copy, paths=tuple(paths)))
    return sorted(copies, key=lambda copy: -copy.used_s)


def _record_path(home: Home, run: str) -> Path:
    return home.path / "runner" / f"copy{suffix_of(run)}.json"


def _directories(home: Home, run: str) -> list[Path]:
    return sorted(home.path.glob(f"runner/apps/*{suffix_of(run)}"))
