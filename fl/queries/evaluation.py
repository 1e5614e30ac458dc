"""Federated evaluation: a model's metrics, pooled over the evaluation sets of all sites."""

from __future__ import annotations

import abc
import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays, vector_of
from fl.config import to_dict
from fl.errors import RunError, TaskError
from fl.metrics import combining, decisions, example_parts, pooled, score_bins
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
class ModelQuery(Query):
    """A query that evaluates one model."""

    model: str
    """SHA-256 of its parameters, so that all sites evaluate the same one."""
    score_edges: dict[str, tuple[float, ...]] | None = None
    """The bins of the scores, unless they are the default ones; see ``fl.metrics.score_bins``."""
    threshold: float | None = None
    """The model's operating point, if it has one."""
    is_test: bool | None = None
    """Whether the sites use their test sets. The request's ``Site`` then has that split."""

    def evaluate(
        self,
        task: Task,
        site: Site,
        training: TrainingConfig,
        model: Arrays | None,
        asked: Sequence[str],
        *,
        personalised: bool = False,
    ) -> EvaluationResult:
        """Evaluate a model on a site's evaluation set, with the task's metrics and the ``asked`` ones.

        Raises:
            TaskError: If the model does not have the query's digest, or the site's data does not match the task.
        """
        from fl.tasks.personalisation.site import evaluate

        if model is None or vector_digest(vector_of(model)).hex() != self.model:
            raise TaskError("the received model does not match the digest in the query", public=True)
        if isinstance(task, SelfEvaluating):
            measure = functools.partial(task.evaluate_at_site, model, site, asked)
        else:
            training = dataclasses.replace(training, metrics=tuple(asked))
            measure = functools.partial(evaluate, task, model, site, training, personalised=personalised)
        with score_bins.using(self.score_edges):
            return at_threshold(self.threshold, measure)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Evaluation(ModelQuery):
    """The loss and metrics of one model. Its sums cover the range of float64, so they are exact in any unit."""

    metrics: tuple[str, ...]
    """The task's own metrics; those that a task does not have are omitted."""
    asked: tuple[str, ...] = ()
    """The metrics that are not means; see ``fl.metrics.pooled``."""
    classes: int = 0
    """The model's number of classes, if the ``asked`` metrics depend on it."""
    personalised: bool | None = None
    """Whether each site evaluates the personalised model that it built from this one."""
    counts_own_scores: bool | None = None
    """Whether the answer has the sum ``OWN_SCORES``."""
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
        return ("personalised " * bool(self.personalised) + subject_of(self.model, is_test=self.is_test),)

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
        return pooled.layout(self.asked, self.classes) | ({pooled.OWN_SCORES: True} if self.counts_own_scores else {})

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        with suppression.counting_people(task, site) as people:
            found = self.evaluate(task, site, training, model, self.asked, personalised=bool(self.personalised))
        if (min_cell := suppression.min_cell_of(site)) > 1:
            suppression.check_size(Survey(rows=found.num_examples), min_cell)
            found = suppression.suppress_evaluation(
                found, self.asked, min_cell, is_masked=site.access.is_masked, people=people
            )
        number = found.num_examples
        own = combining.to_sums(self.metrics, number, found.metrics, found.sums)
        finite = {name: value for name, value in found.sums.items() if math.isfinite(value)}
        finite[pooled.OWN_SCORES] = found.has_own_scores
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


def subject_of(model: str, *, is_test: bool | None) -> str:
    """Return the subject of the sums about a model. Those of its test cover other rows, so their sites may differ."""
    return f"{'the test of ' if is_test else ''}model {model[:16]}"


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


def at_threshold(threshold: float | None, evaluate: Callable[[], EvaluationResult]) -> EvaluationResult:
    """Call an evaluation that has ``decisions.METRICS``. With a threshold, that replaces the task's accuracy too."""
    with decisions.using(threshold):
        result = evaluate()
    if threshold is None:
        return result
    total = sum(pooled.by_class(result.sums, "there").values())
    metrics = {name: value for name, value in result.metrics.items() if name != "accuracy"}
    if total:
        hits = sum(pooled.by_class(result.sums, "hit").values())
        metrics["accuracy"] = math.nan if result.sums.get(pooled.BAD) else hits / total
    if total and (examples := example_parts.for_values()):
        hits_N = np.concatenate([cells["actual"] == cells["predicted"] for cells in examples.cells])
        examples.values.pop("accuracy", None)
        in_order_of_cells = examples.values if examples.loop_values is None else examples.loop_values
        in_order_of_cells["accuracy"] = hits_N.astype(np.float64), np.ones(len(hits_N))
    sums = {name: value for name, value in result.sums.items() if not name.startswith("accuracy/")}
    return dataclasses.replace(result, metrics=metrics, sums=sums)
