"""A site owner's limits on the use of data (``[data]`` in ``policy.toml``).

The site's secure aggregation ledger records its answers and their cohorts across runs, because exact counts with and
without one site reveal that site's data.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fl.config.bounds import NonNegativeInt, PositiveInt, check_bounds
from fl.data.holdout import Holdout
from fl.errors import ConfigError, TaskError
from fl.secagg.errors import PolicyError
from fl.system.text import counted

if TYPE_CHECKING:
    from fl.arrays import I64
    from fl.queries.base import Query
    from fl.secagg.ledger import Ledger
    from fl.tasks.base import Site, Task

CREDIT, FOLLOW_UP = "credit ", "follow-up "
"""Prefixes of ledger entries that do not count as queries: a second pass that is due, and one that was answered."""

AFTER_CHECK = CREDIT + "after a data check"
"""The ledger entry with which a counted data check covers the next query, because every query starts with a check."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataPolicy:
    """The ``[data]`` table: minimum counts, usable columns, and limits on queries."""

    min_rows: PositiveInt = 10
    """Minimum number of rows. With fewer, the site refuses training, evaluation and queries, and reports only that it
    has too few."""

    min_people: NonNegativeInt = 0
    """Minimum number of distinct people in these rows; 0 disables the check. `id_column` identifies people."""

    secagg_only: bool = False
    """Whether queries are only answered with secure aggregation. The site may still send unmasked updates."""

    questions_per_day: NonNegativeInt | None = None
    """Maximum number of distinct queries per UTC day. Repeating a query on unchanged data counts once. No limit if
    unset."""

    min_cell: PositiveInt = 5
    """Counts below this are suppressed in statistics, data checks, class counts and evaluation results; 1
    turns suppression off."""

    columns: tuple[str, ...] | None = None
    """The columns that a run may use, for a dataset that lists none. Unset allows all."""

    id_column: str | None = None
    """The column that identifies a person, for a dataset that names none. It defines people and the
    train/evaluation split, and can never be a feature or a target."""

    model_dirs: tuple[str, ...] = ()
    """Absolute paths of directories from which a built-in task may load `task.base`, besides the dataset.
    The centre can fetch the weights of any model in them."""

    holdouts: tuple[Holdout, ...] | Literal["any"] = ()
    """The `[holdout]` tables that need no approval, such as `[{ folds = 5 }]`, or `"any"`."""

    selections: Literal["declared", "any"] = "declared"
    """Which codes, categories and other settings that select or recode rows need no approval: those in the dataset's
    `allow` table, or any. Two results that differ in one person reveal that person."""

    expressions: Literal["declared", "approved", "any"] = "declared"
    """As `selections`, for filters and a formula's derived terms. With `"approved"`, declared ones need it too."""

    groups: Literal["declared", "any"] = "declared"
    """Who says which records are one person's. With `"any"`, a run's `task.group` may where there is no `id_column`,
    and a private custom task need not declare its examples' rows, so minimum counts and ε rely on the run file."""

    paths: Literal["declared", "any"] = "declared"
    """With `"any"`, a run's `task.base` may be any directory, and a site without data reads the run's `task.path`."""

    row_numbers: bool = False
    """Whether errors that leave the site name the row of an invalid value. A private run then fails on such a row,
    which reveals it. It has no effect where the policy demands noise."""

    intervals: bool | None = None
    """Whether the site sends the sums behind confidence intervals, paired tests, the corrected AUROC and the comparison
    with its local baseline. Unset: only with the owner's approval."""

    def __post_init__(self) -> None:
        check_bounds(self, "data.")
        if self.id_column is not None and not self.id_column.strip():
            raise ConfigError(
                "data.id_column is empty", hint="name a column, or leave it out", code="empty", key="data.id_column"
            )
        for directory in self.model_dirs:
            if not Path(directory).is_absolute():
                raise ConfigError(f"data.model_dirs lists {directory!r}, which is not an absolute path")

    @property
    def has_minimums(self) -> bool:
        """Whether the table sets any minimum count."""
        return bool(self.min_rows > 1 or self.min_people or self.min_cell > 1)

    def lists(self, holdout: Holdout) -> bool:
        """Return whether a holdout needs no approval."""
        return self.holdouts == "any" or any(listed.covers(holdout) for listed in self.holdouts)

    def check_rows(self, rows: int) -> None:
        """Refuse to answer about too few rows.

        Raises:
            PolicyError: With the policy key, but not the actual number.
        """
        if rows < self.min_rows:
            raise PolicyError(
                f"the site has fewer rows than its policy requires (data.min_rows = {self.min_rows})",
                key="data.min_rows",
            )

    def check_people(self, people: int | None) -> None:
        """Refuse to answer about too few people; ``people`` is ``None`` if nothing identifies them.

        Raises:
            PolicyError: With the policy key, but not the actual number.
        """
        if self.min_people and (people is None or people < self.min_people):
            unknown = "the dataset has no id_column"
            if self.groups == "any":
                unknown += ", and the run file sets no task.group"
            cause = unknown if people is None else "the site has fewer people"
            raise PolicyError(
                f"data.min_people = {self.min_people} in the site's policy, but {cause}", key="data.min_people"
            )

    def check_unmasked(self) -> None:
        """Refuse to answer unmasked, if the owner forbids it.

        Raises:
            PolicyError: Naming the key.
        """
        if self.secagg_only:
            raise PolicyError(
                "the site's policy sets data.secagg_only: queries are only answered with secure aggregation",
                hint="repeat the command with --secagg",
                key="data.secagg_only",
            )

    def count(self, question: Query, numbers_P: I64, ledger: Path, *, now_s: float | None = None) -> None:
        """Count an answer against the daily limit before it is sent. An answer that was already sent today is free.

        A counted query with a second pass leaves a credit in the ledger, which covers exactly one such pass.

        Raises:
            PolicyError: If the limit is reached.
        """
        if self.questions_per_day is None:
            return
        covers = [CREDIT + digest_of(question.follows.to_options())] if question.follows else []
        leaves = [CREDIT + digest_of(question.to_options())] if question.has_follow_up else []
        self._count(digest_of(question.to_options(), numbers_P.tobytes()), covers, leaves, ledger, now_s)

    def count_check(
        self, task: Mapping[str, Any], report: Mapping[str, Any], ledger: Path, *, now_s: float | None = None
    ) -> None:
        """Count a data check as ``count`` does. It covers the next query, which the centre precedes with a check.

        Args:
            task: The task's options.
            report: The answer.
            ledger: The secure aggregation ledger.
            now_s: The Unix time; by default now.

        Raises:
            PolicyError: If the limit is reached.
        """
        if self.questions_per_day is not None:
            self._count(digest_of({"task": task, "report": report}), None, [AFTER_CHECK], ledger, now_s)

    def count_in(
        self,
        state: Ledger,
        answer: str,
        covers: Sequence[str] | None = (),
        leaves: Sequence[str] = (),
        now_s: float | None = None,
    ) -> bool:
        """Count an answer in a ledger that the caller has locked and will save; return whether the ledger changed.

        The answer uses a credit in ``covers`` or a check's, if it can; ``None`` allows no credit.

        Raises:
            PolicyError: If the limit is reached.
        """
        day = time.strftime("%Y-%m-%d", time.gmtime(now_s))
        entries = state.answers.get(day, [])
        if self.questions_per_day is None or answer in entries or FOLLOW_UP + answer in entries:
            return False
        usable = [] if covers is None else [credit for credit in (*covers, AFTER_CHECK) if credit in entries]
        if usable:
            entries[entries.index(usable[0])] = FOLLOW_UP + answer
        elif sum(not entry.startswith((CREDIT, FOLLOW_UP)) for entry in entries) < self.questions_per_day:
            entries.append(answer)
        else:
            raise PolicyError(
                f"the site's daily query limit is reached (data.queries_per_day = {self.questions_per_day})",
                hint="try again tomorrow, or repeat one of today's queries",
                key="data.queries_per_day",
            )
        state.answers = {day: [*entries, *leaves]}
        return True

    def _count(
        self, answer: str, covers: list[str] | None, leaves: list[str], ledger: Path, now_s: float | None
    ) -> None:
        from fl.secagg.driver import lock_ledger  # slow import that other readers of the policy avoid
        from fl.secagg.storage import load_ledger, save_ledger

        with lock_ledger(ledger):
            state = load_ledger(ledger)
            if self.count_in(state, answer, covers, leaves, now_s):
                save_ledger(ledger, state)

    def describe(self) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        minimums = [f"{self.min_rows} rows"] * (self.min_rows > 1)
        minimums += [counted(self.min_people, "person", "people")] if self.min_people else []
        queries = ["no daily limit" if self.questions_per_day is None else f"at most {self.questions_per_day} per day"]
        queries += ["only with secure aggregation"] * self.secagg_only
        holdouts = ["any"] if self.holdouts == "any" else self.holdouts
        return [
            ("minimum data", f"{' and '.join(minimums)}, for training, evaluation and queries" if minimums else "none"),
            ("small counts", f"suppressed below {self.min_cell}" if self.min_cell > 1 else "not suppressed"),
            ("queries", ", ".join(queries)),
            *self._opened_rows(),
            *self._intervals_rows(),
            *(("holdouts", holdout if isinstance(holdout, str) else holdout.describe()) for holdout in holdouts),
            *(("base models", f"{directory}") for directory in self.model_dirs),
        ]

    def _opened_rows(self) -> list[tuple[str, str]]:
        rows = [
            (self.selections == "any", "selections", "a run may select and recode rows in any way"),
            (self.expressions == "any", "expressions", "a run may use any filter and formula"),
            (self.expressions == "approved", "expressions", "declared filters and formulas need approval too"),
            (self.groups == "any", "people", "a run may say which records are one person's"),
            (self.paths == "any", "paths", "a run may name files outside the datasets"),
            (self.row_numbers, "errors", "they name the row of an invalid value"),
        ]
        return [(label, text) for applies, label, text in rows if applies]

    def _intervals_rows(self) -> list[tuple[str, str]]:
        if self.intervals is None:
            return []
        return [("intervals", "their sums are sent" if self.intervals else "their sums are never sent")]


def check_access(task: Task, site: Site) -> None:
    """Refuse a task whose columns or paths the site's owner has not allowed. No data is read.

    Raises:
        PolicyError: Naming the column or the option as the run file does.
    """
    try:
        task.check_access(site)
    except TaskError as err:
        if err.public != err.message:  # a custom task's text, which may not leave the site
            raise
        raise PolicyError(err.message, hint=err.hint) from err


def digest_of(options: Mapping[str, Any], answer: bytes = b"") -> str:
    """Return the SHA-256 under which the ledger records a query and its answer."""
    return hashlib.sha256(json.dumps(options, sort_keys=True, default=repr).encode() + answer).hexdigest()
