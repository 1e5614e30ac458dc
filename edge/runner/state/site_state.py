"""The runner's side of site state: where it is stored, what a task may use of it, and when it is deleted.

The directory ``site-state/<dataset>/<hashed run id>/`` holds all that a run file's tasks keep between requests: the
versions of ``fl.worker.state_versions``, the rounding errors of ``fl.worker.error_feedback``, and the last unmasked
private answer. Keys and ledgers are elsewhere, because they must never roll back.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import shutil
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from edge.home import Home
from edge.runner.task.task_state import TaskState
from fl.protocol.operations import privacy_terms
from fl.worker import error_feedback
from fl.worker.state_store import ANSWER, DirectoryStore, run_key
from fl.worker.state_versions import HISTORIES, INDEX, StateVersions

if TYPE_CHECKING:
    from fl.flower.records import RunFileJob

UNNAMED_DATASET = "_default"
"""The directory of a site that declares no datasets. No dataset can have this name."""

NAME = "run-name"
"""The file with the run's unique name at the centre, which its id does not contain."""

COMPACT_AFTER_S = 8 * 86_400.0
"""After this long without a request, a run keeps only its results, its private answer and its latest versions."""

EXPIRE_AFTER_S = 90 * 86_400.0
"""After this long without a request, a run keeps only its results."""

_INTERMEDIATE = "result-fedfleet."
"""The start of the results that only a later request of the run needs, such as a baseline's progress."""

SWEEP_INTERVAL_S = 3600.0


def for_task(
    home: Home, dataset: str, job: RunFileJob, message_id: str, configs: Mapping[str, bytes], name: str = ""
) -> TaskState:
    """Return the state of an admitted task of a run file."""
    from fl.flower import records  # not at the top, because the owner's commands do not need Flower
    from fl.flower.wire import messages

    store = DirectoryStore(home.site_state.resolve() / (dataset or UNNAMED_DATASET))
    request = messages.config_record(message_id, configs, "request")
    assert request is not None
    content = records.request_content(request)
    rounding, terms, ref = records.read_rounding(content), privacy_terms(job.request), None
    with contextlib.suppress(records.MalformedRecordError):  # the task reports it
        ref = records.read_state_ref(content)
    runs = {part.run for part in (ref, rounding) if part}
    if ref and name and store.read(name_key := f"{run_key(ref.run)}/{NAME}") is None:
        store.write(name_key, [name.encode(errors="replace")])
    if isinstance(terms, Mapping) and "run" in terms and job.request.phase != "secagg":
        runs.add(str(terms["run"]))
    for run in runs:
        with contextlib.suppress(OSError):  # postpones the expiry
            os.utime(store.path / run_key(run))
    return TaskState(store, frozenset(map(run_key, runs)), ref, rounding)


@dataclasses.dataclass(frozen=True, slots=True)
class StoredRun:
    """The state of one run on one dataset.

    Attributes:
        run: The run's id: the name in its run file, and its creation time.
        name: The run's name at the centre; if the site has not received it, the name in its run file.
        dataset: The dataset's name; empty at a site that declares none.
        path: The directory.
        used_s: The Unix time of the last request.
        size_bytes: The size of all its files.
    """

    run: str
    name: str
    dataset: str
    path: Path
    used_s: float
    size_bytes: int

    @property
    def versions(self) -> StateVersions:
        """The versions and results."""
        return StateVersions(DirectoryStore(self.path.parent), self.run)


def stored_runs(home: Path) -> list[StoredRun]:
    """Return the runs that have site state in a state directory, the most recently used first."""
    found = []
    for path in Home(home).site_state.glob("*/*"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # no index, or the runner is writing
            run = str(json.loads((path / INDEX).read_bytes())["run"])
            dataset = "" if path.parent.name == UNNAMED_DATASET else path.parent.name
            size_bytes = sum(file.stat().st_size for file in path.iterdir() if not file.name.startswith("."))
            name = (path / NAME).read_text("utf-8") if (path / NAME).exists() else run.partition(" ")[0]
            if run_key(run) == path.name:
                found.append(StoredRun(run, name, dataset, path, path.stat().st_mtime, size_bytes))
    return sorted(found, key=lambda stored: -stored.used_s)


class Sweeper:
    """Deletes the state of idle runs. Results stay until the owner deletes them."""

    def __init__(self, home: Home) -> None:
        self._home, self._sweep_at = home, 0.0

    def sweep_if_due(self) -> None:
        """Sweep once an hour."""
        if time.monotonic() >= self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_INTERVAL_S
            versions = {stored.path: stored.versions for stored in stored_runs(self._home.path)}
            for path in self._home.site_state.glob("*/*"):
                with contextlib.suppress(OSError):
                    _sweep_run(path, versions.get(path))


def _sweep_run(path: Path, versions: StateVersions | None) -> None:
    status = path.stat()
    idle_s = time.time() - status.st_mtime
    if idle_s <= COMPACT_AFTER_S:
        return
    names = {file.name for file in path.iterdir()}
    results = {name for name in names if name.startswith("result-")}
    retained = {name for name in results if not name.startswith(_INTERMEDIATE)}
    if idle_s <= EXPIRE_AFTER_S:
        retained |= results
        is_resumable = versions.resumable_files().__contains__ if versions else lambda name: name.startswith("state-")
        retained |= {name for name in names if name == ANSWER or is_resumable(name)}
        errors = [name for name in names if error_feedback.round_of(name) is not None]
        # The last one may not have been aggregated. After a restore, the highest rounds are not the last ones.
        retained.update(sorted(errors, key=lambda name: (path / name).stat().st_mtime_ns)[-2:])
    if not retained:
        shutil.rmtree(path)
        return
    for name in names - retained - {INDEX, HISTORIES, NAME}:
        (path / name).unlink()
    os.utime(path, (status.st_atime, status.st_mtime))
