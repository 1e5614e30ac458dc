"""Checks a gate's thresholds against the results of its runs."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl.config import share_or_count
from fl.errors import ConfigError, RunError
from fl.metrics import APPROXIMATE_AUROC, CLIPPED_LOSS, combining
from fl.metrics.estimates import OF_DECISIONS, Intervals, MetricEstimate
from fl.metrics.thresholds import Bound
from fl.protocol.tags import Tag, has_tag
from fl.report import formatting, result
from fl.report.evidence import tables
from fl.system.text import counted
from fl.workflows.analytics import OWN_UNITS
from server.gates import units
from server.gates.coverage import Coverage, lacking, without_value
from server.gates.plan import EVALUATION, VOTE
from server.gates.preflight import SIGMAS
from server.gates.queries import DEFAULT_QUORUM, SPLIT_HINT
from server.settings.gate import Gate, Votes

if TYPE_CHECKING:
    from server.views.model.models import ModelRow

NO_BASELINE = "nothing to compare with"
APPROXIMATE = "only approximate, because sites merge small counts of scores (data.min_cell)"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of checking one threshold."""

    where: str
    metric: str
    wanted: str
    found: float | None
    holds: bool
    words: str
    warnings: tuple[str, ...] = ()
    """Reasons to doubt the value, such as data that has changed since training."""
    missing_sites: tuple[str, ...] = ()
    """The selected sites that the value does not include."""
    noise: float | None = None
    """The standard deviation of the privacy noise on the value."""

    def to_dict(self) -> dict[str, Any]:
        """Convert to JSON-compatible data."""
        return dataclasses.asdict(self) | {"warnings": list(self.warnings), "missing_sites": list(self.missing_sites)}


def judge(
    gate: Gate, model: ModelRow, results: Mapping[str, Mapping[str, Any]], *, quorum: float = DEFAULT_QUORUM
) -> list[Verdict]:
    """Return one verdict per threshold. Without a baseline, the ``[against]`` thresholds pass.

    Args:
        gate: The thresholds.
        model: The model.
        results: The result of each run of ``server.gates.plan.plan``, by its name.
        quorum: That of the model's run, which pooled metrics need unless the gate has ``min_sites``.

    Raises:
        ConfigError: If the gate names a metric that the model lacks, or the models have no common evaluation set.
        RunError: If no site has an evaluation example, or the sites' data changed between the two models.
    """
    found = results.get(EVALUATION, {"models": []})
    if found["models"]:
        check_has_examples(found)
    if len(found["models"]) > 1:
        _check_same_examples(found)
    models, verdicts = found["models"], []
    # Losses in different units are never compared unless the stored result states those units.
    has_own_units = any(has_tag(warning, Tag.OWN_UNITS) for warning in found.get("warnings", ()))
    has_units = not has_own_units or any("loss_unit" in entry for entry in models)
    warnings = [warning for warning in found.get("warnings", ()) if not has_tag(warning, Tag.OWN_UNITS)]
    for where, name, bound in gate.bounds():
        verdict = _verdict(model, models, where, name, bound, has_units)
        if gate.needs_interval(where, name):
            verdict = _with_interval(verdict, bound, result.intervals_of(found))
        if where != "centre":
            verdict = dataclasses.replace(verdict, warnings=(*warnings, *verdict.warnings))
        if where != "centre" and verdict.words != NO_BASELINE:
            coverage = Coverage.of(found, without_value(models[0], name, needs_each=where == "worst_site"))
            if where != "worst_site":
                coverage = coverage.without_unnamed(models[0].get("tables", {}).get("left_out", {}).get(name, 0))
            needed = min(coverage.needed(quorum), coverage.total)
            if gate.min_sites or where == "worst_site":
                needed = coverage.needed(gate.min_sites)
            verdict = _without_overlap(_with_coverage(verdict, coverage, needed), gate)
        verdicts.append(verdict)
    if gate.votes:
        verdicts.append(_without_overlap(_votes_verdict(gate.votes, results[VOTE], gate.min_sites), gate))
    return verdicts


def describe_failures(verdicts: Sequence[Verdict]) -> str:
    """Describe the thresholds that are not met in one line; empty if the model passes."""
    failed = [
        f"{item.where}.{item.metric} is {item.words}, must be {item.wanted}" for item in verdicts if not item.holds
    ]
    return "; ".join(failed) + lacking(site for item in verdicts for site in item.missing_sites) if failed else ""


