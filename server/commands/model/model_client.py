"""Implements ``fl model evaluate`` and ``vote``: submits a federated evaluation run and prints its result."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fl.config.names import printable
from fl.errors import ConfigError
from fl.journal.checkpoint import model_path
from fl.report import formatting, result
from fl.report.result import worst_tenth
from fl.runfile import RunConfig
from fl.workflows.export import NO_MODEL_HINT
from server.commands import data_client, query_result
from server.gates import queries
from server.gates.queries import DEFAULT_SCOPE
from server.gates.queries import Scope as Scope
from server.gates.verdicts import check_has_examples
from server.views.model.models import AppLineage, ModelRow

if TYPE_CHECKING:
    from server.client import Client
    from server.views.run.runs import RunDetail


def evaluate(
    client: Client,
    references: Sequence[str],
    *,
    sites: Sequence[str] = (),
    secagg: bool | None = None,
    scope: Scope = DEFAULT_SCOPE,
    intervals: bool | None = None,
    on: Literal["test", "external"] | None = None,
) -> tuple[list[ModelRow], dict[str, Any]]:
    """Evaluate models on the same site data, and return the models and the result.

    ``intervals`` asks for confidence intervals; by default if the first model's run did. ``on`` is ``measure.on``.

    Raises:
        ConfigError: If the models' tasks read the data differently.
        RunError: If no site could answer.
    """
    first = find(client, references[0], scope.project)
    models = [first, *(find_baseline(client, reference, first, scope.project) for reference in references[1:])]
    if on == "external":
        _check_untrained(client, first, sites)
    found = _ask(client, "evaluation", models, sites, secagg, scope, intervals=intervals, on=on)
    check_has_examples(found)
    for entry in found["models"]:
        entry["margins"] = result.margins(entry)
        entry["worst_tenth"] = {
            name: worst_tenth(name, entry["sites"], directions=entry.get("directions"))
            for name in entry["metrics"]
            if entry["sites"]
        }
    return models, found


def _check_untrained(client: Client, model: ModelRow, sites: Sequence[str]) -> None:
    """Refuse to test a model on all examples of a site at which its run, or that of an ancestor, has trained."""
    for site in sites:
        if any(found.model.run == model.run for found in client.derived(site=site).models):
            raise ConfigError(
                f"{site} has trained {queries.label_of(model)}, so it is no external site",
                hint=f"use --sites {site} --no-secagg, which evaluates on its held-out examples",
            )


def vote(
    client: Client,
    reference: str,
    *,
    sites: Sequence[str] = (),
    secagg: bool | None = None,
    scope: Scope = DEFAULT_SCOPE,
) -> dict[str, Any]:
    """Ask sites whether a model meets their owners' acceptance thresholds.

    Raises:
        RunError: If no site could answer.
    """
    return _ask(client, "vote", [find(client, reference, scope.project)], sites, secagg, scope)


def find_baseline(client: Client, reference: str, model: ModelRow, project: str | None) -> ModelRow:
    """Return the model to compare a model with. An alias of the model's own project takes precedence."""
    if project is None and any((alias.name, alias.project) == (reference, model.project) for alias in client.aliases()):
        project = model.project
    return find(client, reference, project)


def find(client: Client, reference: str, project: str | None = None) -> ModelRow:
    """Return a registered model or, for ``RUN@ROUND``, a checkpoint as a model with number 0.

    ``project`` selects among aliases only, so that one project can evaluate a numbered model of another.
    """
    match = re.fullmatch(r"(.+)@([0-9]{1,6})", reference)
    if not match:
        return client.model(reference, project=None if reference.isdigit() else project)
    run, number = client.run(match[1]), int(match[2])
    if run.row.is_app:
        raise queries.has_no_task(f"run {run.row.name} is")
    if run.run_kind.has_estimates:
        check_has_model(run)
        raise ConfigError(
            f"run {run.row.name} is an analysis, which has no rounds", hint=f"its model is {run.models[0]}"
        )
    if not 0 < number <= run.row.rounds_done:
        raise ConfigError(f"run {run.row.name} has no model of round {number}", hint=f"fl run show {run.row.name}")
    return ModelRow(
        number=0,
        run=run.row.name,
        title=run.row.title,
        project=run.row.project,
        round=number,
        digest="",
        path=str(model_path(Path("runs", run.row.name), number)),
        size_bytes=0,
        parameters=0,
        schema_digest="",
        app_digest=run.app_digest,
        created_s=run.row.changed_s,
        aliases=(),
        metrics=run.newest,
    )


