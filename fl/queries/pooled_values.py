"""The two passes for a script's call of ``pooled``. ``pooled_estimates`` derives the values from their sums.

A pass has a *section* for each distinct array of the call, which is that array's answer to a query of
``fl.queries.statistics``. The second pass is only for quantiles.

Shape letters: N rows, V values of a column, B buckets, P numbers of an answer.
"""

from __future__ import annotations

import abc
import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from fl.arrays import F64, I64, Arrays
from fl.errors import ConfigError, TaskError
from fl.protocol.contributors import Part
from fl.queries import suppression
from fl.queries.base import HEAD, Query
from fl.queries.log_histogram import LinearGrid
from fl.queries.statistics import Description, Moments, Refinement, Statistics, Window, data_subjects
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Column, Survey
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.script.pooled_calls import Call, CallData, Pooling

Section = Statistics | Refinement


def columns_of(call: Call, source: str) -> tuple[Column, ...]:
    """Return an array's columns. Their names differ between a run's calls, because they name the parts of its sums."""
    argument = call.arguments[source]
    classes = tuple(map(str, range(argument.num_classes)))
    prefix = f"{call.name}.{call.sources.index(source)}"
    return tuple(
        Column(name=f"{prefix}.{index}", kind="category" if classes else "number", values=classes)
        for index in range(argument.num_columns)
    )


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Pass(Query):
    """The numbers of rows and people, and then the sections."""

    call: Call

    @property
    @abc.abstractmethod
    def sections(self) -> Mapping[str, Section]:
        """The query of each array, by ``Argument.source``."""

    @property
    def size(self) -> int:
        """See ``Query``."""
        return HEAD + sum(section.size for section in self.sections.values())

    @property
    def subjects(self) -> tuple[str, ...]:
        """The call."""
        return (self.call.name,)

    def subjects_at(self, site: Site) -> tuple[str, ...]:
        """See ``Query``."""
        return data_subjects(site)

    @property
    def parts(self) -> Sequence[Part[int]]:
        """The columns of all sections."""
        parts = []
        for _, section, start in self._places():
            for part in section.parts:
                groups = [[start + index for index in group] for group in part.groups]
                span = range(start + part.span[0], start + part.span[-1] + 1)
                parts.append(Part(part.name, span, groups, part.is_blank))
        return parts

    def contributions(self, answer_P: I64) -> list[list[bool]]:
        """See ``Query``."""
        return [flags for _, section, own_P in self._split(answer_P) for flags in section.contributions(own_P)]

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        progress = task.pooling_progress(site) if isinstance(task, Pooling) else None
        if progress is None or progress.data is None or progress.call != self.call:
            hint = "make the same calls at each start of the script"
            raise TaskError("the script's next call of pooled is not the run's", hint=hint, public=True)
        data = progress.data
        min_cell = suppression.min_cell_of(site)
        numbers = [np.array(self.head(len(data.people_N), data.num_people), np.int64)]
        for source, section in self.sections.items():
            survey = suppression.suppress_survey(self._survey(data, source, section.columns), min_cell)
            numbers.append(section.encode(survey, min_cell))
        return np.concatenate(numbers)

    def _survey(self, data: CallData, source: str, columns: tuple[Column, ...]) -> Survey:
        values_CV = data.values[source]
        num_values = values_CV.shape[1]
        groups_V = np.repeat(data.people_N, num_values // max(1, len(data.people_N)))
        return Survey(
            rows=num_values,
            people=len(np.unique(data.people_N)),
            groups=groups_V if self.call.is_grouped else None,
            columns=columns,
            values={column.name: values_V for column, values_V in zip(columns, values_CV, strict=True)},
        )

    def read(self, sum_P: I64) -> dict[str, Any]:
        """The numbers of rows and people."""
        rows, people = self.examples(sum_P)
        return {"rows": rows, "people": people}

    def _places(self) -> Iterator[tuple[str, Section, int]]:
        start = HEAD
        for source, section in self.sections.items():
            yield source, section, start
            start += section.size

    def _split(self, numbers_P: I64) -> Iterator[tuple[str, Any, I64]]:
        for source, section, start in self._places():
            yield source, section, numbers_P[start : start + section.size]


@dataclasses.dataclass(frozen=True, kw_only=True)
class PooledValues(_Pass):
    """The first pass: counts and moments, and the default histogram of an array that needs quantiles."""

    kind: ClassVar[str] = "pooled values"
    has_follow_up: ClassVar[bool] = True

    @functools.cached_property
    def sections(self) -> Mapping[str, Section]:
        """See ``_Pass``."""
        return {
            source: (Statistics if self.call.shares(source) else Moments)(columns=columns_of(self.call, source))
            for source in self.call.sources
        }

    def decode(self, sum_P: I64, absent: Mapping[str, str]) -> dict[str, Description]:
        """Decode the sum of all answers, for each array; raises as ``Statistics.decode`` does."""
        return {source: section.decode(own_P, absent) for source, section, own_P in self._split(sum_P)}


@dataclasses.dataclass(frozen=True, slots=True)
class Tails:
    """Lower bounds on the people who have a value in or beyond each bucket of a grid, shape ``(B,)``."""

    grid: LinearGrid
    below_B: I64
    above_B: I64

    def fewest_beyond(self, value: float) -> int:
        """Return the people on the side of a value that has fewer."""
        (bucket,) = self.grid.buckets(np.array([value]))
        return int(min(self.below_B[bucket], self.above_B[bucket]))


@dataclasses.dataclass(frozen=True, kw_only=True)
class _RefinementWithTails(Refinement):
    """Also counts the people in each column's tails, because one person may have all the values beyond a quantile.

    A site rounds these cumulative counts down to multiples of ``min_cell``, so no step between them is a small count.
    """

    @property
    def size(self) -> int:
        return self._refinement_size + 2 * LinearGrid.size * len(self.windows)

    @property
    def _refinement_size(self) -> int:
        return super().size

    @property
    def parts(self) -> Sequence[Part[int]]:
        """A column's tails are a second part, with the same contributors."""
        columns = super().parts
        starts = range(self._refinement_size, self.size, 2 * LinearGrid.size)
        tails = [
            Part(f"{column.name}.t", range(start, start + 2 * LinearGrid.size), column.groups)
            for column, start in zip(columns, starts, strict=True)
        ]
        return [*columns, *tails]

    def encode(self, survey: Survey, min_cell: int) -> I64:
        assert survey.groups is not None
        numbers = [super().encode(survey, min_cell)]
        for window in self.windows:
            assert window.linear
            numbers += _tail_steps(survey.values[window.column], survey.groups, window.linear, min_cell)
        return np.concatenate(numbers)

    def tails(self, sum_P: I64) -> Iterator[tuple[str, Tails]]:
        steps = sum_P[self._refinement_size :].reshape(-1, 2, LinearGrid.size)
        for window, (from_below_B, from_above_B) in zip(self.windows, steps, strict=True):
            assert window.linear
            yield window.column, Tails(window.linear, np.cumsum(from_below_B), np.cumsum(from_above_B)[::-1])


def _tail_steps(values_V: F64, groups_V: I64, grid: LinearGrid, min_cell: int) -> list[I64]:
    """Return the people that each bucket adds to a tail: from the lowest bucket up, and from the highest down."""
    is_known_V = ~np.isnan(values_V)
    people, places = np.unique(groups_V[is_known_V], return_inverse=True)
    buckets = grid.buckets(values_V[is_known_V])
    steps = []
    for distances in (buckets, grid.size - 1 - buckets):
        nearest = np.full(len(people), grid.size - 1)
        np.minimum.at(nearest, places, distances)
        cumulative_B = np.cumsum(np.bincount(nearest, minlength=grid.size))
        steps.append(np.diff(cumulative_B // min_cell * min_cell, prepend=0))
    return steps


@dataclasses.dataclass(frozen=True, kw_only=True)
class PooledQuantiles(_Pass):
    """The second pass: each column's counts on a grid around its quantiles."""

    windows: tuple[Window, ...]

    kind: ClassVar[str] = "pooled quantiles"

    def __post_init__(self) -> None:
        num_used = sum(len(section.subjects) for section in self.sections.values())
        if num_used < len(self.windows) or not all(window.linear for window in self.windows):
            raise ConfigError("a second pass may name only the columns of its call's quantiles", public=True)

    @functools.cached_property
    def sections(self) -> Mapping[str, Section]:
        """See ``_Pass``."""
        kind = _RefinementWithTails if self.call.is_grouped else Refinement
        sections = {}
        for source in filter(self.call.shares, self.call.sources):
            columns = columns_of(self.call, source)
            names = {column.name for column in columns}
            if windows := tuple(window for window in self.windows if window.column in names):
                sections[source] = kind(columns=columns, windows=windows)
        return sections

    @property
    def follows(self) -> Query:
        """The first pass."""
        return PooledValues(call=self.call)

    def matches(self, first: Mapping[str, Description], sum_P: I64) -> bool:
        """Return whether the sum of all answers describes the same values as the first pass."""
        return all(section.matches(first[source], own_P) for source, section, own_P in self._split(sum_P))

    def refine(self, first: Mapping[str, Description], sum_P: I64) -> dict[str, Tails]:
        """Add the finer histograms to the first pass, and return the tails by column, if rows have groups."""
        tails: dict[str, Tails] = {}
        for source, section, own_P in self._split(sum_P):
            section.refine(first[source], own_P)
            if isinstance(section, _RefinementWithTails):
                tails.update(section.tails(own_P))
        return tails
