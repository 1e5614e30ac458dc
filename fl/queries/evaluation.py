"""Federated evaluation: a model's metrics, pooled over the evaluation sets of all sites."""

from __future__ import annotations

import abc
import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays, vector_of
from fl.config import to_dict
from fl.errors import RunError, TaskError
from fl.metrics import combining, pooled, score_bins
from fl.protocol import metric_parts
from fl.protocol.contributors import Part
from fl.queries import suppression
from fl.queries.base import HEAD, Query
from fl.queries.limbs import COUNT_DIGITS, FLOAT_SUM, FLOAT_UNIT, digits_of, fixed_point, number_of
from fl.secagg.vectors import vector_digest
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Survey
from fl.tasks.interface.training import TrainingConfig

if TYPE_CHECKING:
    from fl.tasks.trainer.loop import EvaluationResult


Layout = dict[str, bool]
"""The sums of an answer in their order, and whether each is a count."""


class SelfEvaluating(abc.ABC):
    """A task whose model is not a network, and which therefore evaluates the model itself."""

    @abc.abstractmethod
    def evaluate_at_site(self, model: Arrays, site: Site, asked: Sequence[str]) -> EvaluationResult:
        """Evaluate a model on a site's evaluation set, with the task's metrics and the ``asked`` ones."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Evaluation(Query):
    """The loss and metrics of one model. Its sums cover the range of float64, so they are exact in any unit."""

    model: str
    """SHA-256 of its parameters, so that all sites evaluate the same one."""
    metrics: tuple[str, ...]
    """The task's own metrics; those that a task does not have are omitted."""
    asked: tuple[str, ...] = ()
    """The metrics that are not means; see ``fl.metrics.pooled``."""
    classes: int = 0
    """The model's number of classes, if the ``asked`` metrics depend on it."""
    personalised: bool | None = None
    """Whether each site evaluates the personalised model that it built from this one."""
    score_edges: dict[str, tuple[float, ...]] | None = None
    """Finer bins for a further pass; see ``fl.metrics.score_bins``."""
    version: int = 3

    kind: ClassVar[str] = "evaluation"
    is_short: ClassVar[bool] = True

    @property
    def size(self) -> int:
        """See ``Query``."""
        return HEAD + _size(self._own_layout) + _size(self._pooled_layout)

    @property
    def subjects(self) -> tuple[str, ...]:
        """The model. Answers about different models cannot be used for a differencing attack."""
        return (f"{'personalised ' * bool(self.personalised)}model {self.model[:16]}",)

    @functools.cached_property
    def parts(self) -> Sequence[Part[int]]:
        """See ``Query``."""
        places = {}
        start = HEAD
        for name, is_count in (*self._own_layout.items(), *self._pooled_layout.items()):
            places[name] = range(start, start + (COUNT_DIGITS if is_count else FLOAT_SUM))
            start = places[name].stop
        return metric_parts.of_sums(places)

    @property
    def _own_layout(self) -> Layout:
        names = combining.sum_names(name for name in combining.own_names(self.metrics) if name not in self.asked)
        return {name: not name.endswith(("/above", "/below")) for name in names}

    @property
    def _pooled_layout(self) -> Layout:
        return pooled.layout(self.asked, self.classes)

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        with score_bins.using(self.score_edges), suppression.counting_people(task, site) as people:
            found = evaluate_model(
                task, site, training, model, digest=self.model, asked=self.asked, personalised=bool(self.personalised)
            )
        if (min_cell := suppression.min_cell_of(site)) > 1:
            suppression.check_size(Survey(rows=found.num_examples), min_cell)
            found = suppression.suppress_evaluation(
                found, self.asked, min_cell, is_masked=site.access.is_masked, people=people
            )
        number = found.num_examples
        own = combining.to_sums(self.metrics, number, found.metrics, found.sums)
        finite = {name: value for name, value in found.sums.items() if math.isfinite(value)}
        if not (found.sums.keys() - finite.keys()).isdisjoint(self._pooled_layout):
            finite[pooled.BAD] = number
        numbers = [*self.head(number, None), *_encode(self._own_layout, own), *_encode(self._pooled_layout, finite)]
        return np.array(numbers, np.int64)

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Query``; a metric that is undefined, or not finite at a site, is ``None``."""
        rows = self.examples(sum_P)[0]
        own = _decode(self._own_layout, sum_P[HEAD:])
        metrics = combining.from_sums(own)
        undefined = combining.undefined_ratios(own)
        result: dict[str, Any] = {"rows": rows}
        if self.asked and rows > 0:
            sums = self.pooled_sums(sum_P)
            metrics |= pooled.values(self.asked, sums)
            undefined |= pooled.undefined_causes(self.asked, sums)
            if tables := pooled.tables(self.asked, sums):
                result["tables"] = to_dict(tables)
        result["metrics"] = {name: value if math.isfinite(value) else None for name, value in metrics.items()}
        return result | ({"undefined": undefined} if undefined else {})

    def read_without(self, sum_P: I64, absent: Mapping[str, str]) -> dict[str, Any]:
        """See ``Query``."""
        result = self.read(sum_P)
        metrics = {name: math.nan if value is None else value for name, value in result["metrics"].items()}
        if causes := metric_parts.causes(metrics, result.get("undefined", {}), self.asked, absent):
            result["metrics"] |= {name: None for name in causes if name in result["metrics"]}
            result["undefined"] = result.get("undefined", {}) | causes
        return result

    def pooled_sums(self, sum_P: I64) -> dict[str, float]:
        """Return the sums behind the ``asked`` metrics, and those of the task's own."""
        own = _decode(self._own_layout, sum_P[HEAD:])
        ratios = {name: value for name, value in own.items() if name.endswith(("/above", "/below"))}
        return ratios | _decode(self._pooled_layout, sum_P[HEAD + _size(self._own_layout) :])


