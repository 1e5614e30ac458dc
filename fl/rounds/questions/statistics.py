"""The distribution of each column over all sites: counts, mean, deviation, quantiles, a histogram, categories.

No minimum and no maximum of a site is in an answer, only how many of its values fall into each bucket of a grid that
all columns share. Sums are in fixed point, so that those of all sites add up exactly in any order.

Shape letters: N values, B buckets.
"""

from __future__ import annotations

import dataclasses
import datetime
import math
from collections.abc import Callable, Iterator
from fractions import Fraction
from functools import partial
from typing import Any, ClassVar

import numpy as np

from fl.arrays import F64, I64, Arrays
from fl.errors import TaskError
from fl.rounds.questions import grid
from fl.rounds.questions.base import HEAD, Question
from fl.rounds.questions.digits import COUNT, digits_of, number_of
from fl.tasks.base import Site, Task
from fl.tasks.survey import Column
from fl.tasks.training import TrainingConfig

UNIT = 30
"""A sum is counted in ``2**-30``, about a thousand-millionth, and a sum of squares in the square of that."""
SUM, SQUARES = 9, 14
"""Digits of the sum of a column, and of the sum of its squares."""
QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)
BINS, ENDS = 10, (0.01, 0.99)
"""Of a histogram: its bins, and between which quantiles they lie. What is beyond counts in the outer ones."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Statistics(Question):
    """What the columns of all sites together look like."""

    columns: tuple[Column, ...]

    kind: ClassVar[str] = "statistics"
    buckets: ClassVar[int] = grid.BUCKETS

    @property
    def size(self) -> int:
        """Rows, people, and the numbers of each column."""
        return HEAD + sum(map(self._size, self.columns))

    @property
    def subjects(self) -> tuple[str, ...]:
        """The columns."""
        return tuple(column.name for column in self.columns)

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Question``."""
        survey = task.survey(site)
        if survey.unreadable:
            raise TaskError("; ".join(survey.unreadable), public=True)
        if survey.columns != self.columns:
            raise TaskError("this site understands the columns of the run file in another way", public=True)
        parts = [np.array(self.head(survey.rows, survey.people), np.int64)]
        parts += [_counted(column, survey.values[column.name])[: self._size(column)] for column in self.columns]
        return np.concatenate(parts)

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Question``."""
        (rows, people), place, columns = self.examples(sum_P), HEAD, []
        for column in self.columns:
            columns.append(_read(column, sum_P[place : place + self._size(column)], rows))
            place += self._size(column)
        return {"rows": rows, "people": people, "columns": columns}

    def _size(self, column: Column) -> int:
        """How many numbers a column takes: what is missing, and its moments and grid, or its values and the others."""
        return COUNT + (SUM + SQUARES + self.buckets if _is_number(column) else COUNT * (len(column.values) + 1))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Moments(Statistics):
    """No more than one scale for all takes: no grid, so no quantiles. The mean of dates is a number of days."""

    kind: ClassVar[str] = "moments"
    buckets: ClassVar[int] = 0


def _is_number(column: Column) -> bool:
    return column.kind in ("number", "date")


def _counted(column: Column, values_N: F64) -> I64:
    known_N = values_N[~np.isnan(values_N)]
    missing = digits_of(len(values_N) - len(known_N), COUNT)
    if not _is_number(column):
        found = np.bincount(known_N.astype(np.int64), minlength=len(column.values) + 1).tolist()
        return np.array([*missing, *(digit for count in found for digit in digits_of(count, COUNT))], np.int64)
    known_N = np.clip(known_N, -grid.LARGEST, grid.LARGEST)
    return np.concatenate([np.array([*missing, *_moments(known_N)], np.int64), grid.counts(known_N)])


def _moments(values_N: F64) -> Iterator[int]:
    """The digits of the sum and of the sum of squares.

    The latter is put together from the deviation about the site's own mean, so that no digits are lost where a column
    is far from 0 and hardly varies.
    """
    number = len(values_N)
    total = round(Fraction(math.fsum(values_N)) * 2**UNIT)
    squares = 0
    if number:
        about_mean = float(np.square(values_N - total / 2**UNIT / number).sum())
        squares = round(Fraction(about_mean) * 4**UNIT) + total * total // number
    yield from digits_of(total, SUM)
    yield from digits_of(squares, SQUARES)


def _read(column: Column, sum_P: I64, rows: int) -> dict[str, Any]:
    """What the numbers of a column say."""
    missing, rest = number_of(sum_P[:COUNT]), sum_P[COUNT:]
    facts = {"name": column.name, "kind": column.kind, "count": rows - missing, "missing": missing}
    if _is_number(column):
        return facts | (_distribution(column, rest, rows - missing) if rows > missing else {})
    found = [number_of(rest[start : start + COUNT]) for start in range(0, len(rest), COUNT)]
    others = {} if column.kind == "yes_no" else {"other": found[-1]}  # yes and no have no third
    return {**facts, "values": dict(zip(column.values, found, strict=False)), **others}


def _distribution(column: Column, sum_P: I64, count: int) -> dict[str, Any]:
    total, squares = number_of(sum_P[:SUM]), number_of(sum_P[SUM : SUM + SQUARES])
    counts_B = np.maximum(sum_P[SUM + SQUARES :], 0)
    variance = max(0, squares - total * total // count) / max(1, count - 1)
    mean, deviation = total / 2**UNIT / count, math.sqrt(variance) / 2**UNIT
    if not len(counts_B):
        return {"mean": mean, "deviation": deviation}
    shown: Callable[[float], Any] = partial(_day, column.since) if column.kind == "date" else float
    return {
        "mean": shown(mean),
        "deviation": deviation,
        "quantiles": {
            f"{share:g}": shown(value)
            for share, value in zip(QUANTILES, grid.quantiles(counts_B, QUANTILES), strict=True)
        },
        "histogram": [[shown(low), shown(high), number] for low, high, number in _histogram(counts_B)],
    }


def _histogram(counts_B: I64) -> list[tuple[float, float, int]]:
    """From, to and how many, for bins of one width."""
    low, high = grid.quantiles(counts_B, ENDS)
    if not low < high:
        return [(low, high, int(counts_B.sum()))]
    edges = np.linspace(low, high, BINS + 1)
    place_B = np.clip(np.searchsorted(edges, grid.middles(), side="right") - 1, 0, BINS - 1)
    found = np.bincount(place_B, weights=counts_B, minlength=BINS)
    return [(float(edges[i]), float(edges[i + 1]), int(found[i])) for i in range(BINS)]


def _day(since: str, days: float) -> str:
    start = datetime.date.fromisoformat(since)
    least, most = (edge.toordinal() - start.toordinal() for edge in (datetime.date.min, datetime.date.max))
    return str(start + datetime.timedelta(days=min(max(round(days), least), most)))
