"""Submit a Flower app's bundle to SuperLink, and link the Flower run to the run's directory.

Flower accepts only run config keys that the app declares, so a submission cannot name its journal. Instead,
``run_folders/FLOWER_RUN_ID`` links to the run's ``files/``. The link is created as ``run_folders/pending/NAME`` before
the submission, so that a full disk prevents the submission, and is renamed once SuperLink has returned the ID.

A link that is still pending marks a submission whose response was lost. Its ServerApp cannot find the journal and would
ignore the run's sites, so ``stop_orphans`` stops it.
"""

from __future__ import annotations

import contextlib
import datetime
import hashlib
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from sqlalchemy import select

from fl.errors import ConfigError, FLError, InputError, UnreachableError
from fl.journal.app_run import BUNDLE, FILES
from fl.system.files.file_errors import reading, writing
from server.store import Store
from server.store.tables import Run

if TYPE_CHECKING:
    from fl.flower.wire.control import Control, FlowerRun

PENDING = "pending"
CLOCK_SLACK_S = 2.0
"""Allows for a file system with coarse timestamps."""


class AppSubmissions:
    """The submissions of Flower apps. Only the run controller's thread uses it.

    Args:
        store: The database of runs.
        runs: Directory of all runs.
        folders: Directory in which a ServerApp looks up its run by Flower run ID.
        superlink: Returns a client for SuperLink.
    """

    def __init__(self, store: Store, runs: Path, folders: Path, superlink: Callable[[], Control]) -> None:
        self._store, self._runs, self._folders, self._superlink = store, runs, folders, superlink

    def submit(self, run: Run) -> int:
        """Submit a run's bundle, and return the Flower run ID.

        Raises:
            UnreachableError: If SuperLink does not respond. It may have accepted the app.
            StorageError: If the link cannot be written.
            FLError: If the bundle is missing or changed, or SuperLink refuses it.
        """
        bundle, files, pending = self._bundle(run), self._runs / run.name / FILES, self._folders / PENDING / run.name
        self.stop_orphans()
        with writing(pending):
            files.mkdir(exist_ok=True)
            self._folders.mkdir(mode=0o700, parents=True, exist_ok=True)
            pending.parent.mkdir(exist_ok=True)
            # Relative to its final place, so the link dangles while it is pending.
            pending.symlink_to(os.path.relpath(files, self._folders.resolve()))
            flower_run = self._superlink().start_run(bundle, json.loads(run.config))
            pending.rename(self._folders / str(flower_run))
        return flower_run

    def is_linked(self, run: Run, flower_run: int) -> bool:
        """Return whether a Flower run is a submission of this run."""
        return _run_name(self._folders / str(flower_run)) == run.name

    def stop_orphans(self) -> None:
        """Stop the Flower runs of the submissions that were never linked, whatever state their runs are in now.

        Raises:
            UnreachableError: If SuperLink does not respond.
        """
        folder = self._folders / PENDING
        for pending in list(folder.iterdir()) if folder.is_dir() else []:
            for orphan in self._orphans(pending.name, pending.lstat().st_mtime):
                with contextlib.suppress(InputError):  # already finished
                    self._superlink().stop(orphan.run_id)
            pending.unlink()

    def _orphans(self, name: str, since_s: float) -> list[FlowerRun]:
        """Return the unfinished Flower runs since a time that have this run's app and run config, and no owner."""
        found = self._superlink().runs()
        with self._store.read() as session:
            run = session.scalar(select(Run).where(Run.name == name))
            ids = [str(flower_run.run_id) for flower_run in found]
            owned = set(session.scalars(select(Run.flower_run).where(Run.flower_run.in_(ids))))
        return [
            flower_run
            for flower_run in found
            if run is not None
            and not flower_run.is_finished
            and flower_run.app[:128] == run.title
            and json.dumps(dict(flower_run.config), sort_keys=True) == run.config
            and str(flower_run.run_id) not in owned
            and not (self._folders / str(flower_run.run_id)).is_symlink()
            and datetime.datetime.fromisoformat(flower_run.pending_at).timestamp() >= since_s - CLOCK_SLACK_S
        ]

    def _bundle(self, run: Run) -> bytes:
        with reading(f"its {BUNDLE}"):
            bundle = (self._runs / run.name / BUNDLE).read_bytes()
        if hashlib.sha256(bundle).hexdigest() != run.app_digest:
            raise ConfigError(f"its {BUNDLE} was changed after the run was submitted")
        return bundle


def find_flower_run(control: Control, run: Run) -> FlowerRun | None:
    """Return a run's latest Flower run; ``None`` if SuperLink has a new database.

    Raises:
        UnreachableError: If SuperLink does not respond, or fails to look the run up.
    """
    try:
        return control.run(int(run.flower_run or 0))
    except UnreachableError:
        raise
    except (InputError, KeyError):
        return None
    except FLError as err:  # a server error, as when its database is locked
        raise UnreachableError(err.message) from err


def submissions_of(folders: Path, name: str) -> list[tuple[float, int]]:
    """Return the Unix time and the Flower run ID of each submission of an app's run, oldest first."""
    links = [link for link in folders.iterdir() if link.name.isdecimal()] if folders.is_dir() else []
    return sorted((link.lstat().st_mtime, int(link.name)) for link in links if _run_name(link) == name)


def _run_name(link: Path) -> str | None:
    try:
        return Path(os.readlink(link)).parent.name
    except OSError:  # a run file, or an app that was submitted to SuperLink directly
        return None
