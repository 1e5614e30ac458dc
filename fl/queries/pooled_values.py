"""The two passes for a script's call of ``pooled``. ``pooled_estimates`` derives the values from their sums.

A pass has a *section* for each distinct array of the call, which is that array's answer to a query of
``fl.queries.statistics``. The second pass is only for quantiles.

Shape letters: C columns, V values of a column, P numbers of an answer.
"""

from __future__ import annotations

import abc
import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays
from fl.errors import ConfigError, TaskError
from fl.protocol.contributors import Part
from fl.queries import suppression
from fl.queries.base import HEAD, Query
from fl.queries.grouped_rows import GroupedRefinement, GroupedStatistics, Tails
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

    @functools.cached_property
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
        waiting = task.waiting_call(site) if isinstance(task, Pooling) else None
        if waiting is None or waiting.call != self.call:
            hint = "make the same calls at each start of the script"
            raise TaskError("the script's next call of pooled is not the run's", hint=hint, public=True)
        data = waiting.data
        min_cell = suppression.min_cell_of(site)
        numbers = [np.array(self.head(len(data.people_N), data.num_people), np.int64)]
        for source, section in self.sections.items():
            survey = suppression.suppress_survey(self._survey(data, source, section.columns), min_cell)
            numbers.append(section.encode(survey, min_cell))
        return np.concatenate(numbers)

    def _survey(self, data: CallData, source: str, columns: tuple[Column, ...]) -> Survey:
        values_CV = data.values[source]
        num_values = values_CV.shape[1]
        identifiers, people_N = np.unique(data.people_N, return_inverse=True)
        groups_V = np.repeat(people_N, num_values // max(1, len(data.people_N)))
        return Survey(
            rows=num_values,
            people=len(identifiers),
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
        with_histograms = GroupedStatistics if self.call.is_grouped else Statistics
        return {
            source: (with_histograms if self.call.shares(source) else Moments)(columns=columns_of(self.call, source))
            for source in self.call.sources
        }

    def decode(self, sum_P: I64, absent: Mapping[str, str]) -> dict[str, Description]:
        """Decode the sum of all answers, for each array; raises as ``Statistics.decode`` does."""
        return {source: section.decode(own_P, absent) for source, section, own_P in self._split(sum_P)}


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
        kind = GroupedRefinement if self.call.is_grouped else Refinement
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
            if isinstance(section, GroupedRefinement):
                tails.update(section.tails(own_P))
        return tails
