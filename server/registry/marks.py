"""Keeps the highest marks that each site has reported (``fl.link.marks``), so that it can detect a rollback.

Marks belong to the site's number, so they survive a revocation, a rejoin and a rename.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.link import marks
from server.store import Store
from server.store.tables import Site

Marks = Mapping[str, str]


class StoredMarks:
    """The marks of all sites: in memory for each report, and in the store once the registry is flushed. Thread-safe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lock = threading.Lock()  # never held during a query, because the gateway's event loop takes it
        self._highest: dict[int, Marks] = {}
        self._unsaved: dict[int, Marks] = {}

    def load(self, number: int) -> str:
        """Return a site's marks as JSON, including those that another gateway has stored. Queries the store."""
        with self._store.read() as session:
            stored = session.scalar(select(Site.ledger_marks).where(Site.number == number))
        return json.dumps(self.merge_stored(number, stored or "{}"))

    def merge_stored(self, number: int, stored: str) -> Marks:
        """Return a site's marks, given the JSON of its row in the store."""
        with self._lock:
            found = self._highest[number] = marks.highest(marks.parse(stored), self._highest.get(number, {}))
        return found

    def keep(self, number: int, reported: Marks) -> str:
        """Keep the reported marks that are higher, and return the site's marks as JSON."""
        with self._lock:
            before = self._highest.get(number, {})
            if (found := marks.highest(before, reported)) != before:
                self._highest[number] = self._unsaved[number] = found
        return json.dumps(found)

    def unsaved(self) -> dict[int, Marks]:
        """Return the marks that the store lacks, by site number."""
        with self._lock:
            return dict(self._unsaved)

    def save(self, session: Session, unsaved: Mapping[int, Marks]) -> None:
        """Write marks in a transaction; call ``confirm`` once it has been committed."""
        for row in session.scalars(select(Site).where(Site.number.in_(unsaved))) if unsaved else ():
            row.ledger_marks = json.dumps(marks.highest(marks.parse(row.ledger_marks), unsaved[row.number]))

    def confirm(self, saved: Mapping[int, Marks]) -> None:
        """Note that marks are in the store, unless higher ones have arrived since."""
        with self._lock:
            self._unsaved = {number: found for number, found in self._unsaved.items() if saved.get(number) != found}
