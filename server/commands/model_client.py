"""Implements ``fl model evaluate`` and ``vote``: submits a federated evaluation run and prints its result."""

from __future__ import annotations

import dataclasses
import json
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fl import console
from fl.config.names import printable
from fl.errors import ConfigError, RunError
from fl.journal.checkpoint import model_path
from fl.report import formatting
from fl.runfile import MeasureSection, RunConfig
from server import journals
from server.commands import data_client
from server.views.models import AppLineage, ModelRow

if TYPE_CHECKING:
    from server.client import Client

MIN_SITES_FOR_WORST_TENTH = 20
"""From this many sites on, also report the worst tenth, which is more informative than the single worst site."""


@dataclasses.dataclass(frozen=True, slots=True)
class Scope:
    """The project, dataset and purpose of an evaluation or vote. Each defaults to that of the model's run."""

    project: str | None = None
    dataset: str | None = None
    purpose: str | None = None


DEFAULT_SCOPE = Scope()


def evaluate(
    client: Client,
    references: Sequence[str],
    *,
    sites: Sequence[str] = (),
    secagg: bool = False,
    scope: Scope = DEFAULT_SCOPE,
) -> tuple[list[ModelRow], dict[str, Any]]:
    """Evaluate models on the same site data, and return the models and the result.

    Raises:
        ConfigError: If the models have different tasks.
        RunError: If no site could answer.
    """
    first = find(client, references[0], scope.project)
    models = [first, *(find_baseline(client, reference, first, scope.project) for reference in references[1:])]
    found = _ask(client, "evaluation", models, sites, secagg, scope)
    if not found["rows"]:
        raise RunError("no site has an evaluation example", hint="add examples; about a fifth of them is held out")
    for result in found["models"]:
        metrics = result["metrics"]
        result["margins"] = {"accuracy": _margin(metrics["accuracy"], result["rows"])} if _is_share(metrics) else {}
        for name, noise in result.get("noise", {}).items():
            result["margins"][name] = math.hypot(result["margins"].get(name, 0.0), 1.96 * noise)
        result["worst_tenth"] = {name: worst_tenth(name, result["sites"]) for name in metrics if result["sites"]}
    return models, found


