"""A run's journal without its models, for reports on another computer."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from fl.errors import JournalError
from fl.journal.event_log import EVENTS
from fl.system.files.file_errors import reading
from server.views.page import NotFoundError

if TYPE_CHECKING:
    from server.home import Home
    from server.store.tables import Run


@dataclasses.dataclass(frozen=True, slots=True)
class JournalCopy:
    """The content of a journal's ``config.json`` and ``events.jsonl``."""

    config: str
    events: str


def copy_of(home: Home, run: Run) -> JournalCopy:
    """Read a run's journal.

    Raises:
        NotFoundError: If the run has none, or is a Flower app's, whose code can write to that directory.
    """
    directory = home.runs / run.name
    if run.is_app or not (directory / EVENTS).is_file():
        raise NotFoundError(f"run {run.name} has no journal of a run file", hint=f"fl run show {run.name}")
    with reading(f"the journal of run {run.name}", JournalError):
        config = (directory / "config.json").read_bytes()
        events = (directory / EVENTS).read_bytes()
    complete = events[: events.rfind(b"\n") + 1]  # the run may be writing its last line
    return JournalCopy(config.decode(errors="replace"), complete.decode(errors="replace"))
