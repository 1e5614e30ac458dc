"""The distribution of each column over all sites: counts, mean, standard deviation, quantiles, histogram, categories.

``Statistics`` asks for exact sums and for counts on a logarithmic grid that all columns share. Where that grid is too
coarse for a column, as for years or timestamps, ``Refinement`` asks for counts on grids fitted to the column's mean and
standard deviation. No answer contains a site's minimum or maximum.

Shape letters: N values, P numbers of an answer.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from fl.arrays import F64, I64, Arrays
from fl.data import data_warnings, people_counts
from fl.errors import ConfigError, TaskError
from fl.protocol.contributors import Part
from fl.queries import moments, suppression
from fl.queries.base import HEAD, Query
from fl.queries.distribution import Distribution
from fl.queries.limbs import COUNT_DIGITS, FLOAT_SQUARES, FLOAT_SUM, digit_array, digits_of, number_of
from fl.queries.log_histogram import Grid, LinearGrid, LogGrid
from fl.secagg.ledger import DATA
from fl.tasks.base import Site, Task
from fl.tasks.data import survey_scope
from fl.tasks.data.survey import Column, Survey
from fl.tasks.interface.training import TrainingConfig


@dataclasses.dataclass(slots=True)
class Description:
    """The decoded answer of all sites.

    Attributes:
        rows: Number of rows.
        people: Number of people, if the run file identifies them.
        counts: Each column's name, kind and counts, as plain data.
        distributions: The numeric columns that have values, by name.
        exclusions: The rows that each criterion of ``task.filter`` excluded, as plain data.
    """

    rows: int
    people: int | None
    counts: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    distributions: dict[str, Distribution] = dataclasses.field(default_factory=dict)
    exclusions: list[dict[str, Any]] = dataclasses.field(default_factory=list, kw_only=True)

    def as_dict(self, omitted: str = "the histogram cannot resolve the quantiles") -> dict[str, Any]:
        """As plain data; a column without quantiles gives ``omitted`` as the reason."""
        facts = {name: distribution.facts(omitted) for name, distribution in self.distributions.items()}
        columns = [counts | facts.get(counts["name"], {}) for counts in self.counts]
        exclusions = {"exclusions": self.exclusions} if self.exclusions else {}
        return {"rows": self.rows, "people": self.people, "columns": columns, **exclusions}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Statistics(Query):
    """Counts, moments and a histogram of each column."""

    columns: tuple[Column, ...]
    version: int = 2
    criteria: tuple[str, ...] | None = None
    """The criteria of ``task.filter``, whose counts end the answer."""

    kind: ClassVar[str] = "statistics"
    grids: ClassVar[tuple[Grid, ...]] = (LogGrid(),)
    has_follow_up: ClassVar[bool] = True

    @property
    def size(self) -> int:
        """Rows, people, and the numbers of each column."""
        return HEAD + sum(map(self._size, self.columns)) + COUNT_DIGITS * len(self.criteria or ())

    @property
    def subjects(self) -> tuple[str, ...]:
        """The columns."""
        return tuple(column.name for column in self.columns)

    def subjects_at(self, site: Site) -> tuple[str, ...]:
        """See ``Query``."""
        return data_subjects(site)

    @property
    def parts(self) -> Sequence[Part[int]]:
        """The columns. Each starts with its number of missing values, which shows that of the others."""
        return _column_parts({column.name: self._size(column) for column in self.columns}, is_blank=False)

    def contributions(self, answer_P: I64) -> list[list[bool]]:
        """A site contributes to a column that is not missing in all its rows, even if its values are zeros."""
        rows = self.examples(answer_P)[0]
        return [[number_of(answer_P[list(part.groups[0])]) < rows] for part in self.parts]

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        return self.encode(_survey(task, site, self.columns), suppression.min_cell_of(site))

    def encode(self, survey: Survey, min_cell: int) -> I64:
        """Return the answer for a survey whose small counts are suppressed."""
        parts = [np.array(self.head(survey.rows, survey.people), np.int64)]
        for column in self.columns:
            known_N = _known(survey, column.name)
            numbers = digits_of(len(survey.values[column.name]) - len(known_N), COUNT_DIGITS)
            if _is_numeric(column):
                parts += [np.array(numbers, np.int64), self._encode_numeric(column, known_N)]
                parts += [self._histogram(survey, column.name, grid, min_cell) for grid in self.grids]
                continue
            counts = np.bincount(known_N.astype(np.int64), minlength=len(column.values) + 1).tolist()
            parts.append(
                np.array(numbers + [digit for count in counts for digit in digits_of(count, COUNT_DIGITS)], np.int64)
            )
        if self.criteria:
            if len(self.criteria) != len(survey._excluded):
                raise TaskError("the query's criteria do not match task.filter", public=True)
            parts += [digit_array(rows * (people >= min_cell), COUNT_DIGITS) for rows, people in survey._excluded]
        return np.concatenate(parts)

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Query``. Quantiles that need a ``Refinement`` are omitted."""
        return self.read_without(sum_P, {})

    def read_without(self, sum_P: I64, absent: Mapping[str, str]) -> dict[str, Any]:
        """See ``Query``."""
        return self.decode(sum_P, absent).as_dict()

    def decode(self, sum_P: I64, absent: Mapping[str, str] | None = None) -> Description:
        """Decode the sum of all answers. An ``absent`` column has only its cause.

        Raises:
            RunError: On an overflow.
        """
        description, rest = Description(*self.examples(sum_P)), sum_P[HEAD:]
        for column in self.columns:
            missing_digits, numbers, rest = np.split(rest, [COUNT_DIGITS, self._size(column)])
            missing = number_of(missing_digits)
            count = description.rows - missing
            facts: dict[str, Any] = {"name": column.name, "kind": column.kind, "count": count, "missing": missing}
            description.counts.append(facts)
            if absent and column.name in absent:
                facts |= {"count": None, "missing": None, "absent": absent[column.name]}
            elif not _is_numeric(column):
                counts = [number_of(digits) for digits in numbers.reshape(-1, COUNT_DIGITS)]
                facts["values"] = dict(zip(column.values, counts, strict=False))
                facts |= {} if column.kind == "yes_no" else {"other": counts[-1]}
            elif count > 0:
                description.distributions[column.name] = self._decode_numeric(column, count, numbers)
        for criterion in self.criteria or ():
            digits, rest = np.split(rest, [COUNT_DIGITS])
            description.exclusions.append({"criterion": criterion, "excluded": number_of(digits)})
        return description

    def refinement(self, description: Description) -> Refinement | None:
        """The second pass that a decoded answer needs, if any."""
        requested_grids = (
            (name, *distribution.finer_grids()) for name, distribution in description.distributions.items()
        )
        windows = tuple(
            Window(column=name, linear=linear, log=log) for name, linear, log in requested_grids if linear or log
        )
        return Refinement(columns=self.columns, windows=windows, criteria=self.criteria) if windows else None

    def _histogram(self, survey: Survey, name: str, grid: Grid, min_cell: int) -> I64:
        return _merged_counts(survey, name, grid, min_cell)

    def _size(self, column: Column) -> int:
        return COUNT_DIGITS + (self._numeric_size() if _is_numeric(column) else COUNT_DIGITS * (len(column.values) + 1))

    def _numeric_size(self) -> int:
        return FLOAT_SUM + FLOAT_SQUARES + sum(grid.size for grid in self.grids)

    def _decode_numeric(self, column: Column, count: int, numbers: I64) -> Distribution:
        total, squares, buckets = np.split(numbers, [FLOAT_SUM, FLOAT_SUM + FLOAT_SQUARES])
        distribution = Distribution.from_sums(column, count, number_of(total), number_of(squares))
        _add_histograms(distribution, self.grids, buckets)
        return distribution

    def _encode_numeric(self, column: Column, values_N: F64) -> I64:
        total, squares = moments.sums(values_N)
        return np.concatenate([digit_array(total, FLOAT_SUM), digit_array(squares, FLOAT_SQUARES)])


