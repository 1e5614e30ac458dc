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

from fl.config._bounds import NonNegativeInt, PositiveInt, check_bounds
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

    min_rows: PositiveInt = 1
    """Minimum number of rows. With fewer, the site refuses queries (version 2: also training and evaluation) and
    reports only that it has too few."""

    min_people: NonNegativeInt = 0
    """Minimum number of distinct people in these rows; 0 disables the check. People are identified by the run file's
    `task.group`, or in version 2 by `id_column`."""

    secagg_only: bool = False
    """Whether queries are only answered with secure aggregation. The site may still send unmasked updates."""

    questions_per_day: NonNegativeInt | None = None
    """Maximum number of distinct queries per UTC day. Repeating a query on unchanged data counts once. No limit if
    unset."""

    min_cell: PositiveInt = dataclasses.field(default=5, metadata={"since": 2})
    """Version 2: counts below this are suppressed in statistics, data checks, class counts and evaluation results; 1
    turns suppression off."""

    columns: tuple[str, ...] | None = dataclasses.field(default=None, metadata={"since": 2})
    """Version 2: the columns that a run may use, for a dataset that lists none. Unset allows all."""

    id_column: str | None = dataclasses.field(default=None, metadata={"since": 2})
    """Version 2: the column that identifies a person, for a dataset that names none. It defines people and the
    train/evaluation split, and can never be a feature or a target."""

    model_dirs: tuple[str, ...] = dataclasses.field(default=(), metadata={"since": 2})
    """Version 2: absolute paths of directories from which a built-in task may load `task.base`, besides the dataset.
    The centre can fetch the weights of any model in them."""

    holdouts: tuple[Holdout, ...] | Literal["any"] | None = None
    """The `[holdout]` tables that a run without differential privacy may use, such as `[{ folds = 5 }]`, or `"any"`.
    Unset: none in version 2, or with a minimum count or required secure aggregation; otherwise any."""

    intervals: bool | None = None
    """Whether the site sends the sums behind confidence intervals, paired tests and the comparison with its local
    baseline. Unset: only with the owner's approval, unless the policy has no version and no limit on results."""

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
    def has_limits(self) -> bool:
        """Whether the table sets a minimum count or requires secure aggregation."""
        return bool(self.min_rows > 1 or self.min_people or self.secagg_only)

    def _lists(self, holdout: Holdout) -> bool:
        return self.holdouts == "any" or any(listed.covers(holdout) for listed in self.holdouts or ())

    def restrict(
        self, site: Site, *, protects: str | None = None, id_column: str | None = None, is_masked: bool = False
    ) -> Site:
        """Return the site with the restrictions of a version 2 policy, which tasks and queries then apply.

        Args:
            site: The site, with what its owner has declared about the dataset.
            protects: The privacy unit, if differential privacy applies.
            id_column: The policy's ``privacy.group``, used if neither the dataset nor this table names an ID column.
            is_masked: Whether the answer leaves the site only as part of a secure sum.
        """
        invalid_rows: Literal["refuse", "blank", "skip"] = "skip" if protects == "site" else "blank"
        access = dataclasses.replace(
            site.access,
            columns=self.columns if site.access.columns is None else site.access.columns,
            id_column=site.access.id_column or self.id_column or id_column,
            is_strict=True,
            min_cell=self.min_cell,
            is_masked=is_masked,
            invalid_rows=invalid_rows if protects else "refuse",
            model_dirs=self.model_dirs,
        )
        return dataclasses.replace(site, access=access)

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
        """Refuse to answer about too few people; ``people`` is ``None`` if the run file does not identify them.

        Raises:
            PolicyError: With the policy key, but not the actual number.
        """
        if self.min_people and (people is None or people < self.min_people):
            unknown = "the run file sets no task.group, or the owner of a version 2 policy no id_column"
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

    def describe(self, *, is_strict: bool) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        minimums = [f"{self.min_rows} rows"] * (self.min_rows > 1)
        minimums += [counted(self.min_people, "person", "people")] if self.min_people else []
        scope = "for training, evaluation and queries" if is_strict else "for queries only, not for training"
        is_suppressed = is_strict and self.min_cell > 1
        queries = ["no daily limit" if self.questions_per_day is None else f"at most {self.questions_per_day} per day"]
        queries += ["only with secure aggregation"] * self.secagg_only
        holdouts = ["any"] if self.holdouts == "any" else self.holdouts or ()
        return [
            ("minimum data", f"{' and '.join(minimums)}, {scope}" if minimums else "none"),
            ("small counts", f"suppressed below {self.min_cell}" if is_suppressed else "not suppressed"),
            ("queries", ", ".join(queries)),
            *self._intervals_rows(),
            *(("holdouts", holdout if isinstance(holdout, str) else holdout.describe()) for holdout in holdouts),
            *(("base models", f"{directory}") for directory in self.model_dirs),
        ]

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
