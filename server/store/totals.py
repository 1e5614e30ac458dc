"""The centre's lifetime totals, which ``/metrics`` exports as counters.

A total grows in the transaction that stores its cause, such as a journal line, so that each cause counts exactly once.
Totals refer to no run or site and are never decreased, because Prometheus takes any decrease for a restart from zero.
All labels come from fixed sets, so that each series can be exported as 0 before its first event.
"""

from __future__ import annotations

import bisect
from collections import defaultdict

from sqlalchemy import select, text
from sqlalchemy.orm import Session

from server.store.tables.totals import Total

BUCKETS_S = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0, 3000.0, 10_000.0)
BUCKET_LABELS = (*(f"{bound:g}" for bound in BUCKETS_S), "+Inf")
STEPS = ("wait", "fold", "round")
"""``wait``: from the start of a round until enough sites replied; ``fold``: aggregation of their updates;
``round``: from the start to the commit."""

OTHER = "other"
PHASES = ("initialise", "train", "evaluate", "secagg", "measure", "query", OTHER)
OUTCOMES = ("landed", "failed", "missing", "late", "waits")
ERROR_CODES = (
    *("task_failed", "task_crashed", "app_not_loaded", "app_invalid", "flower_error", "status"),
    *("no_examples", "no_parameters", "not_finite", "other_base", "wrong_shape", "malformed"),
    *("site_lost", "session_lost", "message_lost", "reply_lost", "timeout", "busy", "overdue", "disk_full"),
    *("refused", "ranges_refused", "budget_spent", "not_on_roster", "no_shares", "dropped_out", "no_room"),
    "site_revoked",
    *("MessageError", "StageError", "SignatureError", "DuplicateError", "KeySubstitutionError", "AttemptError"),
    *("ConsistencyError", "ModelMismatchError", "ShareError", "VectorError", "UnmaskError", "WrongShare"),
    OTHER,
)
"""The codes that have their own series. A site can send any text as a code."""

_ADD = text(
    "INSERT INTO totals (name, label, value) VALUES (:name, :label, :value) "
    "ON CONFLICT (name, label) DO UPDATE SET value = totals.value + excluded.value"
)


class Totals:
    """Amounts by name and label: either the stored totals, or increments to them."""

    def __init__(self) -> None:
        self._values: dict[tuple[str, str], float] = defaultdict(float)

    @classmethod
    def load(cls, session: Session) -> Totals:
        """Read the stored totals."""
        totals = cls()
        for name, label, value in session.execute(select(Total.name, Total.label, Total.value)):
            totals.add(name, label, amount=value)
        return totals

    def get(self, name: str, *labels: str) -> float:
        """Return an amount; 0 if nothing has been counted."""
        return self._values.get((name, " ".join(labels)), 0.0)

    def add(self, name: str, *labels: str, amount: float = 1) -> None:
        """Increase an amount. A negative duration, after the clock has stepped back, adds nothing."""
        label = " ".join(labels)
        if name == "reply_errors" and label not in ERROR_CODES:
            label = OTHER
        if amount > 0:
            self._values[name, label] += amount

    def add_replies(self, phase: str, outcome: str, count: int) -> None:
        """Count the outcomes of requests to sites."""
        self.add("replies", phase if phase in PHASES else OTHER, outcome, amount=count)

    def add_duration(self, step: str, duration_s: float) -> None:
        """Add a duration to the histogram of a round's step."""
        bucket = BUCKET_LABELS[bisect.bisect_left(BUCKETS_S, duration_s)]
        self.add("step_bucket", step, bucket)
        self.add("step_seconds", step, amount=duration_s)

    def add_to_store(self, session: Session) -> None:
        """Increase the stored totals by these amounts."""
        rows = [{"name": name, "label": label, "value": value} for (name, label), value in self._values.items()]
        if rows:
            session.connection().execute(_ADD, rows)


def count_run_failure(session: Session) -> None:
    """Count a run that fails in this transaction."""
    totals = Totals()
    totals.add("run_failures")
    totals.add_to_store(session)
