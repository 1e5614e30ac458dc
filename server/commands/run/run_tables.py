"""The tables of ``fl run show`` and ``fl run compare``, and the lines that report a round, made from the API's data."""

from __future__ import annotations

import datetime
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.config.names import printable
from fl.metrics import CLIPPED_LOSS
from fl.report import formatting
from fl.report.condition import headline
from fl.report.summary import RunSummary

if TYPE_CHECKING:
    from server.views.run.rounds import RoundRow
    from server.views.run.runs import RunDetail, RunRow
    from server.views.usage import Amount

MAX_NAMED_SITES = 20


def overview(
    run: RunDetail, summary: RunSummary, journal: Path | None, files: Path | str | None
) -> list[tuple[str, str]]:
    """Return a run's facts as pairs of name and value; ``journal`` is a local path, ``files`` a path or a command."""
    facts = [
        ("run", run.row.name),
        ("project", f"{run.row.project}, priority {run.row.priority}"),
        ("dataset", run.row.dataset),
        ("purpose", printable(run.row.purpose)),
        ("tags", printable(" ".join(run.row.tags))),
        ("note", printable(run.row.note)),
        ("state", headline(run.row.label, run.row.words)),
        ("outlook", run.row.outlook),
        ("completes", completion(run.row)),
        ("sites", selected_sites(run)),
        ("started by", f"{run.row.submitted_by}, {format_time(run.row.submitted_s)}"),
        ("aggregation", "secure" if run.is_secure else ""),
        *(_app_rows(run) if run.row.is_app else _privacy(run.config, run.newest)),
        *summary.rows(journal),
        # The usage totals cover the replies of rounds, which queries and analyses do not have.
        *(usage_rows(run.usage) if run.run_kind.has_rounds else []),
        ("model", retained_model(run)),
        ("files", str(files or "")),
        ("next", "" if run.row.condition in ("retrying", "running_slowly") else run.row.advice),
    ]
    return [(name, value) for name, value in facts if value]


def retained_model(run: RunDetail) -> str:
    """Say how to get the model of a Flower app that did not complete; empty for other runs."""
    if not run.row.is_app or run.row.state == "completed" or not run.models:
        return ""
    return f"kept although the run did not complete: fl model download {max(run.models)} model.safetensors"


def completion(run: RunRow) -> str:
    """Describe a running run's estimated completion time; empty if there is none."""
    if run.completes_s is None:
        return ""
    return f"in about {formatting.seconds(max(1.0, run.completes_s - time.time()))}, at {format_time(run.completes_s)}"


def selected_sites(run: RunDetail) -> str:
    """Describe the sites that may take part: the labels that selected them, and ``round.sites``."""
    labels = ", ".join(f"{key}={value}" for key, value in run.sites.items())
    named = () if run.row.is_app else run.config.get("round", {}).get("sites", ())
    names = formatting.names(named, MAX_NAMED_SITES)
    return f"{names} ({labels})" if names and labels else names or labels or "all"


def rounds_table(
    run: RunDetail, summary: RunSummary, found: Sequence[RoundRow]
) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return the columns and rows of a run's rounds."""
    names = [(place, name) for place in formatting.PLACES for name in run.places.get(place, ())]
    shown = [key for key in names if key[1] in ("loss", CLIPPED_LOSS, "accuracy")] or names[:2]
    if run.row.is_app:
        from server.views.run.runs import headline_metrics

        shown = [key for key in names if key[1] in headline_metrics(run.places)]
    columns = ["round", "sites", "state", "took", "received", *(f"{name}, {place}" for place, name in shown)]
    columns += ["without"] if any(entry.why for entry in found) else []
    rows = [
        (
            str(entry.number),
            f"{entry.survivors}/{entry.cohort}",
            entry.state,
            formatting.seconds(entry.took_s),
            formatting.size(entry.received_bytes),
            *(reported(summary, name, entry.metrics.get(place, {})) for place, name in shown),
            *([entry.why] if "without" in columns else []),
        )
        for entry in found
    ]
    return columns, rows


def reported(summary: RunSummary | None, name: str, values: Mapping[str, float | None]) -> str:
    """As ``formatting.reported``, but an undefined metric is called undefined."""
    text = formatting.reported(name, values)
    is_undefined = text == formatting.NOT_FINITE and summary and name in summary.undefined_in_any_round
    return formatting.UNDEFINED if is_undefined else text


def round_lines(entry: RoundRow, summary: RunSummary) -> Iterator[str]:
    """Yield a round's progress lines."""
    if entry.state == "abandoned":
        yield f"round {entry.number}, attempt {entry.attempts}: {entry.words}"
    if entry.closed_s is not None:
        without = entry.outcomes.get("missing", 0) + entry.outcomes.get("failed", 0)
        yield f"round {entry.number}: {formatting.plural(entry.survivors, 'site')}" + (
            f", without {without}" if without else ""
        )
    for place in ("sites", "centre"):
        if found := entry.metrics.get(place):
            shown = ", ".join(
                f"{printable(name)} {reported(summary, name, found) if value is None else formatting.decimals(value)}"
                for name, value in sorted(found.items())
            )
            yield f"round {entry.number}: {shown} at the {place}"


def _privacy(config: Mapping[str, Any], newest: Mapping[str, Mapping[str, float | None]]) -> list[tuple[str, str]]:
    if not config.get("privacy"):
        return []
    from fl.aggregation.private import describe_guarantee

    epsilon = newest.get("training", {}).get("epsilon")
    return [("privacy", describe_guarantee(config) + (f"; {epsilon:.2f} so far" if epsilon else ""))]


def _app_rows(run: RunDetail) -> list[tuple[str, str]]:
    rows = [("app", f"{printable(run.row.title)}, sha256 {run.app_digest[:16]}")]
    if run.epsilon is not None:
        rows.append(("privacy", f"ε {run.epsilon:.2f} so far"))
    if run.row.state != "completed":
        rows.append(("resumable", f"no: {printable(run.row.resume_disabled)}" if run.row.resume_disabled else "yes"))
    return rows


def usage_rows(amount: Amount) -> list[tuple[str, str]]:
    """Return a run's resource usage as pairs of name and value."""
    rows = [("received", formatting.size(amount.up_bytes))]
    if amount.down_bytes is not None:
        sent = formatting.size(amount.down_bytes)
        rows.append(("network traffic", f"{sent} to sites: model data plus the app and protocol overhead"))
    if amount.has_time:
        rows.append(("time at sites", formatting.seconds(amount.wall_s)))
    if amount.gpu_s:
        rows.append(("GPU time", formatting.seconds(amount.gpu_s)))
    if amount.cpu_s is not None:
        rows.append(("CPU time", formatting.seconds(amount.cpu_s)))
    if amount.energy_j is not None:
        part = (
            ""
            if amount.measured == amount.trainings
            else f", measured in {amount.measured} of {amount.trainings} trainings"
        )
        rows.append(("energy", formatting.energy(amount.energy_j) + part))
    if amount.cost_text:
        rows.append(("cost", printable(amount.cost_text)))
    return rows


def format_time(at_s: float) -> str:
    """Format a Unix time in UTC."""
    return formatting.moment(datetime.datetime.fromtimestamp(at_s, datetime.UTC))
