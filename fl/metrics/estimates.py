"""Confidence intervals and comparisons, as journals, results and reports hold them.

``None`` stands for a number that is undefined or not finite, so that all of it is valid JSON.
"""

from __future__ import annotations

import dataclasses
import math

from fl.metrics import distributions
from fl.metrics.diagnostic import OF_MATRIX, RiskGroup
from fl.metrics.operating_point import OperatingPoint
from fl.system.text import counted

LEVEL = 0.95

MIN_UNITS = 5
"""With fewer patients or rows in a class, a standard error means little."""

UNDEFINED = "the metric is undefined or not finite"
NOT_BY_EXAMPLE = "the evaluation does not give each example's value and patient"
TOO_FEW = f"a class or the whole set has fewer than {MIN_UNITS} patients or rows"
SMALL_MATRIX = "a site withholds small counts of its confusion matrix (data.min_cell)"
NO_METRICS = "the sites revealed none of the task's metrics; with [secagg], list them in secagg.metrics of the run file"
VARYING_ORDER = "two evaluations of one model give the examples' values in another order, or other values"
NO_VARIATION = "all patients or rows give the same result"

FRACTIONS = ("accuracy", "auroc", "balanced_accuracy", "f1", *OF_MATRIX)
"""The built-in metrics whose intervals are cut at 0 and 1."""
OF_DECISIONS = frozenset(FRACTIONS) - {"auroc"}
"""Those that a threshold changes."""

_ROUNDING = 1e-7
"""A relative standard error below this is the rounding of float32."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MetricEstimate:
    """A metric or a difference, with its confidence interval."""

    value: float | None = None
    lower: float | None = None
    upper: float | None = None
    standard_error: float | None = None
    p_value: float | None = None
    """For a difference: the two-sided p-value of the hypothesis that it is 0."""
    cause: str = ""
    """Why there is no interval."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Units:
    """The independent units behind some intervals."""

    count: int = 0
    rows: int = 0
    sites: int = 0
    sites_with_patients: int = 0
    """The sites whose unit is a group of rows, such as a patient. At the others it is the row."""
    group_name: str | None = None
    """What a group is, unless it is a patient."""

    @property
    def group(self) -> str:
        """The word for one group."""
        return self.group_name or "patient"

    def __str__(self) -> str:
        rows = counted(self.rows, "row")
        if not self.sites_with_patients:
            return f"{rows}, which are assumed to be independent"
        if self.sites_with_patients == self.sites:
            return f"{counted(self.count, self.group)} with {rows}"
        where = f"{self.sites_with_patients} of {self.sites} sites"
        return f"{self.count:,} units: {self.group}s at {where}, and rows, assumed to be independent, at the others"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Intervals:
    """The intervals of one evaluation."""

    units: Units | None = None
    models: tuple[dict[str, MetricEstimate], ...] = ()
    """By metric, for each model. Without ``units`` they have only values, or are absent."""
    differences: dict[str, MetricEstimate] = dataclasses.field(default_factory=dict)
    """For two models: the first minus the second."""
    cause: str = ""
    """Why no metric has an interval."""
    is_merged: bool = False
    """Whether sites merge small counts of scores, so that the pooled histograms are approximate."""
    is_corrected: bool = False
    """Whether the AUROC is corrected for that."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LocalComparison:
    """One metric of the federated and the local model: at one site, or as a mean over sites."""

    federated: float | None = None
    local: float | None = None
    difference: MetricEstimate = MetricEstimate()
    """Federated minus local."""
    num_sites: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Baseline:
    """What the centre learns of the local models."""

    rounds: int
    is_selected: bool | None = None
    """Whether each site's validation chose its model among those rounds."""
    has_own_values: bool | None = None
    """Whether the local models have their sites' own values in place of a script's pooled ones."""
    units: Units | None = None
    metrics: dict[str, LocalComparison] = dataclasses.field(default_factory=dict)
    """The means over the sites, weighted by their evaluation rows."""
    sites: dict[str, dict[str, LocalComparison]] = dataclasses.field(default_factory=dict)
    """Each site's own; empty with secure aggregation."""
    cause: str = ""
    """Why the centre has no comparison."""
    without: tuple[str, ...] = ()
    """The sites that trained the federated model, but have no local baseline."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ExternalResult:
    """The chosen model at one site that only tests."""

    intervals: Intervals
    rows: int = 0
    confusion_matrix: tuple[tuple[int, ...], ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """The results of a training run's last step."""

    round: int
    """The round whose model was evaluated."""
    sites: tuple[str, ...] = ()
    """The sites that the figures cover."""
    without: dict[str, str] = dataclasses.field(default_factory=dict)
    """The other sites that trained the model, with the reasons."""
    intervals: Intervals = Intervals()
    roc_curve: tuple[tuple[float, float], ...] = ()
    """For two classes: the false and true positive rates, ascending."""
    calibration_curve: tuple[RiskGroup, ...] = ()
    curve_rows: int = 0
    """The rows behind both curves and the AUROC. A site may withhold its histograms."""
    baseline: Baseline | None = None
    is_test: bool | None = None
    """Whether the figures are those of a final test, and not of the sets that evaluated the rounds."""
    chosen_by: str | None = None
    """The metric at the sites that chose the round, if one did."""
    operating_point: OperatingPoint | None = None
    """The threshold at which all figures were taken."""
    confusion_matrix: tuple[tuple[int, ...], ...] | None = None
    external: dict[str, ExternalResult] | None = None
    """By site. The journal has them as events of their own, and a run's summary has them here."""

    def own_metrics(self) -> dict[str, float] | None:
        """Return the figures of a test or at a threshold, empty if it has failed; ``None`` if the round has them."""
        if not (self.is_test or self.operating_point):
            return None
        table = self.intervals.models[0] if self.intervals.models else {}
        return {name: math.nan if it.value is None else it.value for name, it in table.items()}