def check_has_examples(found: Mapping[str, Any]) -> None:
    """Raise ``RunError`` if an evaluation had no examples."""
    if not found["rows"]:
        raise RunError(
            "no site has an evaluation example",
            hint="add examples; about a fifth of them is held out",
            code="no_examples",
        )


def _check_same_examples(found: Mapping[str, Any]) -> None:
    if problem := found.get("incomparable"):
        raise ConfigError(
            f"the model and its baseline cannot be compared: {problem}",
            hint=found.get("hint", SPLIT_HINT),
            code="incomparable",
        )
    if found.get("has_data_changed"):
        raise RunError(
            "the model and its baseline were evaluated on different numbers of examples",
            hint="a site's data probably changed during the evaluation; repeat the gate",
            code="examples_differ",
        )


def _with_interval(verdict: Verdict, bound: Bound, intervals: Intervals | None) -> Verdict:
    """Require the whole confidence interval to meet the bound. Without an interval, the threshold is not met."""
    verdict = dataclasses.replace(verdict, wanted=f"{verdict.wanted} over its {tables.INTERVAL}")
    if verdict.found is None:
        return verdict
    estimate = MetricEstimate(cause=intervals.cause if intervals else "it was not computed")
    if intervals and intervals.units:
        estimates = intervals.differences if verdict.where == "against" else intervals.models[0]
        estimate = estimates.get(verdict.metric, MetricEstimate(cause="it was not computed"))
    if estimate.value is None or estimate.lower is None or estimate.upper is None:
        return dataclasses.replace(
            verdict, holds=False, words=f"{verdict.words} without an interval ({estimate.cause})"
        )
    if not math.isclose(estimate.value, verdict.found, rel_tol=1e-6, abs_tol=1e-12):  # see ``units``
        return dataclasses.replace(verdict, holds=False, words=f"{verdict.words} without an interval in that unit")
    holds = bound.holds(estimate.lower) and bound.holds(estimate.upper)
    ends = f"{formatting.decimals(estimate.lower)} to {formatting.decimals(estimate.upper)}"
    return dataclasses.replace(verdict, holds=holds, words=f"{verdict.words} ({ends})")


def _without_overlap(verdict: Verdict, gate: Gate) -> Verdict:
    """Fail a verdict whose evaluation set may contain training examples. Its warnings have the cause and the fix."""
    doubts = [warning for warning in verdict.warnings if has_tag(warning, Tag.OVERLAP)]
    if all(gate.assume_unchanged_data and has_tag(warning, Tag.UNKNOWN_DATA) for warning in doubts):
        return verdict
    return dataclasses.replace(verdict, holds=False, wanted=f"{verdict.wanted} on examples that were not trained on")


def _with_coverage(verdict: Verdict, coverage: Coverage, needed: int) -> Verdict:
    """Name the missing sites, and fail a verdict of fewer than ``needed`` sites."""
    missing, has_enough = tuple(coverage.missing), coverage.num_present >= needed
    return dataclasses.replace(
        verdict,
        wanted=verdict.wanted + ("" if has_enough else f" with {counted(needed, 'site')} (min_sites)"),
        holds=verdict.holds and has_enough,
        warnings=(*verdict.warnings, *coverage.warnings()),
        missing_sites=missing,
    )


def _votes_verdict(votes: Votes, found: Mapping[str, Any], min_sites: float | None) -> Verdict:
    """Count the votes. A selected site that did not vote counts as a no, unless ``min_sites`` lets it be offline."""
    coverage = Coverage.of(found, {})
    non_voters = sum(not min_sites or not has_tag(reason, Tag.OFFLINE) for reason in coverage.missing.values())
    total, yes = coverage.num_present + non_voters, found["yes"]
    needed = share_or_count(votes.at_least, total)
    verdict = Verdict(
        where="votes",
        metric="yes",
        wanted=f"at least {needed}",
        found=yes,
        holds=yes >= needed,
        words=f"{yes} of {total}" + (f", {non_voters} without a vote" if non_voters else ""),
        warnings=tuple(found.get("warnings", ())),
    )
    return _with_coverage(verdict, coverage, coverage.needed(min_sites) if min_sites else 0)


