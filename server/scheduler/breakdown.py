"""Keep a run's ``fl.report.breakdown`` file up to date while ``server.scheduler.ingest`` reads its journal."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path

from fl.errors import StorageError
from fl.journal import events
from fl.journal.state import Record, RunState
from fl.report.breakdown import MAX_SITES, Tracker
from fl.report.facts.history import History

log = logging.getLogger(__name__)


class BreakdownWriter:
    """Saves a run's breakdown. Only the dashboard needs it, so no error here stops the run.

    Args:
        journal: The journal's directory.
        state: As for ``Tracker``.
        history: As for ``Tracker``. Its old rounds are released even after an error.
    """

    def __init__(self, journal: Path, state: RunState, *, history: History | None = None) -> None:
        self._journal, self._history, self._tracker = journal, history, Tracker(state, history=history)
        self._is_due = self._has_failed = False

    def apply(self, record: Record) -> None:
        """Process the next record."""
        if not self._has_failed:
            with self._guard():
                self._tracker.apply(record)
            # The grid of a large run changes with each phase of a round, not with each of thousands of replies.
            is_reply = isinstance(record.event, events.UpdateLanded | events.EvaluationLanded)
            self._is_due |= not is_reply or self._tracker.num_sites <= MAX_SITES
        elif self._history and isinstance(record.event, events.RoundCommitted):
            self._history.release(record.event.round - 2, keep_unanswered=False)

    def save(self) -> None:
        """Write the breakdown if it has changed. If the disk is full, the next call tries again."""
        if self._is_due and not self._has_failed:
            with self._guard(), contextlib.suppress(StorageError):
                self._tracker.breakdown().save(self._journal)
                self._is_due = False

    @contextlib.contextmanager
    def _guard(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self._has_failed = True
            log.exception("the breakdown by site of run %s is no longer updated", self._journal.name)
