"""Federated evaluation: a model's metrics, pooled over the evaluation sets of all sites."""

from __future__ import annotations

import abc
import dataclasses
import math
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays, vector_of
from fl.config import to_dict
from fl.errors import RunError, TaskError
from fl.metrics import pooled
from fl.queries import suppression
from fl.queries.base import HEAD, Query
from fl.queries.limbs import COUNT_DIGITS, FLOAT_SUM, FLOAT_UNIT, digits_of, fixed_point, number_of
from fl.secagg.vectors import vector_digest
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Survey
from fl.tasks.interface.training import TrainingConfig

if TYPE_CHECKING:
    from fl.tasks.trainer.loop import EvaluationResult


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
    """The metrics that are means over examples; those that a task does not have are omitted."""
    asked: tuple[str, ...] = ()
    """The metrics that are not means; see ``fl.metrics.pooled``."""
    classes: int = 0
    """The model's number of classes, if the ``asked`` metrics depend on it."""
    personalised: bool | None = None
    """Whether each site evaluates the personalised model that it built from this one."""
    version: int = 2

    kind: ClassVar[str] = "evaluation"
    is_short: ClassVar[bool] = True

    @property
    def size(self) -> int:
        """See ``Query``."""
        return HEAD + self._metric_size * len(self.metrics) + self._sums_size

    @property
    def subjects(self) -> tuple[str, ...]:
        """The model. Answers about different models cannot be used for a differencing attack."""
        return (f"{'personalised ' * bool(self.personalised)}model {self.model[:16]}",)

    @property
    def _names(self) -> tuple[str, ...]:
        return pooled.masked_names(self.asked, self.classes)

    @property
    def _metric_size(self) -> int:
        """Integers per metric: the examples with a finite value, those without, and the sum."""
        return 2 * COUNT_DIGITS + FLOAT_SUM

    @property
    def _is_count(self) -> dict[str, bool]:
        """The sums behind the ``asked`` metrics. ``masked_names`` lists each digit of a sum that is not a count."""
        return {name.partition("~")[0]: "~" not in name for name in self._names}

    @property
    def _sums_size(self) -> int:
        return sum(COUNT_DIGITS if is_count else FLOAT_SUM for is_count in self._is_count.values())

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        with suppression._counting_people(task, site) as people:
            found = evaluate_model(
                task, site, training, model, digest=self.model, asked=self.asked, personalised=bool(self.personalised)
            )
        if (min_cell := suppression.min_cell_of(site)) > 1:
            suppression.check_size(Survey(rows=found.num_examples), min_cell)
            found = suppression.suppress_evaluation(
                found, self.asked, min_cell, is_masked=site.access.is_masked, people=people
            )
        number = found.num_examples
        numbers = self.head(number, None)
        for name in self.metrics:
            value = found.metrics.get(name)
            is_good = value is not None and math.isfinite(value)
            total = round(Fraction(value) * number * 2**FLOAT_UNIT) if value is not None and is_good else 0
            numbers += digits_of(number if is_good else 0, COUNT_DIGITS)
            numbers += digits_of(number if value is not None and not is_good else 0, COUNT_DIGITS)
            numbers += digits_of(total, FLOAT_SUM)
        if self.asked:
            numbers += self._encode_sums(found.sums, number)
        return np.array(numbers, np.int64)

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Query``; a metric that is undefined, or not finite at a site, is ``None``."""
        (rows, _), rest = self.examples(sum_P), sum_P[HEAD:]
        metrics: dict[str, float | None] = {}
        for name in self.metrics:
            *parts, rest = np.split(rest, (COUNT_DIGITS, 2 * COUNT_DIGITS, self._metric_size))
            good, bad, total = map(number_of, parts)
            if good or bad:
                metrics[name] = _quotient(total, good << FLOAT_UNIT, name) if good and not bad else None
        result = {"rows": rows, "metrics": metrics}
        if self.asked and rows > 0:
            sums = self._pooled_sums(sum_P)
            for name, value in pooled.values(self.asked, sums).items():
                metrics[name] = value if math.isfinite(value) else None
            if undefined := pooled.undefined_causes(self.asked, sums):
                result["undefined"] = undefined
            if tables := pooled.tables(self.asked, sums):
                result["tables"] = to_dict(tables)
        return result

    def _pooled_sums(self, sum_P: I64) -> dict[str, float]:
        """Return the sums behind the ``asked`` metrics."""
        rows = self.examples(sum_P)[0]
        start = HEAD + self._metric_size * len(self.metrics)
        return self._decode_sums(sum_P[start:]) if self.asked and rows > 0 else {}

    def _encode_sums(self, sums: Mapping[str, float], rows: int) -> list[int]:
        finite = {name: value for name, value in sums.items() if math.isfinite(value)}
        if len(finite) < len(sums):
            finite[pooled.BAD] = rows
        numbers = []
        for name, is_count in self._is_count.items():
            value = float(finite.get(name, 0))
            numbers += digits_of(round(value), COUNT_DIGITS) if is_count else digits_of(fixed_point(value), FLOAT_SUM)
        return numbers

    def _decode_sums(self, numbers: I64) -> dict[str, float]:
        sums, start = {}, 0
        for name, is_count in self._is_count.items():
            end = start + (COUNT_DIGITS if is_count else FLOAT_SUM)
            if total := number_of(numbers[start:end]):
                sums[name] = total if is_count else _quotient(total, 1 << FLOAT_UNIT, name)
            start = end
        return sums


def _quotient(total: int, divisor: int, name: str) -> float:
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
