"""Two transient files next to a journal, from which the centre's views show what no event records.

``stage.json`` has the replies to the open stage of secure aggregation, which a resumed run has no use for. The empty
file ``waiting-for-space`` can be created on a disk that is too full for an event. Neither is synced or backed up.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
from collections.abc import Iterator
from pathlib import Path

from fl.errors import StorageError
from fl.system.files import write_atomic
from fl.system.files.file_errors import lacks_space

STAGE, SPACE = "stage.json", "waiting-for-space"

STAGE_NAMES = {
    "advertise": "key exchange",
    "share": "share exchange",
    "mask": "masked updates",
    "agree": "agreement on the survivors",
    "unmask": "unmasking",
}
"""The stages of secure aggregation in their order, as a status names them."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OpenStage:
    """The replies to a stage so far."""

    round: int
    attempt: int
    stage: str
    answered: int
    waiting: list[str]
    """The sites that have neither answered nor failed."""


def save_stage(directory: Path, stage: OpenStage | None) -> None:
    """Replace the open stage, or remove it. A full disk only leaves the status outdated."""
    with contextlib.suppress(StorageError, OSError):
        if stage is None:
            (directory / STAGE).unlink()
        else:
            write_atomic(directory / STAGE, json.dumps(dataclasses.asdict(stage)), sync=False)


def load_stage(directory: Path) -> OpenStage | None:
    """Return the stage that was saved last, which may have closed since."""
    try:
        return OpenStage(**json.loads((directory / STAGE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def mark_full(directory: Path, since_s: float | None = None) -> None:
    """Record that a run waits for disk space at the centre, from now or from a Unix time."""
    with contextlib.suppress(OSError):  # out of inodes, which the readers of this file check too
        (directory / SPACE).touch()
        if since_s is not None:
            os.utime(directory / SPACE, (since_s, since_s))


def unmark_full(directory: Path) -> None:
    """Record that a run no longer waits for disk space."""
    with contextlib.suppress(OSError):
        (directory / SPACE).unlink()


def full_since_s(directory: Path) -> float | None:
    """Return the Unix time from which a run waits for disk space; ``None`` if it does not."""
    try:
        return (directory / SPACE).stat().st_mtime
    except OSError:
        return None


@contextlib.contextmanager
def marking_full(directory: Path) -> Iterator[None]:
    """Mark a run whose ServerApp ends because a disk is full, so that the scheduler does not count a crash."""
    try:
        yield
    except (StorageError, OSError) as err:
        if lacks_space(err):
            mark_full(directory, full_since_s(directory))
        raise
