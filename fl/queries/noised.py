"""Differentially private queries: each is a sum to which one record contributes a vector of L2 norm at most 1.

With patient-level privacy, each row is weighted by 1 / (its patient's number of rows), so all counts are of patients.
``fl.worker.privacy`` adds the noise.

Shape letters: N rows, K histogram knots of a column, P numbers of an answer.
"""

from __future__ import annotations

import abc
import dataclasses
import math
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

import numpy as np

from fl.arrays import F32, F64, I64, Arrays, vector_of
from fl.config import check_range, load, unknown
from fl.config.bounds import Range, check_bounds
from fl.errors import ConfigError, TaskError
from fl.metrics import risk_scores
from fl.privacy.noise import MAX_NORM
from fl.queries.base import KIND, QUERIES, Query
from fl.queries.distribution import BINS, QUANTILES, RANGE_QUANTILES, as_facts, display_value
from fl.secagg.vectors import vector_digest
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Column, Survey
from fl.tasks.interface.training import TrainingConfig

UNIT = 2**12
"""A noised sum is represented in units of 1 / ``UNIT`` records."""

SIGNIFICANT_SIGMAS, NEIGHBOUR_SIGMAS = 4.5, 1.0
"""In standard deviations of the noise: the threshold for a significant count, and the lower one for its neighbours."""

MAX_KNOT_SPACING = 1.25
"""Widest spacing of knots, in standard deviations, at which the standard deviation is still known to about 10 %."""

MIN_INCLUDED_FRACTION = 0.8
"""Smallest fraction of a column's values that must be in significant counts for its statistics to be reported."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Noised(Query):
    """A query that is only answered with noise. The first number of an answer counts its records or patients."""

    kind: ClassVar[str] = "noised"

    @property
    def subjects(self) -> tuple[str, ...]:
        """Empty: each sum has fresh noise, so the difference of two sums reveals no more than was charged."""
        return ()

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """Refuse, because this query has no exact answer."""
        raise ConfigError(f"the query {self.kind} is only answered with differential privacy", public=True)

    @abc.abstractmethod
    def bounded(
        self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None, protects: str, seed: int
    ) -> tuple[F64, int, int]:
        """Return the site's clipped sum, shape ``(P - 1,)``, its number of privacy units, and its number of rows."""

    @staticmethod
    def to_integers(total_P: F32, number: int) -> I64:
        """Convert a noised sum to the integers that ``read`` expects."""
        return np.concatenate([[number], np.rint(total_P[1:].astype(np.float64) * UNIT)]).astype(np.int64)

    def is_plausible(self, sum_P: I64, sites: int) -> bool:
        """Return whether the sum has at least one record per site."""
        return bool(sum_P[0] >= sites)


@dataclasses.dataclass(frozen=True, kw_only=True)
class NoisedEvaluation(Noised):
    """The mean metrics of one model over the sites' evaluation sets."""

    model: str
    """SHA-256 of its parameters."""
    metrics: tuple[str, ...]
    limits: tuple[float, ...]
    """The clipping limit of each metric."""
    score_bins: Annotated[int | None, Range(at_least=2, at_most=risk_scores.MAX_BINS)] = None
    """The bins per class of a score histogram that follows the metrics, for the AUROC; unset: there is none."""

    kind: ClassVar[str] = "noised evaluation"

    def __post_init__(self) -> None:
        if not 0 < len(self.metrics) == len(set(self.metrics)) == len(self.limits):
            raise ConfigError(
                "privacy.metric_limits names no metric to evaluate", hint="metric_limits = { clipped_loss = 5.0 }"
            )
        for limit in self.limits:
            check_range("privacy.metric_limits", limit, above=0)
        check_bounds(self)

    @property
    def size(self) -> int:
        """See ``Query``."""
        return 1 + len(self.metrics) + 2 * (self.score_bins or 0)

    def bounded(
        self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None, protects: str, seed: int
    ) -> tuple[F64, int, int]:
        """See ``Noised``."""
        from fl.tasks.per_example.metrics import sum_metrics, sum_scores
        from fl.tasks.per_example.records import Records

        if model is None or vector_digest(vector_of(model)).hex() != self.model:
            raise TaskError("the received model does not match the digest in the query", public=True)
        records = Records.of(task, site, "evaluation", protects)
        limits = dict(zip(self.metrics, self.limits, strict=True))
        found = sum_metrics(task, model, site, training, limits=limits, seed=seed, records=records)
        metric_divisor, histogram_divisor = risk_scores.divisors(len(limits), self.score_bins)
        vector = found.vector * (MAX_NORM / metric_divisor)
        if self.score_bins:
            scores = sum_scores(task, model, site, training, bins=self.score_bins, seed=seed, records=records)
            vector = np.concatenate([vector, scores.vector * (MAX_NORM / histogram_divisor)])
        return vector, len(records), len(records.owners_N)

    def read(self, sum_P: I64, noise: float = 0.0) -> dict[str, Any]:
        """Return the metrics with their standard deviations, given the standard deviation ``noise`` of the sum."""
        limits = np.array(self.limits)
        metric_divisor, histogram_divisor = risk_scores.divisors(len(limits), self.score_bins)
        totals, counts = np.split(sum_P[1:] / UNIT, [len(limits)])
        units = limits * metric_divisor / sum_P[0]
        means = np.clip(totals * units, 0, limits)
        found: dict[str, Any] = {
            "rows": int(sum_P[0]),
            "metrics": dict(zip(self.metrics, means.tolist(), strict=True)),
            "noise": dict(zip(self.metrics, (noise * units).tolist(), strict=True)),
        }
        if self.score_bins:
            negatives_K, positives_K = counts.reshape(2, -1) * histogram_divisor
            scores = risk_scores.RiskScores(negatives_K, positives_K, noise * histogram_divisor)
            if obstacle := scores.obstacle():
                found["metrics"]["auroc"], found["undefined"] = None, {"auroc": obstacle}
            else:
                found["metrics"]["auroc"], found["noise"]["auroc"] = scores.auroc()
        return found


