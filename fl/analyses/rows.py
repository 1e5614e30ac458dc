"""Reads the rows of an analysis from a site's table, with the reader and the split of the task ``tabular``.

Shape letters: N rows, C columns.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, TypeVar, cast

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.data import data_warnings, identities, people_counts, tables
from fl.data.expressions import Expression
from fl.data.tables.patients import Patients
from fl.errors import TaskError
from fl.tasks.base import Site
from fl.tasks.builtin import row_filter
from fl.tasks.builtin.filter_coding import find_miscoded
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.builtin.tabular_split import split_rows
from fl.tasks.shards import Part

T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rows:
    """The rows of one site that an analysis uses. They never leave the site.

    Attributes:
        values: Each column by name, float64, shape ``(N,)``, also available as ``rows[name]``. A category or class is
            an index into its values, yes is 1, and a date counts days. Only optional columns contain NaN, and those
            without which the terms of a formula are defined.
        groups: The key of each row in ``task.group``, if that is set.
        people: The number of distinct people, if a column identifies them.
        dropped: The number of rows that were left out because of missing values.
    """

    values: Mapping[str, F64]
    groups: I64 | None = None
    people: int | None = None
    dropped: int = 0
    _persons: I64 | None = None
    _derived: tuple[str, ...] = ()
    _excluded: row_filter.Excluded = ()
    _by_cause: row_filter.Excluded = ()
    """For each criterion, what it excluded as false, and then as undecided."""
    _empty: tuple[str, ...] = ()
    """The filtered and nullable columns in which fewer than ``_min_cell`` of all the site's people have a value."""
    _miscoded: Mapping[str, data_warnings.DataWarning] = dataclasses.field(default_factory=dict)
    """The filtered columns that the site seems to code differently."""
    _site: str = ""
    _min_cell: int = 1
    _unnamed: Patients | None = None
    """Patients with several of these rows, in a column that the run file does not name."""
    _memo: dict[str, object] = dataclasses.field(default_factory=dict, init=False, repr=False, compare=False)

    def _memoise(self, name: str, compute: Callable[[], T]) -> T:
        """Return ``compute()``, or its earlier result for this object, which ``row_cache`` keeps during a fit."""
        if name not in self._memo:
            self._memo[name] = compute()
        return cast("T", self._memo[name])

    def _count_people(self, is_selected_N: row_filter.Mask) -> int:
        """Return the number of distinct ``_person_keys`` among some rows."""
        if self._persons is None:
            return int(np.count_nonzero(is_selected_N))
        return people_counts.distinct(self._persons[is_selected_N])

    def _person_shares(self, is_selected_N: row_filter.Mask) -> I64:
        """Return ``people_counts.shares`` of some rows."""
        if self._persons is None:
            return np.full(np.count_nonzero(is_selected_N), people_counts.PERSON)
        return people_counts.shares(self._persons[is_selected_N])

    def _person_keys(self) -> I64:
        """Return each row's key in the owner's ``id_column``; without one, each row is a person."""
        return np.arange(len(self)) if self._persons is None else self._persons

    def _cluster_keys(self) -> I64:
        """Return each row's key in ``task.group``, or else as ``_person_keys``."""
        return self._person_keys() if self.groups is None else self.groups

    def __len__(self) -> int:
        return len(next(iter(self.values.values())))

    def __getitem__(self, name: str) -> F64:
        return self.values[name]

    def matrix(self, names: Sequence[str]) -> F64:
        """Return some columns side by side, shape ``(N, C)``."""
        return np.stack([self.values[name] for name in names], axis=1) if names else np.zeros((len(self), 0))

    def _matrix_by_column(self, names: Sequence[str]) -> F64:
        """As ``matrix``, but each column is contiguous, which is several times faster to build and to read in turn."""
        return np.stack([self.values[name] for name in names]).T if names else np.zeros((len(self), 0))

    def digest(self) -> bytes:
        """Return a hash of the values and their grouping that does not depend on the order of the rows."""
        names = sorted(self.values.keys() - self._derived)  # the last bit of a logarithm depends on the processor
        hashes_N = identities.hash_columns((self.values[name] for name in names), len(self))
        if self.groups is not None:
            places_N = np.unique(self.groups, return_inverse=True)[1]
            of_groups = np.zeros(len(self), np.uint64)
            np.add.at(of_groups, places_N, hashes_N)
            hashes_N = identities.combine(hashes_N, of_groups[places_N])
        return hashlib.sha256(np.sort(hashes_N).tobytes()).digest()


