"""Follows an evaluation with the sums for its confidence intervals, and for the difference between two models.

The sums must cover the same sites and rows as the evaluation. If they cannot, the result has no interval and names the
cause; the evaluation stays valid.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.aggregation.aggregator import Aggregator, Sum
from fl.aggregation.transport import list_reasons
from fl.errors import RunError, TooFewSitesError
from fl.metrics import APPROXIMATE_AUROC, estimates, pooled, unit_influence
from fl.metrics.estimates import Intervals, MetricEstimate, Units, Variance
from fl.protocol.operations import INTERVALS, Ping
from fl.protocol.port import Reply
from fl.queries.intervals import SquaredInfluences
from fl.queries.suppression import HISTOGRAM
from fl.workflows.all_sites import AllSites, AllSitesRunner
from fl.workflows.workflow import Result, Step, Workflow

DATA_CHANGED = "the sites' data changed during the evaluation"
NOT_ALL = "not all sites send the sums"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Evaluated:
    """The first pass for one model."""

    file: Path
    result: Mapping[str, Any]
    """Its entry in the evaluation's result."""
    asked: tuple[str, ...]
    sums: Mapping[str, float]
    finer_sums: Mapping[str, float] | None = None
    score_edges: dict[str, tuple[float, ...]] | None = None
    threshold: float | None = None
    is_test: bool | None = None
    """See ``PooledSums``."""

    @property
    def settings(self) -> dict[str, Any]:
        """The fields with which a further ``ModelQuery`` repeats the evaluation."""
        return {"score_edges": self.score_edges, "threshold": self.threshold, "is_test": self.is_test}

    @property
    def is_merged(self) -> bool:
        """Whether merged bins may have moved the pooled histograms' AUROC by more than the tolerance."""
        return APPROXIMATE_AUROC in pooled.values(["auroc"], self.sums)

    @property
    def totals(self) -> Mapping[str, float]:
        sums = self.sums
        if self.finer_sums is not None:
            sums = {name: it for name, it in sums.items() if not HISTOGRAM.fullmatch(name)} | dict(self.finer_sums)
        return unit_influence.totals_of(self.result["metrics"], sums, self.result["rows"], self.asked)

    def cause(self, name: str) -> str:
        """Return why a metric can have no interval, whatever the sites answer."""
        if self.result["metrics"].get(name) is None:
            return str(self.result.get("undefined", {}).get(name, estimates.UNDEFINED))
        return unit_influence.obstacle(name, self.asked, self.sums)


def refusal_of(reply: Reply) -> str:
    """Return why the site that has answered a ``Ping`` would not send the sums."""
    return str(reply.report.get(INTERVALS, ""))


def check_sites(aggregator: Aggregator, sites: Sequence[str]) -> str:
    """Return why some sites would not send the sums. No site gets the pooled counts unless all agree."""

    def ping(cohort: Sequence[str], reasons: dict[str, str]) -> dict[str, str]:
        replies = aggregator.ask(Ping(with_intervals=True), cohort, reasons)
        refusals = {reply.site: refusal for reply in replies if (refusal := refusal_of(reply))}
        if reasons and not refusals:
            raise TooFewSitesError(f"{NOT_ALL}{list_reasons(reasons)}")
        return reasons | refusals

    all_sites = AllSites(aggregator.exchange, aggregator.config, "the sums after the evaluation", sites)
    try:
        reasons = all_sites.together(ping, refusals=set(), fixed_because=NOT_ALL)
    except TooFewSitesError as err:
        return err.message
    return f"{NOT_ALL}{list_reasons(reasons)}" if reasons else ""


def run_at_all(aggregator: Aggregator, name: str, workflow: Workflow[Any], sites: Sequence[str]) -> Result:
    """Run a workflow whose sums need all these sites. A masked sum that lacks one is never unmasked.

    Raises:
        TooFewSitesError: If a site refuses, or the run continues without one.
    """
    return AllSitesRunner(aggregator, name, f"the sums for the {name}").run(workflow, sites, {})


def estimate(
    aggregator: Aggregator,
    models: Sequence[Evaluated],
    sites: Sequence[str],
    prepare: Callable[[Path], str],
    *,
    is_paired: bool,
) -> Intervals:
    """Return the intervals of an evaluation whose sites have passed ``check_sites``.

    Args:
        aggregator: Sums the sites' answers.
        models: The first pass.
        sites: Its sites.
        prepare: Sets the sites up for a model, and returns its digest.
        is_paired: Whether there are two models, with the same examples.
    """
    try:
        found = run_at_all(aggregator, "intervals", _SecondPass(models, prepare, is_paired), sites).value["models"]
    except RunError as err:
        return Intervals(cause=err.message)
    if any(sums["rows"] != model.result["rows"] for sums, model in zip(found, models, strict=True)):
        return Intervals(cause=DATA_CHANGED)
    first = found[0]
    units = Units(
        count=first["units"],
        rows=first["rows"],
        sites=len(sites),
        sites_with_patients=first["sites_with_patients"],
        group_name=aggregator.config.evaluation.group_name,
    )
    estimates = tuple(_of_model(model, sums) for model, sums in zip(models, found, strict=True))
    differences = _differences(models, found) if is_paired else {}
    merged = [model for model in models if model.is_merged]
    return Intervals(
        units=units,
        models=estimates,
        differences=differences,
        is_merged=bool(merged),
        is_corrected=bool(merged) and all("auroc" in model.result["metrics"] for model in merged),
    )