@dataclasses.dataclass(frozen=True, slots=True)
class Variance:
    """The variance of an estimate, and its degrees of freedom."""

    value: float
    df: float

    @classmethod
    def of(cls, squares: float, num_units: int, class_rows: int = 0) -> Variance:
        """Correct a sum of squared influences for the number of informative units.

        The influences on an AUROC already have the correction for the ``class_rows`` of its rarest class. With one row
        for each unit, the result is therefore DeLong's, with its normal quantile.
        """
        if num_units == class_rows:
            return cls(squares, math.inf)
        factor = num_units / (num_units - 1)
        if class_rows:
            factor *= (class_rows - 1) / class_rows
        return cls(squares * factor, num_units - 1)


def of_metric(name: str, value: float, variance: Variance) -> MetricEstimate:
    """Return a metric with its interval."""
    found = of_difference(value, variance, magnitude=abs(value))
    if found.lower is None or found.upper is None or name not in FRACTIONS or not 0 <= value <= 1:
        return dataclasses.replace(found, p_value=None)
    return dataclasses.replace(found, lower=max(found.lower, 0.0), upper=min(found.upper, 1.0), p_value=None)


def of_proportion(value: float, squares: float, num_units: int) -> MetricEstimate:
    """Return a proportion with Wilson's interval, given the sum of its units' squared influences.

    Where a unit has several rows, the sample size is the effective one, at which independent rows would have the same
    variance. A proportion of 0 or 1 does not show that size, so each unit counts once.
    """
    variance = Variance.of(squares, num_units)
    spread = value * (1 - value)
    if spread < _ROUNDING or math.isclose(squares * num_units, spread, rel_tol=1e-4):
        size = float(num_units)
        quantile = distributions.normal_isf((1 - LEVEL) / 2)
    elif math.sqrt(variance.value) > _ROUNDING * value:
        size = spread / variance.value
        quantile = distributions.t_isf((1 - LEVEL) / 2, variance.df)
    else:
        return MetricEstimate(value=value, cause=NO_VARIATION)
    added = quantile**2 / size
    middle = (value + added / 2) / (1 + added)
    margin = math.sqrt(added * (max(spread, 0.0) + added / 4)) / (1 + added)
    return MetricEstimate(
        value=value,
        lower=max(0.0, min(middle - margin, value)),
        upper=min(1.0, max(middle + margin, value)),
        standard_error=math.sqrt(variance.value),
    )


def of_difference(value: float, variance: Variance, *, magnitude: float) -> MetricEstimate:
    """Return a difference with its interval and p-value. ``magnitude`` is the size of its operands."""
    error = math.sqrt(max(variance.value, 0.0))
    if not math.isfinite(error):
        return MetricEstimate(value=value, cause=UNDEFINED)
    if error <= _ROUNDING * magnitude:
        return MetricEstimate(value=value, cause=NO_VARIATION)
    margin = error * distributions.t_isf((1 - LEVEL) / 2, variance.df)
    return MetricEstimate(
        value=value,
        lower=value - margin,
        upper=value + margin,
        standard_error=error,
        p_value=2 * distributions.t_sf(abs(value) / error, variance.df),
    )


def finite(value: float | None) -> float | None:
    """Return a number, or ``None`` if it is not finite."""
    return value if value is not None and math.isfinite(value) else None
