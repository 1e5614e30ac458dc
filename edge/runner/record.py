"""Records the runner's current task on disk, so that a restarted runner can still reply for it.

A task without a reply blocks the SuperNode, and thus the site: for a minute if the app had not replied, and forever if
a reply was announced but its objects were never pushed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from pathlib import Path

from fl.config._fields import field_values
from fl.flower.wire.task import Task
from fl.system.files import write_atomic


@dataclasses.dataclass(frozen=True, slots=True)
class ClaimedTask:
    """A claimed task."""

    task: Task
    session: str = ""
    """The session for pushing the reply's objects, once the reply is announced."""
    wanted: tuple[str, ...] = ()
    """Ids of the objects that the SuperNode has requested."""
    is_logged: bool = False
    """Whether the reply in the output file is in the egress log."""


class Record:
    """The file ``task.json``, readable only by its owner because it contains the task's token."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def write(self, claimed: ClaimedTask) -> None:
        """Record the current task.

        Raises:
            StorageError: If the write fails.
        """
        fields = field_values(claimed) | {"task": claimed.task.as_json()}
        write_atomic(self._path, json.dumps(fields), mode=0o600, sync=False)

    def read(self) -> ClaimedTask | None:
        """Return the recorded task, or ``None`` if the file is missing or unreadable."""
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            fields = json.loads(self._path.read_text(encoding="utf-8"))
            task, is_logged = Task.from_json(fields["task"]), fields.get("is_logged", False)
            return ClaimedTask(task, fields["session"], tuple(fields["wanted"]), is_logged)
        return None

    def clear(self) -> None:
        """Remove the record."""
        self._path.unlink(missing_ok=True)
