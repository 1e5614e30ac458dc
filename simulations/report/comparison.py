"""Compute final metrics, fairness across sites and cost for each variant. All report formats render this result."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

from fl.errors import ConfigError
from fl.metrics import direction_hint, direction_of, reported_name
from fl.report.facts import Place
from fl.report.formatting import is_share, labelled, names
from fl.system.json_types import to_json_types
from simulations.report import cross_validation
from simulations.report.analyses import are_analyses
from simulations.report.find import Found
from simulations.report.reach import Reached, best_common, reached
from simulations.report.trial import Fairness, Trial, badness, comparable, directions_of
from simulations.report.variants import Stat, Variant, metrics_of, place_of, variants


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class VariantSummary:
    """One variant's statistics over its seeds; a statistic is ``None`` if no seed has it.

    Attributes:
        variant: The variant.
        final: The final models' metrics, by name.
        worst_decile: The metric's mean over the worst 10 % of sites.
        fairness: The variation across sites, by seed.
        rounds: Committed rounds.
        size_bytes: Training traffic in both directions.
        simulated_s: Simulated time until the final model.
        energy_j: Energy used for training.
        wall_s: Wall time of the simulation.
        reached: The cost to reach the target.
    """

    variant: Variant
    final: Mapping[str, Stat]
    worst_decile: Stat | None
    fairness: Mapping[int, Fairness]
    rounds: Stat | None
    size_bytes: Stat | None
    simulated_s: Stat | None
    energy_j: Stat | None
    wall_s: Stat | None
    reached: Reached | None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """A comparison of variants.

    Attributes:
        found: The runs.
        metric: The metric that is compared; ``None`` if nothing has been measured yet.
        place: Where it was measured; ``None`` if the runs have no such place in common.
        metrics: All comparable metrics, and where each was measured.
        target: The metric value whose cost is reported.
        is_given: Whether the user specified the target; otherwise it is the best value that all runs reached.
        lines: The statistics of each variant.
    """

    found: Found
    metric: str | None
    place: Place | None
    metrics: Mapping[str, Place]
    target: float | None
    is_given: bool
    lines: tuple[VariantSummary, ...]

    @property
    def variants(self) -> tuple[Variant, ...]:
        """The compared variants."""
        return tuple(line.variant for line in self.lines)

    @property
    def trials(self) -> tuple[Trial, ...]:
        """The included runs, one per variant and seed."""
        return tuple(trial for line in self.lines for trial in line.variant.trials)

    def label(self, metric: str) -> str:
        """A metric's name in a heading: ``training accuracy`` if the runs are compared on training data."""
        return labelled(metric, is_training=self.metrics.get(metric) == "training")

    @property
    def direction(self) -> str | None:
        """Whether ``higher`` or ``lower`` values of the metric are better; ``None`` unless built in or declared."""
        return direction_of(self.metric, directions_of(self.trials)) if self.metric else None

    @property
    def best(self) -> VariantSummary | None:
        """The variant with the best finite final mean.

        There is none for a training metric or one without a direction, or if the runs' evaluation sets differ.
        """
        metric = self.metric
        if metric is None or self.place == "training" or not self.direction:
            return None
        if self.place == "sites" and len({trial.facts.summary.split_method for trial in self.trials} - {None}) > 1:
            return None
        ranked = [line for line in self.lines if metric in line.final and math.isfinite(line.final[metric].mean)]
        directions = directions_of(self.trials)
        return min(
            ranked, key=lambda line: badness(metric, line.final[metric].mean, directions=directions), default=None
        )


def compare(
    found: Found, *, metric: str | None = None, target: float | None = None, direction: str | None = None
) -> Comparison:
    """Compare the variants of some runs.

    Args:
        found: The runs.
        metric: The metric to compare. Defaults to the runs' ``evaluation.best_by``, and otherwise to a metric on
            held-out data: accuracy, then loss, then the first with a known direction.
        target: Report the cost to reach this value. Defaults to the best value that all runs reached.
        direction: Whether ``"higher"`` or ``"lower"`` values of ``metric`` are better, if the runs do not declare it.

    Raises:
        ConfigError: If the runs are analyses, no run measured the metric, its direction is unknown, or the target is
            out of its range.
    """
    if are_analyses(found.trials):
        raise ConfigError(
            "these runs are analyses, which have no rounds to compare",
            hint="fl sim compare shows their results side by side, and fl run report DIR writes the report of one",
        )
    all_variants = variants(comparable(found.trials, _stated_direction(metric, direction)))
    trials = [trial for variant in all_variants for trial in variant.trials]
    known = metrics_of(trials)
    if metric is not None and metric not in known:
        raise ConfigError(
            f"no run measured {metric}", hint=f"one of: {names(known, 12)}" if known else "wait for the first round"
        )
    places = {name: place for name in known if (place := place_of(trials, name)) is not None}
    is_asked = metric is not None or target is not None
    if metric is None:
        metric = _default_metric(trials, places) or next(iter(known), None)
    has_direction = metric is not None and direction_of(metric, directions_of(trials)) is not None
    if metric and is_asked and not has_direction:
        raise ConfigError(
            f"cannot rank by {metric}: it is not known whether lower or higher values are better",
            hint=f"add --metric {metric} --direction lower or higher; in a run file, {direction_hint(metric)}",
            code="unknown_direction",
        )
    place = places.get(metric) if metric else None
    if target is not None and metric and is_share(metric) and not 0 < target <= 1:
        raise ConfigError(f"{metric} cannot reach {target:g}", hint="use a fraction: 0.9 for 90 %")
    wanted = target
    if wanted is None and metric and place and has_direction:
        wanted = best_common(trials, place, metric)
    return Comparison(
        found=found,
        metric=metric,
        place=place,
        metrics=places,
        target=wanted,
        is_given=target is not None,
        lines=tuple(_line(variant, places, metric, wanted) for variant in all_variants),
    )


