"""The second pass of an evaluation: each site's sum of squared influences, from which the centre computes intervals."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays
from fl.errors import ConfigError, TaskError
from fl.metrics import pooled, unit_influence
from fl.metrics.unit_influence import Influence
from fl.protocol.operations import INTERVALS
from fl.queries import suppression
from fl.queries.base import HEAD, Query
from fl.queries.evaluation import ModelQuery, quotient, subject_of
from fl.queries.limbs import COUNT_DIGITS, FLOAT_SUM, FLOAT_UNIT, digit_array, digits_of, fixed_point, number_of
from fl.queries.observation import OTHER_EXAMPLES, Observation, StoredInfluences, observe
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Survey
from fl.tasks.interface.training import TrainingConfig

MAX_METRICS = 1000


class Writer:
    """Encodes an answer as digits, after its number of rows."""

    def __init__(self, rows: int) -> None:
        self._parts = [np.array(Query.head(rows, None), np.int64)]

    def count(self, value: int) -> None:
        self._parts.append(np.array(digits_of(value, COUNT_DIGITS), np.int64))

    def number(self, value: float) -> None:
        self._parts.append(digit_array(fixed_point(float(value)), FLOAT_SUM))

    def answer(self) -> I64:
        return np.concatenate(self._parts)


class Reader:
    """Decodes the sum of ``Writer``'s answers, in the same order."""

    def __init__(self, sum_P: I64) -> None:
        self.rows = Query.examples(sum_P)[0]
        self._rest = sum_P[HEAD:]

    def count(self) -> int:
        return self._take(COUNT_DIGITS)

    def number(self) -> float:
        return quotient(self._take(FLOAT_SUM), 1 << FLOAT_UNIT, "a variance")

    def _take(self, size: int) -> int:
        digits, self._rest = np.split(self._rest, [size])
        return number_of(digits)


def check_totals(totals: Mapping[str, float]) -> None:
    """Raise a ``ConfigError`` unless a query's pooled sums are finite, and its histograms have counts."""
    are_counts = all(value >= 0 for name, value in totals.items() if suppression.HISTOGRAM.fullmatch(name))
    if not (are_counts and all(map(math.isfinite, totals.values()))):
        raise ConfigError("the query has invalid pooled sums", public=True)


@dataclasses.dataclass(frozen=True, kw_only=True)
class SquaredInfluences(ModelQuery):
    """For each metric of one model, and for its difference from another model's."""

    metrics: tuple[str, ...]
    asked: tuple[str, ...] = ()
    """The pooled metrics of the first pass."""
    totals: dict[str, float]
    """The pooled sums of the first pass, from which each site derives placements and influences."""
    is_kept: bool = False
    """Whether the site stores the influences for the next query. The name is sent to the sites."""
    other: str | None = None
    """The model whose stored influences are subtracted."""
    version: int = 2

    kind: ClassVar[str] = INTERVALS

    def __post_init__(self) -> None:
        check_totals(self.totals)
        if len(self.metrics) > MAX_METRICS:
            raise ConfigError("the query for intervals has too many metrics", public=True)

    @property
    def size(self) -> int:
        per_metric = 5 * COUNT_DIGITS + FLOAT_SUM * (2 if self.other else 1)
        return HEAD + 2 * COUNT_DIGITS + per_metric * len(self.metrics)

    @property
    def subjects(self) -> tuple[str, ...]:
        """Both models, because the answer is about both."""
        return tuple(subject_of(digest, is_test=self.is_test) for digest in (self.model, self.other) if digest)

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        evaluate = functools.partial(self.evaluate, task, site, training, model, self.asked)
        observation = observe(task, site, self.asked, evaluate)
        num_units = observation.rows.num_units
        min_cell = suppression.min_cell_of(site)
        suppression.check_size(Survey(rows=num_units), min_cell)
        concealed = _revealing_matrix(self.asked, observation, site)
        influences = {name: it for name, it in self._influences(observation, site) if name not in concealed}
        earlier = self._earlier(observation, site)
        if self.is_kept:
            StoredInfluences(model=self.model, alignment=observation.alignment(), influences=influences).save(
                site.state
            )
        writer = Writer(observation.result.num_examples)
        writer.count(num_units)
        writer.count(int(observation.has_patients))
        nothing = Influence(np.zeros(num_units), 0, is_proportion=True)
        for name in self.metrics:
            own = influences.get(name, nothing)
            writer.count(int(name not in influences))
            writer.count(int(name in concealed))
            writer.count(own.num_informative if own.num_informative >= min_cell else 0)
            writer.count(int(not own.is_proportion))
            writer.count(int(name in observation.varying))
            writer.number(float(own.values_U @ own.values_U))
            if earlier:
                differences_U = own.values_U - earlier.influences.get(name, nothing).values_U
                writer.number(float(differences_U @ differences_U))
        return writer.answer()

    def read(self, sum_P: I64) -> dict[str, Any]:
        reader = Reader(sum_P)
        found = {"rows": reader.rows, "units": reader.count(), "sites_with_patients": reader.count()}
        metrics = {}
        for name in self.metrics:
            metrics[name] = {
                "sites_without_values": reader.count(),
                "sites_without_matrix": reader.count(),
                "informative": reader.count(),
                "is_proportion": not reader.count(),
                "is_varying": bool(reader.count()),
                "squares": reader.number(),
                "paired_squares": reader.number() if self.other else None,
            }
        return {**found, "metrics": metrics}

    def _influences(self, observation: Observation, site: Site) -> Iterator[tuple[str, Influence]]:
        """Yield the influences on the metrics. A site has none on a metric whose counts it has withheld."""
        rows = observation.rows
        withheld = _withheld_metrics(self.asked, observation.result.sums, observation.people, site)
        for name in self.metrics:
            if name in withheld:
                yield name, Influence(np.zeros(rows.num_units), 0, is_proportion=True)
            elif influence := unit_influence.of_metric(name, self.asked, rows, self.totals):
                yield name, influence

    def _earlier(self, observation: Observation, site: Site) -> StoredInfluences | None:
        if self.other is None:
            return None
        earlier = StoredInfluences.read(site.state, self.other)
        if earlier is None:
            raise TaskError("the site has lost its values of the first model", hint="repeat the query", public=True)
        if earlier.alignment != observation.alignment():
            raise TaskError(OTHER_EXAMPLES, public=True)
        return earlier


def _revealing_matrix(asked: Sequence[str], observation: Observation, site: Site) -> set[str]:
    """Return the metrics whose unmasked sum of squares would depend on a small cell of the confusion matrix."""
    smallest = suppression.smallest_matrix_cell(observation.rows.cells, observation.people)
    if site.access.is_masked or not 0 < smallest < suppression.min_cell_of(site):
        return set()
    return set(unit_influence.OF_MATRIX).intersection(pooled.of_classes(asked, observation.result.sums))


def _withheld_metrics(asked: Sequence[str], sums: pooled.Sums, people: suppression.People, site: Site) -> set[str]:
    """Return the metrics of classes whose counts ``suppress_sums`` removes from a site's sums."""
    min_cell = suppression.min_cell_of(site)
    sent = suppression.suppress_sums(sums, min_cell, is_masked=site.access.is_masked, people=people)
    withheld: set[str] = set()
    if not any(map(suppression.HISTOGRAM.fullmatch, sent)):
        withheld.update(unit_influence.OF_HISTOGRAMS)
    if not any(map(suppression.CONFUSION.fullmatch, sent)):
        withheld.update(unit_influence.OF_CONFUSION)
    return withheld.intersection(pooled.of_classes(asked, sums))
