"""A site owner's limits on queries (``[data]`` in ``policy.toml``), which ``fl.worker.policy`` enforces.

The site's secure aggregation ledger records its answers and their cohorts across runs, because exact counts with and
without one site reveal that site's data.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import time
from pathlib import Path
from typing import TYPE_CHECKING

from fl.config import check_range, load
from fl.config.toml import read_toml
from fl.secagg.errors import PolicyError

if TYPE_CHECKING:
    from fl.arrays import I64
    from fl.queries.base import Query

CREDIT, FOLLOW_UP = "credit ", "follow-up "
"""Prefixes of ledger entries that do not count as queries: a second pass that is due, and one that was answered."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataPolicy:
    """The ``[data]`` table: limits on queries about the site's data."""

    min_rows: int = 1
    """Minimum number of rows. With fewer, the site refuses queries and reports only that it has too few."""

    min_people: int = 0
    """Minimum number of distinct people in these rows, as identified by the run file; 0 disables the check."""

    secagg_only: bool = False
    """Whether queries are only answered with secure aggregation. The site may still send unmasked updates."""

    questions_per_day: int | None = None
    """Maximum number of distinct queries per UTC day. Repeating a query on unchanged data counts once. No limit if
    unset."""

    def __post_init__(self) -> None:
        check_range("data.min_rows", self.min_rows, at_least=1)
        check_range("data.min_people", self.min_people, at_least=0)
        check_range("data.queries_per_day", self.questions_per_day, at_least=0)

    @classmethod
    def from_file(cls, path: Path) -> DataPolicy:
        """Load the policy from a TOML file. A missing file means no limits.

        Raises:
            ConfigError: On an unknown key, or a value out of its range.
        """
        return load(cls, read_toml(path).get("data", {}), table="data") if path.exists() else cls()

    def check_rows(self, rows: int) -> None:
        """Refuse to answer about too few rows.

        Raises:
            PolicyError: With the policy key, but not the actual number.
        """
        if rows < self.min_rows:
            raise PolicyError(f"the site has fewer rows than its policy requires (data.min_rows = {self.min_rows})")

    def check_people(self, people: int | None) -> None:
        """Refuse to answer about too few people; ``people`` is ``None`` if the run file does not identify them.

        Raises:
            PolicyError: With the policy key, but not the actual number.
        """
        if self.min_people and (people is None or people < self.min_people):
            cause = "the run file sets no task.group" if people is None else "the site has fewer people"
            raise PolicyError(f"data.min_people = {self.min_people} in the site's policy, but {cause}")

    def check_unmasked(self) -> None:
        """Refuse to answer unmasked, if the owner forbids it.

        Raises:
            PolicyError: Naming the key.
        """
        if self.secagg_only:
            raise PolicyError(
                "the site's policy sets data.secagg_only: queries are only answered with secure aggregation",
                hint="repeat the command with --secagg",
            )

    def count(self, question: Query, numbers_P: I64, ledger: Path, *, now_s: float | None = None) -> None:
        """Count an answer against the daily limit before it is sent. An answer that was already sent today is free.

        A counted query with a second pass leaves a credit in the ledger, which covers exactly one such pass.

        Raises:
            PolicyError: If the limit is reached.
        """
        if self.questions_per_day is None:
            return
        from fl.secagg.driver import lock_ledger  # slow import that other readers of the policy avoid
        from fl.secagg.storage import load_ledger, save_ledger

        answer = _digest(question, numbers_P.tobytes())
        day = time.strftime("%Y-%m-%d", time.gmtime(now_s))
        with lock_ledger(ledger):
            state = load_ledger(ledger)
            entries = state.answers.get(day, [])
            if answer in entries or FOLLOW_UP + answer in entries:
                return
            if question.follows and (credit := CREDIT + _digest(question.follows)) in entries:
                entries[entries.index(credit)] = FOLLOW_UP + answer
            elif sum(not entry.startswith((CREDIT, FOLLOW_UP)) for entry in entries) < self.questions_per_day:
                entries += [answer, CREDIT + _digest(question)] if question.has_follow_up else [answer]
            else:
                raise PolicyError(
                    f"the site's daily query limit is reached (data.queries_per_day = {self.questions_per_day})",
                    hint="try again tomorrow, or repeat one of today's queries",
                )
            state.answers = {day: entries}
            save_ledger(ledger, state)


def _digest(question: Query, answer: bytes = b"") -> str:
    return hashlib.sha256(json.dumps(question.to_options(), sort_keys=True).encode() + answer).hexdigest()