def _size(layout: Layout) -> int:
    return sum(COUNT_DIGITS if is_count else FLOAT_SUM for is_count in layout.values())


def _encode(layout: Layout, sums: Mapping[str, float]) -> list[int]:
    numbers = []
    for name, is_count in layout.items():
        value = float(sums.get(name, 0))
        numbers += digits_of(round(value), COUNT_DIGITS) if is_count else digits_of(fixed_point(value), FLOAT_SUM)
    return numbers


def _decode(layout: Layout, numbers: I64) -> dict[str, float]:
    """Return the sums that are not 0."""
    sums: dict[str, float] = {}
    start = 0
    for name, is_count in layout.items():
        end = start + (COUNT_DIGITS if is_count else FLOAT_SUM)
        if total := number_of(numbers[start:end]):
            sums[name] = total if is_count else quotient(total, 1 << FLOAT_UNIT, name)
        start = end
    return sums


def quotient(total: int, divisor: int, name: str) -> float:
    try:
        return total / divisor
    except OverflowError as err:
        raise RunError(f"overflow: the sum of {name} over all sites is beyond the range of float64") from err


def evaluate_model(
    task: Task,
    site: Site,
    training: TrainingConfig,
    model: Arrays | None,
    *,
    digest: str,
    asked: Sequence[str],
    personalised: bool = False,
) -> EvaluationResult:
    """Evaluate a model on a site's evaluation set, with the task's metrics and the ``asked`` ones.

    Raises:
        TaskError: If the model does not have this digest, or the site's data does not match the task.
    """
    from fl.tasks.personalisation.site import evaluate

    if model is None or vector_digest(vector_of(model)).hex() != digest:
        raise TaskError("the received model does not match the digest in the query", public=True)
    if isinstance(task, SelfEvaluating):
        return task.evaluate_at_site(model, site, asked)
    return evaluate(task, model, site, dataclasses.replace(training, metrics=tuple(asked)), personalised=personalised)