def vote(
    client: Client, reference: str, *, sites: Sequence[str] = (), secagg: bool = False, scope: Scope = DEFAULT_SCOPE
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
    if run.row.kind == "app":
        raise _has_no_task(f"run {run.row.name} is")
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


def app_rows(app: AppLineage) -> list[tuple[str, str]]:
    """Return the lineage of a Flower app's model as rows of a table."""
    return [
        ("Flower app", printable(app.name)),
        *((f"config {printable(key)}", printable(json.dumps(value))) for key, value in app.run_config.items()),
        ("sites", formatting.names(app.sites, 20) or "none"),
        *([("aggregation", "secure")] if app.is_secure else []),
        *([("privacy", f"ε {app.epsilon:.2f}")] if app.epsilon is not None else []),
    ]


def _has_no_task(subject: str) -> ConfigError:
    return ConfigError(
        f"{subject} a Flower app, which has no task with which sites could evaluate a model",
        hint="evaluate it in the app; a gate's [centre] table can check the app's server-side metrics",
    )


def _label(model: ModelRow) -> str:
    return f"model {model.number}" if model.number else f"{model.title}@{model.round}"


def _ask(
    client: Client,
    question: Literal["evaluation", "vote"],
    models: Sequence[ModelRow],
    sites: Sequence[str],
    secagg: bool,
    scope: Scope,
) -> dict[str, Any]:
    if of_app := next((model for model in models if model.app), None):
        raise _has_no_task(f"{_label(of_app)} comes from")
    first, *others = models
    config = RunConfig.from_dict(client.run(first.run).config)
    if other := next((model for model in others if client.run(model.run).config["task"] != config.task), None):
        raise ConfigError(f"{_label(first)} and {_label(other)} come from runs with different [task] tables")
    verb = "vote" if question == "vote" else "evaluate"
    title = "-".join([verb, *(str(model.number or f"round-{model.round}") for model in models)])
    known = {name for values in first.metrics.values() for name in values} - {*(config.evaluation.metrics or ())}
    if config.secagg:
        known |= {*config.secagg.metrics}
    names = tuple(sorted(known)) or MeasureSection(question="readiness").metrics
    measure = MeasureSection(question=question, models=tuple(model.path for model in models), metrics=names)
    if scope.dataset in (None, config.run.dataset):  # another dataset is usually at other sites
        sites = sites or config.round.sites
    config = journals.with_study(config, scope.dataset, scope.purpose)
    query = data_client.as_query(config, title, measure, sites=sites, secagg=secagg)
    return data_client.run_query(client, query, project=scope.project)


def show(models: Sequence[ModelRow], found: Mapping[str, Any]) -> None:
    """Print pooled metrics, and the worst site if per-site metrics are available."""
    columns, rows = ["metric"], {name: [name] for result in found["models"] for name in result["metrics"]}
    for model, result in zip(models, found["models"], strict=True):
        is_many = len(result["sites"]) >= MIN_SITES_FOR_WORST_TENTH
        columns += [_label(model), *["worst tenth"] * is_many, *["worst site"] * bool(result["sites"])]
        for name, cells in rows.items():
            if name in result["metrics"]:
                margin = result.get("margins", {}).get(name)
                value = "undefined" if name in result.get("undefined", {}) else _in_words(result["metrics"][name])
                cells.append(value + (f" ± {margin:.3f}" if margin else ""))
                site, worst = worst_site(name, result["sites"])
                cells += [_in_words(worst_tenth(name, result["sites"]))] if is_many else []
                cells += [f"{_in_words(worst)}, {site}"] if site else []
            cells += [""] * (len(columns) - len(cells))
    console.print_table(columns, list(rows.values()))
    aggregation = "with secure aggregation" if found["secure"] else "unmasked"
    console.say(f"{found['rows']:,} examples of {len(found['sites'])} sites, {aggregation}")
    for name, cause in {
        name: reason for result in found["models"] for name, reason in result.get("undefined", {}).items()
    }.items():
        console.say(f"{name} is undefined: {cause}")
    data_client.print_notes(found)


def show_vote(found: Mapping[str, Any]) -> None:
    """Print the number of yes votes, and each site's vote if it is unmasked."""
    rows = [(site, "yes" if is_yes else "no") for site, is_yes in found["votes"].items()]
    console.print_table(["site", "vote"], [*rows, ("all", f"{found['yes']} of {len(found['sites'])} vote yes")])
    aggregation = "with secure aggregation" if found["secure"] else "unmasked"
    console.say(f"{aggregation}; recorded in the audit log under {found['run']}")
    data_client.print_notes(found)


def worst_site(name: str, sites: Mapping[str, Mapping[str, Any]]) -> tuple[str, float | None]:
    """Return the site where a metric is worst, and its value. A non-finite value counts as worst."""
    return next(iter(_worst_first(name, sites)), ("", None))


def worst_tenth(name: str, sites: Mapping[str, Mapping[str, Any]]) -> float | None:
    """Return the mean of a metric over the worst tenth of the sites; ``None`` if it is not finite there."""
    ranked = _worst_first(name, sites)
    values = [value for _, value in ranked[: math.ceil(len(ranked) / 10)]]
    return None if not values or None in values else math.fsum(values) / len(values)


def _worst_first(name: str, sites: Mapping[str, Mapping[str, Any]]) -> list[tuple[str, Any]]:
    values = [
        (site, result["metrics"][name])
        for site, result in sites.items()
        if name in result["metrics"] and name not in result.get("undefined", ())
    ]
    sign = 1 if formatting.is_better_higher(name) else -1
    return sorted(values, key=lambda item: -math.inf if item[1] is None else sign * item[1])


def _in_words(value: float | None) -> str:
    return "not finite" if value is None else formatting.decimals(value)


def _is_share(metrics: Mapping[str, float | None]) -> bool:
    """Return whether there is an accuracy given as a fraction, not a percentage."""
    accuracy = metrics.get("accuracy")
    return accuracy is not None and 0 <= accuracy <= 1


def _margin(value: float, rows: int) -> float:
    """Return the half-width of the 95 % confidence interval of a proportion (Agresti and Coull 1998)."""
    share = (value * rows + 2) / (rows + 4)
    return 1.96 * math.sqrt(share * (1 - share) / (rows + 4))
