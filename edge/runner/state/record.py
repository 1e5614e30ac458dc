"""Records the runner's current task on disk, so that a restarted runner replies for it and does not run it again."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from pathlib import Path

from fl.flower.wire.task import Task
from fl.system.files import write_atomic


@dataclasses.dataclass(frozen=True, slots=True)
class ClaimedTask:
    """A claimed task."""

    task: Task
    is_logged: bool = False
    """Whether the reply in the output file is in the egress log."""


class ClaimFile:
    """The file ``task.json``."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def write(self, claimed: ClaimedTask) -> None:
        """Record the current task.

        Raises:
            StorageError: If the write fails.
        """
        fields = {"task": claimed.task.as_json(), "is_logged": claimed.is_logged}
        write_atomic(self._path, json.dumps(fields), mode=0o600, sync=False)

    def read(self) -> ClaimedTask | None:
        """Return the recorded task, or ``None`` if the file is missing or unreadable."""
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            fields = json.loads(self._path.read_text(encoding="utf-8"))
            return ClaimedTask(Task.from_json(fields["task"]), fields["is_logged"])
        return None

    def clear(self) -> None:
        """Remove the record."""
        self._path.unlink(missing_ok=True)