@dataclasses.dataclass(frozen=True, kw_only=True)
class NoisedStatistics(Noised):
    """A noised histogram of each column, from which all other statistics are derived.

    Each value is split linearly between the two nearest fixed knots, which preserves the mean.
    """

    columns: tuple[Column, ...]
    scale: dict[str, Any]
    """Approximate mean and standard deviation by column, where known; these columns get closer knots."""

    kind: ClassVar[str] = "noised statistics"

    def __post_init__(self) -> None:
        for column in self.columns:  # with unsorted knots, the bin of one value would depend on the previous value
            if not (np.diff(self._knots(column)) > 0).all():
                raise ConfigError(f"task.scale.{column.name} must be a mean and a positive standard deviation")

    @property
    def size(self) -> int:
        """See ``Query``."""
        return 1 + sum(1 + len(self._knots(column)) for column in self.columns)

    def bounded(
        self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None, protects: str, seed: int
    ) -> tuple[F64, int, int]:
        """See ``Noised``."""
        survey = task.survey(site)
        if survey.unreadable or survey.columns != self.columns:
            raise TaskError("; ".join(survey.unreadable) or "the site's columns differ from the query's")
        owners_N = privacy_units(survey, protects)
        rows_of = np.bincount(owners_N)
        weights_N = MAX_NORM / math.sqrt(max(1, len(self.columns))) / rows_of[owners_N]
        parts = [_histogram(self._knots(column), survey.values[column.name], weights_N) for column in self.columns]
        return np.concatenate([np.zeros(0), *parts]), len(rows_of), survey.rows

    def read(self, sum_P: I64, noise: float = 0.0) -> dict[str, Any]:
        """As ``Statistics.read``, with the standard deviation of each count, given that of the sum."""
        rows, root, columns = int(sum_P[0]), math.sqrt(len(self.columns)), []
        rest = sum_P[1:] / UNIT * root
        for column in self.columns:
            knots_K = self._knots(column)
            counts, rest = np.split(rest, [1 + len(knots_K)])
            missing, *found = np.clip(np.rint(counts), 0, rows).astype(int).tolist()
            facts: dict[str, Any] = {
                "name": column.name,
                "kind": column.kind,
                "count": rows - missing,
                "missing": missing,
            }
            if column.kind in ("number", "date"):
                facts |= _distribution(column, knots_K, counts[1:], noise * root, rows - missing)
            else:
                facts["values"] = dict(zip(column.values, found, strict=False))
                facts |= {} if column.kind == "yes_no" else {"other": found[-1]}
            columns.append(facts)
        return {"rows": rows, "people": None, "columns": columns, "noise": noise * root}

    def _knots(self, column: Column) -> F64:
        """Return a column's knots, ascending, shape ``(K,)``. Values beyond them are clipped."""
        if column.kind not in ("number", "date"):
            return np.arange(len(column.values) + 1.0)
        if column.name in self.scale:
            mean, deviation = map(float, self.scale[column.name])
            return mean + deviation * np.linspace(-6, 6, 25)
        positive = 2.0 ** np.arange(-12, 31.1, 0.25)
        return np.concatenate([-positive[::-1], [0.0], positive])


def noised_query_of(options: Mapping[str, Any]) -> Noised:
    """Deserialise the query of a private request.

    Raises:
        ConfigError: If the query has no differentially private form.
    """
    kinds = {cls.kind: cls for cls in QUERIES.values() if issubclass(cls, Noised) and cls is not Noised}
    kind = str(options.get(KIND))
    if kind not in kinds:
        raise unknown("query", kind, kinds)
    return load(kinds[kind], {key: value for key, value in options.items() if key != KIND}, table=kind)