def check_has_model(run: RunDetail) -> None:
    """Explain why the run of an analysis has no model.

    Raises:
        ConfigError: If it has none.
    """
    if run.run_kind.has_estimates and not run.models:
        if run.row.state != "completed":
            raise ConfigError(
                f"run {run.row.name} has no model: it is {run.row.state}", hint=f"fl run show {run.row.name}"
            )
        raise ConfigError(f"run {run.row.name} has estimates, but no model that predicts", hint=NO_MODEL_HINT)


def run_file(client: Client, model: ModelRow) -> Mapping[str, Any]:
    """Return the run file that trained a model. The model's card has it even if the run was deleted."""
    if model.number:
        return client.model_card(str(model.number)).config
    return client.run(model.run).config


def trained(client: Client, model: ModelRow) -> queries.TrainedModel:
    """Return a model with its run file, which a Flower app's model lacks."""
    return queries.TrainedModel(model, {} if model.app else run_file(client, model))


def app_rows(app: AppLineage) -> list[tuple[str, str]]:
    """Return the lineage of a Flower app's model as rows of a table."""
    return [
        ("Flower app", printable(app.name)),
        *((f"config {printable(key)}", printable(json.dumps(value))) for key, value in app.run_config.items()),
        ("sites", formatting.names(app.sites, 20) or "none"),
        *([("aggregation", "secure")] if app.is_secure else []),
        *([("privacy", f"ε {app.epsilon:.2f}")] if app.epsilon is not None else []),
    ]


def _ask(
    client: Client,
    question: Literal["evaluation", "vote"],
    models: Sequence[ModelRow],
    sites: Sequence[str],
    secagg: bool | None,
    scope: Scope,
    *,
    intervals: bool | None = False,
    on: Literal["test", "external"] | None = None,
) -> dict[str, Any]:
    with_run_files = [trained(client, model) for model in models]
    query = queries.model_query(
        question, with_run_files, sites=sites or None, secagg=secagg, scope=scope, intervals=intervals, on=on
    )
    found = data_client.run_query(client, query, project=scope.project)
    if query.evaluation.intervals and not on:
        selected = [model.label for model in with_run_files if _was_selected(model, query)]
        warnings = [
            f"{label} was selected on these evaluation sets, so its results may be optimistic" for label in selected
        ]
        found["warnings"] = [*found.get("warnings", ()), *warnings]
    return found


def _was_selected(model: queries.TrainedModel, query: RunConfig) -> bool:
    """Whether a model is a run's best round, or that of an early stop, by the data on which a query evaluates."""
    config = RunConfig.from_dict(model.run_file)
    is_chosen = bool(config.journal.keep_best) and 0 < model.row.round < config.run.rounds
    return is_chosen and config.evaluation.sites_every > 0 and config.run.dataset == query.run.dataset


def show(models: Sequence[ModelRow], found: Mapping[str, Any]) -> None:
    """Print pooled metrics, and the worst site if per-site metrics are available."""
    query_result.print_evaluation(found, [queries.label_of(model) for model in models])


def show_vote(found: Mapping[str, Any]) -> None:
    """Print the number of yes votes, and each site's vote if it is unmasked."""
    query_result.print_vote(found, f"recorded in the audit log under {found['run']}")
