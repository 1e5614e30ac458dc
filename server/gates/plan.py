"""Decides which runs a gate needs."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fl.arrays import ArrayFile
from fl.config import load
from fl.config.run_kinds import kind_of
from fl.config.unmasked import UNMASKED_MODEL_HINT
from fl.errors import ConfigError
from fl.metrics import CLIPPED_LOSS
from fl.runfile import MeasureSection, PrivacySection, RunConfig
from fl.tasks.registry.comparison import split_categories, with_overrides
from fl.workflows import standardisation
from server.gates import units
from server.gates.queries import (
    DEFAULT_SCOPE,
    Scope,
    TrainedModel,
    as_query,
    check_has_test_set,
    check_same_split,
    check_same_task,
    masking_of,
    model_query,
    with_intervals,
    with_metric_limits,
)
from server.settings.gate import Gate
from server.store.tables import Model, Run
from server.views.model import models

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from server.home import Home

EVALUATION, VOTE = "evaluation", "vote"
"""The names of a gate's runs."""


def load_model(session: Session, home: Home, number: int) -> TrainedModel:
    """Read a registered model from the store, without checking who may see it.

    Raises:
        NotFoundError: If there is no such model.
    """
    row = models.model(session, home, str(number))
    return TrainedModel(row, session.get_one(Run, session.get_one(Model, number).run).run_file)


def plan(
    gate: Gate,
    model: TrainedModel,
    baseline: TrainedModel | None,
    *,
    sites: Sequence[str] | None = None,
    secagg: bool | None = None,
    scope: Scope = DEFAULT_SCOPE,
    unattended: bool = False,
) -> dict[str, RunConfig]:
    """Return the runs to start, by name; none if the gate has only ``[centre]`` thresholds.

    Without a baseline, or if the model is its own baseline, the ``[against]`` thresholds need no run. The keyword
    arguments are those of ``model_query``.

    Raises:
        ConfigError: If the gate cannot be checked for this model, or the models cannot be compared.
    """
    if kind_of(model.run_file).has_estimates:
        _check_analysis(gate, RunConfig.from_dict(model.run_file), model.label)
    if secagg is None:
        secagg = wanted_masking(gate, was_masked=model.is_secure)
    is_masked = model.run_file.get("secagg") is not False if secagg is None else secagg
    if gate.worst_site and is_masked and not model.row.app:  # which cannot be evaluated at all
        raise _needs_site_metrics()
    if not gate.against or (baseline and baseline.row.number == model.row.number):
        baseline = None
    runs = {}
    if gate.sites or gate.worst_site or baseline:
        compared = [model, baseline] if baseline else [model]
        intervals = gate.needs_interval("sites") or (baseline is not None and gate.needs_interval("against"))
        runs[EVALUATION] = model_query(
            "evaluation", compared, sites=sites, secagg=secagg, scope=scope, unattended=unattended, intervals=intervals
        )
        if privacy := RunConfig.from_dict(model.run_file).privacy:
            _check_clipped_loss(gate, privacy)
            if not any(name == CLIPPED_LOSS for _, name, _ in gate.bounds()):  # a pipeline keeps its run's names
                runs[EVALUATION] = with_metric_limits(runs[EVALUATION], privacy.metric_limits)
        has_loss = any(name == "loss" for _, name, _ in gate.bounds())
        if has_loss and any(units.may_be_computed(RunConfig.from_dict(one.run_file)) for one in compared):
            runs[EVALUATION] = _with_r2(runs[EVALUATION])
    if baseline:
        check_baseline(RunConfig.from_dict(model.run_file), baseline, model.label)
    if gate.votes:
        runs[VOTE] = model_query("vote", [model], sites=sites, secagg=secagg, scope=scope, unattended=unattended)
    for name, query in runs.items():
        awaits_quorum = query.measure is not None and query.measure.quorum == model.quorum
        if gate.worst_site or gate.min_sites or not awaits_quorum:  # a slow site is waited for, or the gate would fail
            runs[name] = _until_deadline(query)
    return runs


def wanted_masking(gate: Gate, *, was_masked: bool) -> bool | None:
    """Return the gate's ``secagg`` for a model whose run was masked or not."""
    return was_masked if gate.secagg == "as_trained" else gate.secagg


def _check_clipped_loss(gate: Gate, privacy: PrivacySection) -> None:
    """Refuse a threshold for the sites' loss if they clip it."""
    for where, name, _ in gate.bounds():
        if name == "loss" and where != "centre" and privacy.reports_clipped_loss:
            raise ConfigError(
                f"the gate names {where}.loss, but with [privacy] the sites report {CLIPPED_LOSS}",
                hint=f"write {where}.{CLIPPED_LOSS}; centre.loss is exact",
                code="conflict",
            )


