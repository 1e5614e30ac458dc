"""The runs' work directories in a site's state directory. They may contain records.

::

    work/<digest of the run and the dataset>/
        record.json      whose it is; written again for each task
        permit.json      that task's admission, which the link repeats (edge.owner.permits)
        content/         see fl.tasks.runtime.work_directory
        content.*.tar    with task pods, in place of content/ (edge.runner.executors.pods.work_directory_files)

The runner creates them. The link deletes one when its run can no longer be resumed or its access is withdrawn, or after
``RETAINED_S``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import time
from pathlib import Path

from edge.home import Home
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing
from fl.system.files.trees import remove_tree

FORMAT = 1
RETAINED_S = 8 * 86_400.0
"""The longest time that a run waits for a site."""
MAX_RETAINED = 8

_RECORD = "record.json"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """The work directory of one run on one dataset. Without a valid record, it has no names."""

    path: Path
    run: str = ""
    """The run's name, which survives a resume."""
    run_id: int = 0
    dataset: str = ""
    used_s: float = 0.0

    @property
    def content(self) -> Path:
        """The directory that ``fl.tasks.runtime.work_directory`` describes."""
        return self.path / "content"

    def delete(self) -> None:
        """Delete its files. What remains after an error is still listed, and is deleted later."""
        with contextlib.suppress(OSError):
            for child in self.path.glob("content*"):
                if child.is_dir():
                    remove_tree(child)
                else:
                    child.unlink()
            remove_tree(self.path)


def note_use(home: Home, run: str, run_id: int, dataset: str) -> Entry:
    """Create or update the record of a run's directory; raises ``StorageError``."""
    name = hashlib.sha256(json.dumps([run, dataset]).encode()).hexdigest()[:32]
    path = _directory(home).absolute() / name
    with writing(path):
        _directory(home).mkdir(mode=0o700, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
    facts = {"format": FORMAT, "run": run, "run_id": run_id, "dataset": dataset}
    write_atomic(path / _RECORD, json.dumps(facts), mode=0o600, sync=False)
    return Entry(path=path, run=run, run_id=run_id, dataset=dataset, used_s=time.time())


def entries(home: Home) -> list[Entry]:
    """Return the work directories, the most recently used first."""
    found = []
    for path in _directory(home).glob("*"):
        with contextlib.suppress(OSError):  # the other process has just deleted it
            found.append(_read(path))
    return sorted(found, key=lambda entry: -entry.used_s)


def erase_run(home: Home, run: str) -> None:
    """Delete a run's work directories, given its name."""
    for entry in entries(home):
        if entry.run == run:
            entry.delete()


def sweep(home: Home) -> None:
    """Delete the directories beyond the limits of age and number."""
    for position, entry in enumerate(entries(home)):
        if position >= MAX_RETAINED or entry.used_s < time.time() - RETAINED_S:
            entry.delete()


def _read(path: Path) -> Entry:
    entry = Entry(path=path, used_s=path.stat().st_mtime)
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        facts = json.loads((path / _RECORD).read_bytes())
        names = {"run": str(facts["run"]), "dataset": str(facts["dataset"])}
        return Entry(path=path, used_s=entry.used_s, run_id=int(facts["run_id"]), **names)
    return entry


def _directory(home: Home) -> Path:
    return home.path / "work"