Nullable = Mapping[str, Sequence[Expression]]
"""The columns whose missing values drop a row only if they leave one of these terms undefined."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Screening:
    """What decides on each row of a whole table, in a fit and in the owner's review."""

    values: dict[str, F64]
    criteria: list[F64]
    """1, 0, or NaN where a criterion is undecided."""
    gaps: dict[str, row_filter.Mask]
    """By column, the rows that are dropped for lack of its value."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class TableSource(Tabular):
    """The task ``tabular`` as the reader of an analysis: it accepts missing values, also in the target."""

    scales_target: ClassVar[bool] = False

    def read_targets(self, table: tables.Table) -> npt.NDArray[Any]:
        """Return ``read_outcome`` for splitting and partitioning, with -1 for a missing class."""
        values_N = self.read_outcome(table)
        return np.nan_to_num(values_N, nan=-1).astype(np.int64) if self.classes else values_N

    def read_outcome(self, table: tables.Table) -> F64:
        """Return the target as numbers or as indices into ``classes``, with NaN if it is missing."""
        if not self.classes:
            return table.numbers(self.target)
        listed = (False, True) if self.classes == (0, 1) else self.classes  # also matches yes and no
        values_N = table.choices(self.target, listed, warns=False)
        values_N = np.where((values_N < len(listed)) | np.all(self._meets(table), axis=0), values_N, np.nan)
        return _only_listed(table, self.target, values_N, len(listed), f"task.classes = {list(self.classes)}")

    def labels(self, source: Path | None) -> I64:
        """See ``Tabular``; rows without a target count as the lowest label."""
        values_N = self.read_outcome(self._read(self._source(source)))
        if self.classes:
            return np.nan_to_num(values_N).astype(np.int64)
        known_N = values_N[~np.isnan(values_N)]
        deciles = np.quantile(known_N, np.linspace(0.1, 0.9, 9)) if len(known_N) else np.zeros(0)
        return np.where(np.isnan(values_N), 0, np.searchsorted(deciles, values_N)).astype(np.int64)

    def _required(self, optional: Sequence[str]) -> list[str]:
        return [name for name in dict.fromkeys((self.target, *self.columns)) if name not in optional]

    def screen(self, table: tables.Table, optional: Sequence[str], nullable: Nullable) -> _Screening:
        values = {name: self.read_column(table, name) for name in self.columns}
        criteria = self._evaluate_criteria(table)
        is_included_N = np.all(np.equal(criteria, 1), axis=0)
        for name in sorted(self.categories.keys() & values.keys() - set(optional)):
            included_N = np.where(is_included_N, values[name], np.nan)
            _only_listed(table, name, included_N, len(self.categories[name]), "task.categories")
            if table.is_lenient:
                values[name] = np.where(values[name] == len(self.categories[name]), np.nan, values[name])
        values[self.target] = self.read_outcome(table)
        gaps = {name: np.isnan(values[name]) for name in self._required(optional)}
        for name in gaps.keys() & nullable.keys():
            gaps[name] &= np.any([np.isnan(term.evaluate(values)) for term in nullable[name]], axis=0)
        return _Screening(values, criteria, gaps)

    def _warn_of_empty_rows(self, table: tables.Table, optional: Sequence[str], nullable: Nullable) -> None:
        """Warn if a record without any value would be used. It looks like the padding that spreadsheets export."""
        blank = dict.fromkeys(self._named(), np.full(1, np.nan))
        if not nullable.keys() >= set(self._required(optional)):
            return
        is_defined = not any(np.isnan(term.evaluate(blank)) for terms in nullable.values() for term in terms)
        if is_defined and all(test.evaluate(blank) == 1 for test in self._conditions()):
            warning = (
                "entirely empty rows are skipped, although task.formula is defined for them and R would use them; if "
                "they are records, write NA in them or add a column of IDs, and otherwise delete them"
            )
            data_warnings.warn(f"{table.path}: {warning}", public=warning)

    def read_rows(self, site: Site, part: Part, optional: Sequence[str], *, _nullable: Nullable | None = None) -> Rows:
        """Return the rows of one part that meet the filter, and have a value in each column but the ``optional``.

        Raises:
            TaskError: If the table is unreadable, or such a column has a category that the run file does not list.
        """
        table, site_rows = self.read_table(site)
        if _nullable and table.skipped_empty_rows and not site.id_column(self.group):
            self._warn_of_empty_rows(table, optional, _nullable)
        screening = self.screen(table, optional, _nullable or {})
        part_rows = split_rows(self, table, site_rows, site)[part]
        people_N = table.keys(person) if (person := site.people_column(self.group)) else None
        selected, unmet = row_filter.narrow(part_rows, (truths_N == 1 for truths_N in screening.criteria), people_N)
        causes = (passes_N for truths_N in screening.criteria for passes_N in (truths_N != 0, truths_N == 1))
        included, missing = row_filter.narrow(selected, (~gaps_N for gaps_N in screening.gaps.values()), people_N)
        empty = []
        for name in (*self._filter_columns(), *(_nullable or ())):
            known = site_rows[~np.isnan(self._read_operand(table, name)[site_rows])]
            if (len(known) if people_N is None else people_counts.distinct(people_N[known])) < site.access.min_cell:
                empty.append(name)
        unnamed = self._unnamed_patients(table, site)
        return Rows(
            values={name: values_N[included] for name, values_N in screening.values.items()},
            groups=table.keys(self.group)[included] if self.group else None,
            people=people_counts.distinct(table.keys(person)[included]) if person else None,
            dropped=len(selected) - len(included),
            _excluded=unmet + missing,
            _by_cause=row_filter.narrow(part_rows, causes, people_N)[1],
            _empty=tuple(empty),
            _miscoded=find_miscoded(self, table, site_rows, site),
            _site=site.id,
            _min_cell=site.access.min_cell,
            _unnamed=unnamed.among(included) if unnamed else None,
            _persons=table.keys(person)[included] if person and site.access.id_column else None,
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class WithoutTarget(TableSource):
    """A table without a column that is the outcome."""

    _has_target: ClassVar[bool] = False

    def read_outcome(self, table: tables.Table) -> F64:
        return self.read_column(table, self.target)

    def _reader(self, site: Site | None = None) -> tables.Reader:
        reader = super()._reader(site)
        columns = list(dict.fromkeys(reader.columns))
        return dataclasses.replace(reader, columns=columns, keeps_records=not reader.keys)

    def _named(self) -> list[str]:
        return list(dict.fromkeys(super()._named()))

    def _required(self, optional: Sequence[str]) -> list[str]:
        return list(dict.fromkeys(super()._required(optional)))

    def _numbers(self) -> list[str]:
        return [name for name in dict.fromkeys(super()._numbers()) if self.feature(name)[0] == "number"]


@dataclasses.dataclass(frozen=True, kw_only=True)
class OnlyTarget(TableSource):
    """The table of a model without covariates."""

    _needs_columns: ClassVar[bool] = False

    def _reader(self, site: Site | None = None) -> tables.Reader:
        reader = super()._reader(site)
        return dataclasses.replace(reader, keeps_records=not reader.keys)  # to count the rows without a target


def _only_listed(table: tables.Table, column: str, indices_N: F64, count: int, key: str) -> F64:
    if (is_other := indices_N == count).any():
        what = f"column {column} has a value in row {table.row(int(np.argmax(is_other)))} that {key} does not list"
        hint = "list it, or map it with task.value_map or task.missing_values"
        table.reject(TaskError(f"{table.path}: {what}", hint=hint, public=f"{what}; {hint}"))
    return np.where(is_other, np.nan, indices_N)
