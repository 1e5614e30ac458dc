"""Combines the folds of a cross-validation into one value for each seed.

Folds share training data, so their spread is no standard error, and it is never shown. Only seeds are repetitions.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from simulations.report.trial import Trial
from simulations.report.variants import Stat, Variant, variant_labels

FOLD = "holdout.fold"
MAX_METRICS = 6

NOTE = (
    "each seed's value is the mean over its folds, weighted by their rows; ± is the standard deviation over the seeds"
)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Combined:
    """The variants that differ only in their fold."""

    label: str
    num_folds: int
    seeds: tuple[int, ...]
    """The seeds that have completed every fold. The others count in no statistic."""
    metrics: dict[str, Stat]
    differences: dict[str, Stat]
    """With ``[baseline]``: the federated minus the local models."""


def combine(variants: Sequence[Variant], places: Mapping[str, str]) -> list[Combined]:
    """Return the cross-validations among the variants, for the metrics that were not measured in training."""
    groups: dict[str, list[Variant]] = {}
    settings: dict[str, dict[str, Any]] = {}
    for variant in variants:
        if FOLD in variant.settings and _holdout(variant.trials[0]).get("folds"):
            others = {key: value for key, value in variant.settings.items() if key != FOLD}
            key = json.dumps(others, sort_keys=True)
            groups.setdefault(key, []).append(variant)
            settings[key] = others
    if not groups:
        return []
    labels = variant_labels(list(settings.values())) if len(groups) > 1 else ["all folds"]
    metrics = [name for name, place in places.items() if place != "training"]
    return [_combined(label, group, metrics) for label, group in zip(labels, groups.values(), strict=True)]


def _holdout(trial: Trial) -> dict[str, Any]:
    return trial.facts.config.get("holdout") or {}


def _combined(label: str, variants: Sequence[Variant], metrics: Sequence[str]) -> Combined:
    num_folds = _holdout(variants[0].trials[0])["folds"]
    by_seed: dict[int, dict[int, Trial]] = {}
    for trial in (trial for variant in variants for trial in variant.trials if trial.is_finished):
        by_seed.setdefault(trial.seed, {})[_holdout(trial).get("fold") or 0] = trial
    complete = {seed: list(folds.values()) for seed, folds in sorted(by_seed.items()) if len(folds) == num_folds}

    def over_seeds(value_of: Callable[[Trial, str], float | None]) -> Iterator[tuple[str, Stat]]:
        for name in metrics:
            if stat := Stat.of(_mean(folds, name, value_of) for folds in complete.values()):
                yield name, stat

    return Combined(
        label=label,
        num_folds=num_folds,
        seeds=tuple(complete),
        metrics=dict(over_seeds(lambda trial, name: trial.final("sites", name))),
        differences=dict(over_seeds(_difference)),
    )


def _mean(folds: Sequence[Trial], name: str, value_of: Callable[[Trial, str], float | None]) -> float | None:
    total = 0.0
    for trial in folds:
        value = value_of(trial, name)
        if value is None:
            return None
        total += trial.evaluation_rows * value
    rows = sum(trial.evaluation_rows for trial in folds)
    return total / rows if rows else None


def _difference(trial: Trial, name: str) -> float | None:
    evidence = trial.facts.summary.evidence
    comparison = evidence.baseline.metrics.get(name) if evidence and evidence.baseline else None
    return comparison.difference.value if comparison else None