@dataclasses.dataclass(frozen=True, kw_only=True)
class Moments(Statistics):
    """Only counts and moments, as needed for global standardisation. The mean of a date column is a number of days."""

    training_only: bool | None = None
    """Whether a table's evaluation rows are left out under the default split too."""

    kind: ClassVar[str] = "moments"
    grids: ClassVar[tuple[Grid, ...]] = ()
    has_follow_up: ClassVar[bool] = False

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        with survey_scope.restricted(training_only=bool(self.training_only)):
            return super().answer(task, site, training, model)

    def read_without(self, sum_P: I64, absent: Mapping[str, str]) -> dict[str, Any]:
        """See ``Query``."""
        return self.decode(sum_P, absent).as_dict(omitted="")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """The grids on which a second pass counts one column."""

    column: str
    linear: LinearGrid | None = None
    log: LogGrid | None = None

    @property
    def grids(self) -> tuple[Grid, ...]:
        """The grids that are set."""
        return tuple(grid for grid in (self.linear, self.log) if grid)

    @property
    def size(self) -> int:
        """Numbers in an answer: the count, the sum and the buckets."""
        return COUNT_DIGITS + FLOAT_SUM + sum(grid.size for grid in self.grids)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Refinement(Query):
    """The second pass of ``Statistics``: finer histograms of some columns.

    The answer repeats each column's count and sum, so that the centre detects data that changed between the passes.
    """

    columns: tuple[Column, ...]
    """The columns of the first pass."""
    windows: tuple[Window, ...]
    criteria: tuple[str, ...] | None = None
    version: int = 2

    kind: ClassVar[str] = "refinement"

    def __post_init__(self) -> None:
        numeric = {column.name for column in self.columns if _is_numeric(column)}
        if len(numeric & {*self.subjects}) != len(self.windows):
            raise ConfigError("a refinement may name only numeric columns of its first pass, once each", public=True)

    @property
    def size(self) -> int:
        """See ``Query``."""
        return HEAD + sum(window.size for window in self.windows)

    @property
    def subjects(self) -> tuple[str, ...]:
        """The refined columns."""
        return tuple(window.column for window in self.windows)

    def subjects_at(self, site: Site) -> tuple[str, ...]:
        """See ``Query``."""
        return data_subjects(site)

    @property
    def parts(self) -> Sequence[Part[int]]:
        """The refined columns. Each starts with its number of values."""
        return _column_parts({window.column: window.size for window in self.windows}, is_blank=True)

    @property
    def follows(self) -> Query:
        """The first pass."""
        return Statistics(columns=self.columns, criteria=self.criteria)

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        return self.encode(_survey(task, site, self.columns), suppression.min_cell_of(site))

    def encode(self, survey: Survey, min_cell: int) -> I64:
        """As ``Statistics.encode``."""
        parts = [np.array(self.head(survey.rows, survey.people), np.int64)]
        for window in self.windows:
            known_N = _known(survey, window.column)
            digits = digit_array(len(known_N), COUNT_DIGITS), digit_array(moments.sums(known_N)[0], FLOAT_SUM)
            parts += digits
            parts += [self._histogram(survey, window.column, grid, min_cell) for grid in window.grids]
        return np.concatenate(parts)

    def read(self, sum_P: I64) -> dict[str, Any]:
        """The count, the sum and the bucket counts of each column, by name."""
        return dict(self._parts(sum_P))

    def matches(self, description: Description, sum_P: I64) -> bool:
        """Whether the sum of all answers describes the same values as the first pass."""
        first: Mapping[str, Distribution] = description.distributions
        return all(part[:2] == (first[name].count, first[name].total) for name, part in self._parts(sum_P))

    def refine(self, description: Description, sum_P: I64) -> None:
        """Add the finer histograms to the result of the first pass.

        Raises:
            RunError: On an overflow.
        """
        for window, (name, (_, _, buckets)) in zip(self.windows, self._parts(sum_P), strict=True):
            _add_histograms(description.distributions[name], window.grids, buckets)

    def _histogram(self, survey: Survey, name: str, grid: Grid, min_cell: int) -> I64:
        return _merged_counts(survey, name, grid, min_cell)

    def _parts(self, sum_P: I64) -> Iterator[tuple[str, tuple[int, int, I64]]]:
        rest = sum_P[HEAD:]
        for window in self.windows:
            count, total, buckets, rest = np.split(rest, [COUNT_DIGITS, COUNT_DIGITS + FLOAT_SUM, window.size])
            yield window.column, (number_of(count), number_of(total), buckets)


