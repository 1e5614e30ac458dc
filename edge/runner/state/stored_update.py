"""Stores a run's encrypted update between the attempts of a secure round; see ``fl.worker.stored_update``.

The file is one of the site's stored replies, so the link deletes it with them. A task gets it, and returns a new one,
as a part of its site state. The runner erases it before the task of the stage ``unmask`` starts.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from edge.home import Home
from edge.request import SiteRequest
from edge.runner.state.stored_reply import FREE_SPACE_FACTOR
from edge.runner.task.task_state import TaskState
from edge.spool import stored_replies
from fl.system.files import sync_directory
from fl.system.files.file_errors import writing
from fl.worker.update_slot import PREFIX, UPDATE, Offer

KIND = "masked"
"""Takes the place of the message type in the name of the stored reply."""


def erase(home: Home, run: str) -> None:
    """Durably delete a run's stored update; raises ``StorageError``."""
    for entry in _entries(home, run):
        with writing(entry.path), contextlib.suppress(FileNotFoundError):  # the link deletes entries too
            shutil.rmtree(entry.path)
            sync_directory(home.stored_replies)


def clear_slots(home: Home) -> None:
    """Delete the copy that a task was given, also if the runner has crashed during that task."""
    for slot in home.site_state.glob(f"*/{PREFIX}"):
        shutil.rmtree(slot, ignore_errors=True)


def _entries(home: Home, run: str) -> list[stored_replies.Entry]:
    return [entry for entry in stored_replies.entries(home) if (entry.run, entry.message_type) == (run, KIND)]


@dataclasses.dataclass(frozen=True, slots=True)
class UpdateKeeper:
    """The place for the update of one admitted request.

    Attributes:
        home: The state directory.
        request: The request of the stage ``mask``.
        key: A digest that is the same only for identical work, whatever the attempt.
    """

    home: Home
    request: SiteRequest
    key: str

    @contextlib.contextmanager
    def offered(
        self, state: TaskState, *, on_stored: Callable[[Path], None] = lambda path: None
    ) -> Iterator[TaskState]:
        """Enclose the task, and yield its state with the stored update, if there is one.

        ``on_stored`` gets the directory of the update that is stored afterwards, also if the task was cancelled.

        Raises:
            StorageError: If a write fails. The task's reply must then not be sent.
        """
        slot = state.store.path / UPDATE
        free_bytes = shutil.disk_usage(self.home.path).free
        Offer(max_bytes=free_bytes // FREE_SPACE_FACTOR).write(state.store)
        for entry in _entries(self.home, self.request.study.run):
            with contextlib.suppress(OSError):  # it is for other work
                os.link(entry.path / self.key, slot)
        try:
            yield dataclasses.replace(state, prefixes=state.prefixes | {PREFIX})
        finally:
            try:
                self._take_back(slot, on_stored)
            finally:
                clear_slots(self.home)

    def _take_back(self, slot: Path, on_stored: Callable[[Path], None]) -> None:
        """Make the task's file the run's only one. An earlier file may lack the cohort of this attempt."""
        directory = stored_replies.path_of(self.home, self.request.run_id, KIND)
        erase(self.home, self.request.study.run)
        if not slot.exists():
            return
        with contextlib.suppress(OSError):  # the next attempt then trains again
            directory.parent.mkdir(mode=0o700, exist_ok=True)
            directory.mkdir(mode=0o700)
            slot.replace(directory / self.key)
            on_stored(directory)
        stored_replies.sweep(self.home)
