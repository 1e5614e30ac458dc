"""Implements ``fl model show``: prints a model's card."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from fl import console
from fl.commands.output import print_rows
from fl.config.names import printable
from fl.report import formatting, result
from fl.secagg.roster import iso
from server.commands.model.model_client import app_rows
from server.commands.run.run_client import as_plain
from server.views.model.serving_status import name_of

if TYPE_CHECKING:
    from server.client import Client
    from server.views.model.model_card import Assessment, FitSummary, ModelCard, Relative, TrainingData

MAX_NAMES = 20
"""Maximum number of sites, columns or classes in a row; ``--json`` has all of them."""

Row = tuple[str, str]


def show(client: Client, reference: str, *, project: str | None, as_json: bool) -> None:
    """Print a model's card."""
    card = client.model_card(reference, project=project)
    details = {key: value for key, value in as_plain(card).items() if key != "model"}
    rows = [(printable(key), printable(text)) for key, text in _rows(card)]
    print_rows(as_plain(card.model) | details, ["", ""], rows, as_json=as_json)


def _rows(card: ModelCard) -> Iterator[Row]:
    model = card.model
    deleted = " (deleted)" if model.is_run_deleted else ""
    yield "model", str(model.number)
    if origin := card.describe_import():
        yield "origin", origin
    if model.erased:
        yield "weights", f"{model.erased}: {model.erased.reason}"
    yield "aliases", ", ".join(model.aliases) or "none"
    yield "run", f"{model.run}{deleted}, {f'round {model.round}, ' * bool(model.round)}project {model.project}"
    if model.round or model.is_imported:  # an analysis's tensors are an encoding, and not parameters
        yield "parameters", f"{model.parameters:,}"
    yield "size", console.human_bytes(model.size_bytes)
    yield "digest", model.digest
    if model.base:
        yield "base", model.base
    if model.local_tensors:
        lacks = formatting.plural(model.local_tensors, "local tensor")
        yield "incomplete", f"lacks {lacks}; the metrics are those of the sites' personalised models"
    if model.app:
        yield from (row for row in app_rows(model.app) if row[0] not in ("sites", "aggregation", "privacy"))
    else:
        yield "data schema", model.schema_digest
    yield "app", model.app_digest or "built-in"
    yield "created", iso(model.created_s)
    yield from _data_rows(card.data, "in the last round" if model.round else "in the fit")
    yield from _fit_rows(card.fit) if card.fit else ()
    if threshold := card.describe_threshold():
        yield "threshold", threshold
    yield "aggregation", card.describe_aggregation()
    yield "privacy", card.describe_privacy()
    for place, values in model.metrics.items():
        yield from ((f"{name}, {place}", formatting.reported(name, values)) for name in sorted(values))
    yield from _history_rows(card)


def _data_rows(data: TrainingData, counted_in: str) -> Iterator[Row]:
    sites = [site if count is None else f"{site} ({count:,})" for site, count in data.sites.items()]
    rows = {
        "dataset": data.dataset,
        "purpose": data.purpose,
        "task": data.task,
        "target": data.target,
        "columns": formatting.names(data.columns, MAX_NAMES),
        "classes": formatting.names(data.classes, MAX_NAMES),
        "sites": formatting.names(sites, MAX_NAMES),
        "examples": f"{data.examples:,} {counted_in}" if data.examples else "",
    }
    return ((key, text) for key, text in rows.items() if text)


def _fit_rows(fit: FitSummary) -> Iterator[Row]:
    if fit.rows_dropped:
        yield "dropped", f"{formatting.plural(fit.rows_dropped, 'row')} with missing values"
    yield "analysis", fit.title
    if summary := fit.describe_summary():
        yield "summary", summary
    yield from (("note", note) for note in fit.notes)
    yield "test set", formatting.plural(fit.test_rows, "row") if fit.test_rows else "not evaluated after the fit"


def _history_rows(card: ModelCard) -> Iterator[Row]:
    if card.earlier_metrics:
        yield "last measured", str(card.earlier_metrics)
    for entry in card.evaluations:
        metrics = ", ".join(f"{name} {result.with_margin(name, entry.result)}" for name in entry.result["metrics"])
        yield "evaluation", f"{metrics}; {_describe(entry)}"
    for note in result.margin_notes({"models": [entry.result for entry in card.evaluations]}):
        yield "interval", note
    yield from (("vote", _describe(entry)) for entry in card.votes)
    if card.parents or (card.is_warm_started and not card.model.is_imported):
        yield "parents", "; ".join(map(_label, card.parents)) or "a model from outside your projects"
    if card.children:
        yield "children", "; ".join(map(_label, card.children))
    for period in card.alias_history:
        until = "" if period.to_s is None else f" to {iso(period.to_s)}"
        yield f"alias {period.name}", f"from {iso(period.from_s)}{until}, by {period.by}"
    for deployment in card.deployments:
        sites = formatting.names([site.site for site in deployment.sites], MAX_NAMES) or "no site"
        name = name_of(deployment.release.project, deployment.release.alias)
        yield f"release {name}", f"{deployment.words}; served by {sites}"


def _describe(entry: Assessment) -> str:
    dataset = f"; dataset {entry.dataset}" if entry.dataset else ""
    warnings = "".join(f"; warning: {warning}" for warning in entry.result.get("warnings", ()))
    return f"{entry.words}{dataset}; run {entry.run}{warnings}"


def _label(relative: Relative) -> str:
    return f"model {relative.model}" if relative.model else f"{relative.run}@{relative.round}"