def _column_parts(sizes: Mapping[str, int], *, is_blank: bool) -> list[Part[int]]:
    parts = []
    start = HEAD
    for name, size in sizes.items():
        parts.append(Part(name, range(start, start + size), [range(start, start + COUNT_DIGITS)], is_blank))
        start += size
    return parts


def _is_numeric(column: Column) -> bool:
    return column.kind in ("number", "date")


def data_subjects(site: Site) -> tuple[str, ...]:
    """One subject for all datasets of a population.

    Columns cannot be separate subjects: every answer has the number of rows, and a run file can reach the same values
    under many names, through another spelling, ``task.header``, another task or another path.
    """
    return (f"{DATA} of {site.access.budget}" if site.access.budget else DATA,)


def _survey(task: Task, site: Site, columns: tuple[Column, ...]) -> Survey:
    survey = task.survey(site)
    if survey.unreadable:
        raise TaskError("; ".join(survey.unreadable), public=True)
    if survey.columns != columns:
        raise TaskError("this site interprets the columns of the run file differently", public=True)
    for warning in survey._miscoded:
        data_warnings.warn(warning.message, public=warning.public)
    return suppression.suppress_survey(survey, suppression.min_cell_of(site))


def _known(survey: Survey, name: str) -> F64:
    """The values of a column that are not missing."""
    values_N = np.asarray(survey.values[name], np.float64)
    if np.isinf(values_N).any():
        raise TaskError(f"column {name} contains an infinite value", hint="replace it, or leave it empty", public=True)
    return values_N[~np.isnan(values_N)]


def _merged_counts(survey: Survey, name: str, grid: Grid, min_cell: int) -> I64:
    """A column's counts on a grid, without buckets of fewer than ``min_cell`` people."""
    known_N = _known(survey, name)
    if survey.groups is None or min_cell <= 1:
        return suppression.merge_buckets(grid.counts(known_N), min_cell)
    shares_N = people_counts.shares(np.asarray(survey.groups)[~np.isnan(survey.values[name])])
    return suppression.merge_buckets(grid.counts(known_N), min_cell, shares_B=grid.counts(known_N, weights_N=shares_N))


def _add_histograms(distribution: Distribution, grids: tuple[Grid, ...], buckets: I64) -> None:
    for grid in grids:
        counts, buckets = np.split(buckets, [grid.size])
        distribution.add_histogram(grid, counts)