def _stated_direction(metric: str | None, direction: str | None) -> dict[str, str]:
    if direction is None:
        return {}
    if direction not in ("lower", "higher"):
        raise ConfigError(f'the direction is {direction!r}, must be "lower" or "higher"', code="invalid_value")
    if metric is None:
        raise ConfigError("a direction is given without a metric", hint="add --metric", code="conflict")
    return {metric: direction}


def _default_metric(trials: Sequence[Trial], places: Mapping[str, Place]) -> str | None:
    """Return the runs' common ``best_by``, else a metric on held-out data, preferably one that can rank them."""
    held_out = [name for name, place in places.items() if place != "training"]
    tables = (trial.facts.config.get("evaluation") or {} for trial in trials)
    chosen = {table["best_by"] for table in tables if table.get("best_by")}
    best_by = [reported_name(name, held_out or places) for name in chosen] if len(chosen) == 1 else []
    directions = directions_of(trials)
    ranking = [name for name in held_out if direction_of(name, directions)]
    return next((name for name in (*best_by, *ranking, *held_out, *places) if name in (held_out or places)), None)


def _line(variant: Variant, places: Mapping[str, Place], metric: str | None, target: float | None) -> VariantSummary:
    trials = variant.trials
    started = [trial for trial in trials if trial.points]
    finals = {name: Stat.of(trial.final(place, name) for trial in trials) for name, place in places.items()}
    fairness = {trial.seed: fair for trial in trials if metric and (fair := trial.fairness(metric)) is not None}
    place = places.get(metric) if metric else None
    return VariantSummary(
        variant=variant,
        final={name: stat for name, stat in finals.items() if stat is not None},
        worst_decile=Stat.of(fair.worst_decile for fair in fairness.values()),
        fairness=fairness,
        rounds=Stat.of(len(trial.points) for trial in trials),
        size_bytes=Stat.of(trial.points[-1].size_bytes for trial in started),
        simulated_s=Stat.of(trial.simulated_s for trial in trials),
        energy_j=Stat.of(trial.points[-1].energy_j for trial in started),
        wall_s=Stat.of(trial.wall_s for trial in trials),
        reached=reached(variant, place, metric, target) if place and metric and target is not None else None,
    )


def as_dict(comparison: Comparison) -> dict[str, Any]:
    """Return the comparison as JSON-compatible data, in which numbers are finite or ``None``."""
    folds = [dataclasses.asdict(it) for it in cross_validation.combine(comparison.variants, comparison.metrics)]
    return {
        "metric": comparison.metric,
        "place": comparison.place,
        "best": best.variant.label if (best := comparison.best) and not folds else None,
        "places": dict(comparison.metrics),
        "target": comparison.target,
        "target_is_given": comparison.is_given,
        "variants": [_line_dict(line) for line in comparison.lines],
        "unread": [{"directory": str(run.directory), "why": run.why} for run in comparison.found.unread],
        **({"folds": to_json_types(folds)} if folds else {}),
    }


def rows(comparison: Comparison) -> tuple[list[str], list[list[Any]]]:
    """Return CSV columns and rows: one row per variant, with a mean and a standard deviation per statistic."""
    plain = ("rounds", "size_bytes", "simulated_s", "energy_j", "wall_s")
    costs = ("rounds", "size_bytes", "at_s", "energy_j")
    settings = list(dict.fromkeys(key for line in comparison.lines for key in line.variant.settings))
    columns = ["variant", "seeds", *settings]
    for name in (*comparison.metrics, "worst_decile", *plain):
        columns += [name, f"{name}_std"]
    columns += ["target", "reached", *(f"reach_{name}" for name in costs)]
    table = []
    for line in comparison.lines:
        stats = [*(line.final.get(name) for name in comparison.metrics), line.worst_decile]
        stats += [getattr(line, name) for name in plain]
        row = [
            line.variant.label,
            len(line.variant.seeds),
            *(_value(line.variant.settings.get(key)) for key in settings),
        ]
        row += [value for stat in stats for value in ((stat.mean, stat.std) if stat else (None, None))]
        reach_costs = [getattr(line.reached, name) if line.reached else None for name in costs]
        row += [comparison.target, line.reached.count if line.reached else None]
        table.append([*row, *(price.mean if price else None for price in reach_costs)])
    return columns, table


def _line_dict(line: VariantSummary) -> dict[str, Any]:
    variant = line.variant
    return {
        "variant": variant.label,
        "settings": dict(variant.settings),
        "seeds": list(variant.seeds),
        "runs": [str(trial.directory) for trial in variant.trials],
        "statuses": [trial.facts.run.status for trial in variant.trials],
        "summaries": [trial.facts.summary.as_dict() for trial in variant.trials],
        "final": {name: _stat(stat) for name, stat in line.final.items()},
        "worst_decile": _stat(line.worst_decile),
        **{name: _stat(getattr(line, name)) for name in ("rounds", "size_bytes", "simulated_s", "energy_j", "wall_s")},
        "reached": line.reached
        and {
            "seeds": line.reached.count,
            **{name: _stat(getattr(line.reached, name)) for name in ("rounds", "size_bytes", "at_s", "energy_j")},
        },
    }


def _stat(stat: Stat | None) -> Any:
    return stat and to_json_types(dataclasses.asdict(stat))


def _value(value: Any) -> Any:
    return str(value) if isinstance(value, (list, dict)) else value


def seeds_of(lines: Sequence[VariantSummary]) -> list[int]:
    """Return the sorted seeds of all variants."""
    return sorted({seed for line in lines for seed in line.variant.seeds})