def _verdict(
    model: ModelRow, models: list[Mapping[str, Any]], where: str, name: str, bound: Bound, has_units: bool
) -> Verdict:
    failed = Verdict(
        where=where, metric=name, wanted=bound.in_words(), found=None, holds=False, words=formatting.NOT_FINITE
    )
    if where == "against" and len(models) < 2:
        return dataclasses.replace(failed, holds=True, words=NO_BASELINE)
    factor = units.correction(models[0]) if name == "loss" and models else 1.0
    if (where, name) == ("centre", "loss") and not model.app:
        factor = units.centre_correction(model.metrics.get("centre", {})) or factor
    if factor > 1:
        failed = dataclasses.replace(failed, warnings=(units.inflation_warning(factor),))
    if where == "centre":
        if model.operating_point and name in OF_DECISIONS:
            return dataclasses.replace(failed, words="measured without the model's threshold; bound it under [sites]")
        setting = "the strategy's evaluate_fn" if model.app else "evaluation.centre_every"
        value = _metric_value(model.metrics.get("centre", {}), name, f"was not measured at the centre, see {setting}")
        return _with_value(failed, bound, value * factor)
    if _is_approximate(name, where, models):
        return dataclasses.replace(failed, words=APPROXIMATE)
    metrics, noise = models[0]["metrics"], models[0].get("noise", {}).get(name)
    value = _metric_value(metrics, name, f"is not among this model's metrics: {', '.join(metrics)}")
    if cause := models[0].get("undefined", {}).get(name):
        return dataclasses.replace(failed, words=f"undefined: {cause}")
    if where == "sites":
        return _with_value(failed, bound, value * factor, noise=noise)
    if where == "worst_site":
        if not (worst := _worst_site(models[0], name, bound)):
            return dataclasses.replace(failed, words="not available for any single site")
        verdict = _with_value(failed, bound, worst[1] * factor)
        return dataclasses.replace(verdict, words=f"{verdict.words}, {worst[0]}")
    if cause := models[1].get("undefined", {}).get(name):
        return dataclasses.replace(failed, words=f"undefined for the other model: {cause}")
    other = _metric_value(models[1]["metrics"], name, "is not among the other model's metrics")
    if name in ("loss", CLIPPED_LOSS):
        if not (has_units and (factors := units.to_baseline(*models))):
            return dataclasses.replace(failed, words=f"not comparable ({OWN_UNITS})")
        value, other = value * factors[0], other * factors[1]
    noise = noise and math.hypot(noise, models[1]["noise"].get(name, 0.0))
    return _with_value(failed, bound, value - other, noise=noise, magnitude=max(abs(value), abs(other)))


def _is_approximate(name: str, where: str, models: Sequence[Mapping[str, Any]]) -> bool:
    """Whether a threshold would be judged by an AUROC that is not corrected for merged bins."""
    if name not in ("auroc", APPROXIMATE_AUROC):
        return False
    results = models if where == "against" else models[:1]
    if where == "worst_site":
        results = [*results, *models[0]["sites"].values()]
    return name == APPROXIMATE_AUROC or any(APPROXIMATE_AUROC in one["metrics"] for one in results)


def _worst_site(model: Mapping[str, Any], name: str, bound: Bound) -> tuple[str, float] | None:
    """Return the site whose value is furthest outside the bound, or else nearest to it, and that value."""
    skipped = without_value(model, name, needs_each=True)
    values = {
        site: _metric_value(one["metrics"], name, "") for site, one in model["sites"].items() if site not in skipped
    }
    lowest = -math.inf if bound.at_least is None else bound.at_least
    highest = math.inf if bound.at_most is None else bound.at_most

    def margin(item: tuple[str, float]) -> float:
        _, value = item
        return min(value - lowest, highest - value) if math.isfinite(value) else -math.inf

    return min(values.items(), key=margin, default=None)


def _with_value(
    failed: Verdict, bound: Bound, value: float, *, noise: float | None = None, magnitude: float = 0.0
) -> Verdict:
    """Complete a verdict with a value, unless that is not finite."""
    if not math.isfinite(value):
        return failed
    holds, words, warnings = bound.holds(value, magnitude=magnitude), formatting.decimals(value), failed.warnings
    if bound.holds(float(words)) != holds:  # four decimals would contradict the verdict
        words = f"{value:.8g}"
    if noise:
        words += f" ± {SIGMAS * noise:.2g} (privacy noise)"
        if any(end is not None and abs(value - end) < SIGMAS * noise for end in (bound.at_least, bound.at_most)):
            subject = f"{failed.where}.{failed.metric}"
            warnings += (f"{subject} is within the privacy noise of its threshold, so chance may have decided it",)
    return dataclasses.replace(failed, found=value, holds=holds, words=words, warnings=warnings, noise=noise)


def _metric_value(metrics: Mapping[str, float | None], name: str, otherwise: str) -> float:
    if name not in metrics:
        raise ConfigError(combining.absence(name, metrics) or f"{name} {otherwise}")
    value = metrics[name]
    return math.nan if value is None else value