@dataclasses.dataclass
class _Progress:
    results: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    last: Sum | None = None
    query: SquaredInfluences | None = None


@dataclasses.dataclass(frozen=True)
class _SecondPass(Workflow[_Progress]):
    """One sum for each model. For a pair, the sites keep the first model's influences for the second sum."""

    models: Sequence[Evaluated]
    prepare: Callable[[Path], str]
    is_paired: bool

    def start(self) -> _Progress:
        return _Progress()

    def next(self, state: _Progress) -> Step | Result:
        place = len(state.results)
        if state.last and place == len(self.models):
            return Result({"models": state.results}, state.last)
        model = self.models[place]
        state.query = SquaredInfluences(
            model=self.prepare(model.file),
            metrics=tuple(name for name in model.result["metrics"] if not model.cause(name)),
            asked=model.asked,
            totals=_needed_totals(model),
            is_kept=self.is_paired and place == 0,
            other=self.models[0].result["model"] if self.is_paired and place == 1 else None,
            **model.settings,
        )
        return Step(state.query, model.file)

    def absorb(self, state: _Progress, total: Sum) -> _Progress:
        assert state.query
        return _Progress([*state.results, state.query.read(total.vector_P)], total)


def _needed_totals(model: Evaluated) -> dict[str, float]:
    """Leave out the counts that no interval uses, because each site receives the rest."""
    usable = {name for name in model.asked if name in model.result["metrics"] and not model.cause(name)}
    unused: tuple[str, ...] = (pooled.TIED, pooled.UNEQUAL, *pooled.SUPPRESSION_SUMS)
    if usable.isdisjoint(unit_influence.OF_HISTOGRAMS):
        unused += ("of", "not")
    if usable.isdisjoint(unit_influence.OF_CONFUSION):
        unused += ("hit", "there", "said")
    if "brier" not in usable:
        unused += (pooled.RISKS, pooled.RISK_ERROR2)
    return {name: value for name, value in model.totals.items() if "/" in name or not name.startswith(unused)}


def _variance(name: str, model: Evaluated, squares: float, answers: Sequence[Mapping[str, Any]]) -> Variance:
    """Return the variance of one model's metric, or of the difference between two."""
    num_units = min(answer["metrics"][name]["informative"] for answer in answers)
    if not (name == "auroc" and name in model.asked):
        return Variance.of(squares, num_units)
    variance = Variance.of(squares, num_units, unit_influence.rarest_class_rows(model.sums))
    # Classes that are small enough to need the correction are too small for DeLong's normal quantile.
    return Variance(variance.value, num_units - 1) if model.is_merged else variance


def _cause(name: str, model: Evaluated, answer: Mapping[str, Any]) -> str:
    if cause := model.cause(name):
        return cause
    sums = answer["metrics"]
    if sums[name]["sites_without_matrix"]:
        return estimates.SMALL_MATRIX
    if sums[name]["sites_without_values"]:
        return estimates.NOT_BY_EXAMPLE
    return estimates.TOO_FEW if sums[name]["informative"] < estimates.MIN_UNITS else ""


def _of_model(model: Evaluated, sums: Mapping[str, Any]) -> dict[str, MetricEstimate]:
    found = {}
    for name, value in model.result["metrics"].items():
        if cause := _cause(name, model, sums):
            found[name] = MetricEstimate(value=value, cause=cause)
        elif (answer := sums["metrics"][name]).get("is_proportion"):
            found[name] = estimates.of_proportion(value, answer["squares"], answer["informative"])
        else:
            variance = _variance(name, model, sums["metrics"][name]["squares"], [sums])
            found[name] = estimates.of_metric(name, value, variance)
    return found


def _differences(models: Sequence[Evaluated], sums: Sequence[Mapping[str, Any]]) -> dict[str, MetricEstimate]:
    first, second = (model.result for model in models)
    found = {}
    for name in (name for name in first["metrics"] if name in second["metrics"]):
        values = first["metrics"][name], second["metrics"][name]
        difference = None if None in values else values[0] - values[1]
        if name == "loss" and _loss_unit(first) != _loss_unit(second):
            found[name] = MetricEstimate(cause="each model's loss is in units of its own target_std")
        elif cause := _cause(name, models[0], sums[0]) or _cause(name, models[1], sums[1]):
            found[name] = MetricEstimate(value=difference, cause=cause)
        elif any(answer["metrics"][name].get("is_varying") for answer in sums):
            found[name] = MetricEstimate(value=difference, cause=estimates.VARYING_ORDER)
        else:
            assert difference is not None
            variance = _variance(name, models[0], sums[1]["metrics"][name]["paired_squares"], sums)
            found[name] = estimates.of_difference(difference, variance, magnitude=abs(values[0]))
    return found


def _loss_unit(result: Mapping[str, Any]) -> float:
    return float(result.get("loss_unit", {}).get("target_std", 1))