def _with_r2(query: RunConfig) -> RunConfig:
    """Also ask for R², which relates the loss to the variance of the evaluation targets."""
    if query.privacy:
        return query
    metrics = tuple(dict.fromkeys([*(query.evaluation.metrics or ()), "r2"]))
    training = dataclasses.replace(query.training, metrics=None)
    evaluation = dataclasses.replace(query.evaluation, metrics=metrics)
    return dataclasses.replace(query, training=training, evaluation=evaluation)


def _until_deadline(query: RunConfig) -> RunConfig:
    rounds = query.round
    deadline_s = rounds.deadline_max_s if rounds.deadline_s == "auto" else rounds.deadline_s
    return dataclasses.replace(query, round=dataclasses.replace(rounds, linger_s=deadline_s))


def with_split_of(config: RunConfig, baseline: TrainedModel) -> RunConfig:
    """Make a run hold out its baseline's rows, if the categories that the baseline found decided them."""
    task, finds_categories = config.task, config.data and config.data.categories == "found"
    if not finds_categories or config.run.initial_model or task.get("group") or "split_categories" in task:
        return config
    with ArrayFile(Path(baseline.row.path)) as file:
        split = split_categories(with_overrides(baseline.run_file["task"], standardisation.of_model(file)))
    if split == split_categories(task):
        return config
    return dataclasses.replace(config, task={**task, "split_categories": [split]})


def check_baseline(config: RunConfig, baseline: TrainedModel, subject: str = "the run's model") -> None:
    """Check that a run's model can be compared with a baseline. It needs no model, so it can precede the training.

    Raises:
        ConfigError: If they would not be evaluated on the same examples.
    """
    subject = f"{subject} and {baseline.label}"
    if baseline.row.app:
        raise ConfigError(f"{subject} cannot be compared: a Flower app trained {baseline.label}")
    # Paths are normalised when a run is submitted, so only ``plan`` can compare them.
    paths = (
        {key: config.task.get(key) for key in ("path", "base")}
        if config.task["name"] == baseline.run_file["task"]["name"]
        else {}
    )
    check_same_task(config, with_overrides(baseline.run_file["task"], paths), subject)
    check_same_split(config, RunConfig.from_dict(baseline.run_file), subject)


def check_fit(gate: Gate, config: RunConfig) -> None:
    """Check, before any training, that a gate can be applied to the model of a run.

    Raises:
        ConfigError: If one of the gate's tables needs something that the run does not provide.
    """
    secagg = wanted_masking(gate, was_masked=bool(config.secagg))
    if gate.worst_site and masking_of(config, secagg=secagg):
        raise _needs_site_metrics()
    if config.kind.has_estimates:
        _check_analysis(gate, config, "the run's model")
    if config.privacy:
        _check_clipped_loss(gate, config.privacy)
    if gate.centre and not config.evaluation.centre_every:
        raise ConfigError(
            "the gate has [centre] thresholds, but the run does not evaluate at the centre",
            hint="set evaluation.centre_every",
            code="no_centre_evaluation",
        )
    needs_evaluation = gate.sites or gate.worst_site or gate.against
    if not (needs_evaluation or gate.votes):
        return
    if config.holdout and config.holdout.is_empty:
        raise ConfigError(
            "the gate evaluates at the sites, but holdout.fraction = 0 leaves no examples for that", code="no_holdout"
        )
    if config.personalisation and config.personalisation.has_local_tensors:
        raise ConfigError(
            f"the gate evaluates the global model, which the method {config.personalisation.method} leaves incomplete",
            code="incomplete_model",
        )
    for question in [EVALUATION] * bool(needs_evaluation) + [VOTE] * bool(gate.votes):
        # This applies the rules of differential privacy for queries.
        measure = load(MeasureSection, {"question": question, "models": ["model"]})
        query = as_query(config, question, measure, sites=(), secagg=secagg)
        if gate.needs_interval("sites") or gate.needs_interval("against"):
            with_intervals(query)


def _check_analysis(gate: Gate, config: RunConfig, subject: str) -> None:
    if gate.centre:
        raise ConfigError(
            "the gate has [centre] thresholds, but an analysis is not evaluated at the centre",
            hint="set them under [sites]",
            code="analysis_at_centre",
        )
    check_has_test_set(config, subject)


def _needs_site_metrics() -> ConfigError:
    return ConfigError(
        "worst_site needs each site's own metrics, which secure aggregation hides",
        hint=f"set the threshold under [sites], or {UNMASKED_MODEL_HINT}",
        code="site_metrics_hidden",
    )
