"""The settings that ``[baseline]``, ``evaluation.intervals`` and ``evaluation.patience`` need, or conflict with."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from fl.errors import ConfigError
from fl.runfile.sections import JournalConfig


def journal_for(config: Mapping[str, Any]) -> JournalConfig:
    """Return a run's ``[journal]``, given the fields of a ``RunConfig``. Early stopping keeps the best model."""
    journal: JournalConfig = config["journal"]
    if config["evaluation"].patience and journal.keep_best is None and _evaluates_rounds(config):
        return dataclasses.replace(journal, keep_best=True)
    return journal


def check(config: Mapping[str, Any]) -> None:
    """Raise a ``ConfigError`` for the first conflict."""
    for key, problem, hint in _conflicts(config):
        raise ConfigError(problem, hint=hint, code="conflict", key=key)


def _has_test_set(config: Mapping[str, Any]) -> bool:
    return not (config["holdout"] and config["holdout"].is_empty)


def _evaluates_rounds(config: Mapping[str, Any]) -> bool:
    evaluation = config["evaluation"]
    privacy = config["privacy"]
    sites_evaluate = privacy.protects != "site" if privacy else evaluation.sites_every
    return bool(evaluation.centre_every or (sites_evaluate and _has_test_set(config)))


def _conflicts(config: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield each conflict's key, problem and fix."""
    evaluation = config["evaluation"]
    privacy = config["privacy"]
    baseline = config["baseline"]
    if evaluation.intervals and privacy:
        problem = "evaluation.intervals needs exact sums, which [privacy] does not allow"
        yield "evaluation.intervals", problem, "leave one of them out; with [baseline], each owner sees an interval"
    if config["measure"] or config["analysis"]:
        return
    if evaluation.patience and not _evaluates_rounds(config):
        problem = "evaluation.patience is set, but no round is evaluated"
        yield "evaluation.patience", problem, "evaluate at the sites, with a test set, or set evaluation.centre_every"
    if evaluation.patience and config["journal"].keep_best is False:
        problem = "evaluation.patience keeps the best model, but journal.keep_best is false"
        yield "journal.keep_best", problem, "leave journal.keep_best out"
    if not (baseline or evaluation.intervals):
        return
    key = "baseline" if baseline else "evaluation.intervals"
    name = "[baseline]" if baseline else key
    if not _has_test_set(config):
        yield key, f"{name} needs a test set, but holdout.fraction is 0", "hold out some examples"
    if config["personalisation"]:
        problem = f"{name} describes the global model, but with [personalisation] each site uses its own"
        yield key, problem, "leave one of them out; fl sim baselines compares personalised models"
    if not baseline:
        return
    if evaluation.intervals is False:
        yield "evaluation.intervals", "[baseline] includes intervals, but evaluation.intervals is false", "leave it out"
    if privacy and privacy.protects != "site" and baseline.learning_rate is None:
        problem = "baseline.learning_rate is missing; with [privacy], training.learning_rate does not apply"
        yield "baseline.learning_rate", problem, "learning_rate = 0.05"
    training = config["training"]
    if baseline.rounds and (training.warmup_rounds or 0) >= baseline.rounds:
        problem = f"training.warmup_rounds is {training.warmup_rounds}, but baseline.rounds is only {baseline.rounds}"
        yield "baseline.rounds", problem, "raise baseline.rounds"
    if baseline.learning_rate and (training.final_learning_rate or 0) > baseline.learning_rate:
        problem = "baseline.learning_rate is below training.final_learning_rate"
        yield "baseline.learning_rate", problem, "raise it, or lower training.final_learning_rate"