def privacy_units(survey: Survey, protects: str) -> I64:
    """Return the index of each row's record or patient, shape ``(N,)``.

    Raises:
        TaskError: If patients are protected, but the survey does not identify them.
    """
    if protects != "patient":
        return np.arange(survey.rows)
    if survey.groups is None:
        raise TaskError(
            'privacy.protects is "patient", but the task\'s survey does not identify the patient of each row',
            hint="set task.group to the column that identifies patients",
            public=True,
        )
    return np.unique(survey.groups, return_inverse=True)[1]


def _histogram(knots_K: F64, values_N: F64, weights_N: F64) -> F64:
    """Return the weight of the missing values, followed by the weight at each knot. Each row is counted once."""
    number = len(knots_K)
    place_N = 1 + np.clip(np.interp(values_N, knots_K, np.arange(number)), 0, number - 1)
    place_N[np.isnan(values_N) | np.isnan(place_N)] = 0
    below_N, above_N = place_N.astype(np.int64), place_N % 1
    found = np.bincount(below_N, weights_N * (1 - above_N), number + 2)
    return (found + np.bincount(below_N + 1, weights_N * above_N, number + 2))[:-1].astype(np.float64)


def _above_noise(counts_K: F64, noise: float) -> F64:
    """Zero the counts that may be pure noise, because one at a distant knot would dominate the mean."""
    is_likely = counts_K > NEIGHBOUR_SIGMAS * noise
    stretch_K = np.cumsum(~is_likely)
    return np.where(is_likely & np.isin(stretch_K, stretch_K[counts_K > SIGNIFICANT_SIGMAS * noise]), counts_K, 0.0)


def _distribution(column: Column, knots_K: F64, noisy_K: F64, noise: float, count: int) -> dict[str, Any]:
    """The statistics that the counts at the knots determine.

    Statistics that would only reflect the knots are omitted, and ``omitted`` gives the cause: ``noise`` hides too many
    values, values were ``clipped`` to an outermost knot, or the knots are too ``coarse`` for the column's spread.
    """
    counts_K = _above_noise(noisy_K, noise)
    total = float(counts_K.sum())
    if not total or total < MIN_INCLUDED_FRACTION * count - SIGNIFICANT_SIGMAS * noise:
        return {"omitted": "noise"} if count > 0 else {}
    mean = float(np.average(knots_K, weights=counts_K / total))
    borders = np.concatenate([knots_K[:1], (knots_K[1:] + knots_K[:-1]) / 2, knots_K[-1:]])
    cumulative = np.concatenate([[0.0], np.cumsum(counts_K)])

    def quantile(share: float) -> float:
        value = float(np.interp(share * total, cumulative, borders))
        nearest = knots_K[np.abs(knots_K - value).argmin()]
        return value if nearest else 0.0  # a column with many zeros is not slightly negative

    # In units of the widest spacing, so that squares neither overflow nor vanish.
    spacings_K = np.gradient(knots_K)
    unit = float(spacings_K.max())
    spacing = unit * math.sqrt(np.average((spacings_K / unit) ** 2, weights=counts_K))
    variance = np.average(((knots_K - mean) / unit) ** 2, weights=counts_K)
    # Sharing a value between two knots adds a sixth of their squared distance to the variance, on average.
    deviation = unit * math.sqrt(max(0.0, variance - (spacing / unit) ** 2 / 6))
    is_coarse = spacing > MAX_KNOT_SPACING * deviation
    clipped_below, clipped_above = (noisy_K[end] > SIGNIFICANT_SIGMAS * noise for end in (0, -1))
    if clipped_below or clipped_above:
        lower_bound = knots_K[1] if clipped_below else -math.inf
        upper_bound = knots_K[-2] if clipped_above else math.inf
        inside = {share: quantile(share) for share in QUANTILES if lower_bound < quantile(share) < upper_bound}
        is_resolved = len(inside) == len(QUANTILES) and inside[0.75] - inside[0.25] > spacing
        limits = [display_value(column, knots_K[end]) for end in (0, -1)]
        return as_facts(column, quantiles=inside if is_resolved else None) | {"omitted": "clipped", "range": limits}
    if is_coarse:
        first, last = np.flatnonzero(counts_K)[[0, -1]]
        limits = [
            display_value(column, knots_K[place]) for place in (max(first - 1, 0), min(last + 1, len(knots_K) - 1))
        ]
        return as_facts(column, mean=mean if abs(mean) > spacing else None) | {"omitted": "coarse", "range": limits}
    edges = np.linspace(quantile(RANGE_QUANTILES[0]), quantile(RANGE_QUANTILES[1]), BINS + 1)
    counts = np.diff([0.0, *np.interp(edges[1:-1], borders, cumulative), total])
    return as_facts(
        column,
        mean=mean,
        deviation=deviation,
        quantiles={share: quantile(share) for share in QUANTILES},
        bins=[(edges[place], edges[place + 1], round(counts[place])) for place in range(BINS)],
    )
