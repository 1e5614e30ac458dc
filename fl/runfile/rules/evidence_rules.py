"""The settings that the steps after the last round, and ``evaluation.patience``, need or conflict with."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from fl.errors import ConfigError
from fl.metrics import decisions, pooled
from fl.runfile.sections import EvaluationConfig, JournalConfig

_STUDY_KEYS = ("final_test", "threshold_for", "external_sites")


def has_study_steps(evaluation: EvaluationConfig) -> bool:
    """Return whether a run has a final test, a threshold or an external site."""
    return any(getattr(evaluation, key) for key in _STUDY_KEYS)


def evaluation_for(config: Mapping[str, Any]) -> EvaluationConfig:
    """Return a run's ``[evaluation]`` with the keys that others imply, given the fields of a ``RunConfig``."""
    evaluation: EvaluationConfig = config["evaluation"]
    if config["measure"]:
        return dataclasses.replace(evaluation, threshold_for=None)
    if evaluation.final_test is None and config["holdout"] and config["holdout"].validation:
        evaluation = dataclasses.replace(evaluation, final_test=True)
    if evaluation.intervals is None and has_study_steps(evaluation):
        evaluation = dataclasses.replace(evaluation, intervals=True)
    if evaluation.threshold_for and evaluation.metrics:  # the rounds have no threshold yet
        metrics = tuple(name for name in evaluation.metrics if name not in decisions.METRICS)
        evaluation = dataclasses.replace(evaluation, metrics=metrics)
    return evaluation


def journal_for(config: Mapping[str, Any]) -> JournalConfig:
    """Return a run's ``[journal]``, given the fields of a ``RunConfig``. A run that chooses a round keeps it."""
    journal: JournalConfig = config["journal"]
    chooses_round = config["evaluation"].patience or config["evaluation"].final_test
    if chooses_round and journal.keep_best is None and _evaluates_rounds(config):
        return dataclasses.replace(journal, keep_best=True)
    return journal


def check(config: Mapping[str, Any]) -> None:
    """Raise a ``ConfigError`` for the first conflict."""
    for key, problem, hint in (*_study_conflicts(config), *_conflicts(config)):
        raise ConfigError(problem, hint=hint, code="conflict", key=key)


def _has_test_set(config: Mapping[str, Any]) -> bool:
    return not (config["holdout"] and config["holdout"].is_empty)


def _evaluates_rounds(config: Mapping[str, Any]) -> bool:
    evaluation = config["evaluation"]
    privacy = config["privacy"]
    sites_evaluate = privacy.protects != "site" if privacy else evaluation.sites_every
    return bool(evaluation.centre_every or (sites_evaluate and _has_test_set(config)))


def _study_conflicts(config: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield the conflicts of a final test, a threshold and external sites, as ``_conflicts`` does."""
    evaluation = config["evaluation"]
    if measure := config["measure"]:
        if measure.on and config["privacy"]:
            yield "measure.on", "measure.on needs exact sums, which [privacy] does not allow", "leave one of them out"
        if measure.on == "test" and not evaluation.final_test:
            yield "measure.on", "the model's run has no final test", "evaluate without it"
        if measure.on == "external" and (config["secagg"] or not config["round"].sites):
            yield "measure.on", "external sites must be named, and answer without masks", "use fl model evaluate"
        return
    for name in (name for name in _STUDY_KEYS if getattr(evaluation, name)):
        key = f"evaluation.{name}"
        remedy = f"set {key} = false" if name == "final_test" else f"leave {key} out"
        for table in (table for table in ("privacy", "personalisation", "analysis") if config[table]):
            yield key, f"{key} cannot be combined with [{table}]", remedy
        if evaluation.intervals is False:
            yield "evaluation.intervals", f"{key} includes intervals, but evaluation.intervals is false", "leave it out"
    if evaluation.threshold_for:
        key = "evaluation.threshold_for"
        if ":" not in config["task"]["name"] and not pooled.may_have_two_classes(config["task"]):
            yield key, f"{key} is set, but {decisions.TWO_CLASSES}", "leave it out"
        if evaluation.best_by in decisions.METRICS:
            problem = f"evaluation.best_by is {evaluation.best_by}, but the threshold is chosen after the round"
            yield "evaluation.best_by", problem, 'choose the round by "auroc" or "loss"'
    if (trained := config["round"].sites) and set(trained) <= set(evaluation.external_sites or ()):
        yield "round.sites", "all of round.sites are in evaluation.external_sites", "name the sites that train"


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
