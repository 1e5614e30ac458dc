"""Implements ``fl run list``, ``fl run tag`` and ``fl run note`` on top of the control plane's API."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fl import console
from fl.commands.output import print_result
from fl.config.names import printable
from fl.config.run_kinds import CATEGORY_TITLES
from fl.errors import InputError
from fl.report import formatting
from server.commands.run import run_tables
from server.commands.run.run_client import as_plain, flower_run_id, journal_fields
from server.commands.run.run_submission import given
from server.views.run import run_metrics

if TYPE_CHECKING:
    from server.client import Client
    from server.views.run.runs import RunRow

NOTE_WIDTH = 40
"""Number of characters of a note that the list shows."""


def list_runs(
    client: Client,
    journals: Path | None = None,
    *,
    state: str,
    project: str,
    limit: int,
    as_json: bool,
    category: str = "",
    tags: Sequence[str] = (),
    sort: str = "",
    order: str = "",
    best: bool = False,
    metrics: Sequence[str] = (),
    site: str = "",
    dataset: str = "",
) -> None:
    """List runs, with columns for ``sort`` and ``metrics``, and for tags and notes if there are any."""
    if category and category not in CATEGORY_TITLES:
        raise InputError(f"--category is {category[:40]!r}", hint=f"one of {', '.join(CATEGORY_TITLES)}")
    if order not in ("", "asc", "desc"):
        raise InputError(f"--order is {order[:40]!r}", hint="asc or desc")
    value = "best" if best else "last"
    filters = given(state=state, project=project, category=category, tag=list(tags))
    filters |= given(sort=sort, order=order, value=value if best else "")
    uses: dict[str, str] = {}
    if site or dataset:
        uses = {run.name: run.use for run in client.derived(site=site, dataset=dataset).runs}
        found = [run for run in client.runs(**filters) if run.name in uses]
        if len(found) > limit:
            console.warn(f"the list is incomplete; add --limit {len(found)}")
        found = found[:limit]
    else:
        found = client.runs(limit=limit, **filters)
    if as_json:
        facts = [{**journal_fields(run, journals), **as_plain(run), "flower_run": flower_run_id(run)} for run in found]
        console.print_json([fact | given(use=uses.get(fact["name"], "")) for fact in facts])
        return
    known = {key for run in found for key in run.metrics}
    keys = []
    for metric in filter(None, (sort, *metrics)):
        if key := run_metrics.resolve(metric, known):
            keys.append(key)
        elif found:
            listed = formatting.names(sorted(known, key=run_metrics.display_order), 8) or "no metrics"
            console.warn(f"no listed run has the metric {printable(metric, 80)}; they have {printable(listed)}")
    columns = {
        "run": [run.name for run in found],
        "project": [run.project for run in found],
        "state": [run.label for run in found],
        "rounds": [_rounds(run) for run in found],
        **{f"{value} {key}": [_metric(run, key, value) for run in found] for key in keys},
        "": [run.words for run in found],
        "by": [run.submitted_by for run in found],
    }
    optional = {"tags": [" ".join(run.tags) for run in found], "note": [_first_line(run.note) for run in found]}
    optional["completes"] = [run_tables.completion(run).partition(",")[0] for run in found]
    optional["use"] = [uses.get(run.name, "") for run in found]
    columns |= {name: cells for name, cells in optional.items() if any(cells)}
    console.print_table([printable(name) for name in columns], zip(*columns.values(), strict=True))


def tag(client: Client, reference: str, add: Sequence[str], remove: Sequence[str], *, as_json: bool) -> None:
    """Add and remove tags, then print the run's tags."""
    found = client.tag_run(reference, add=add, remove=remove) if add or remove else client.run(reference).row
    _print_field(found.name, "tags", list(found.tags), printable(" ".join(found.tags)), as_json=as_json)


def note(client: Client, reference: str, text: str | None, *, as_json: bool) -> None:
    """Replace the note unless ``text`` is ``None``, then print it."""
    found = client.run(reference).row if text is None else client.set_run_note(reference, text)
    _print_field(found.name, "note", found.note, "\n".join(map(printable, found.note.split("\n"))), as_json=as_json)


def _print_field(run: str, key: str, value: object, text: str, *, as_json: bool) -> None:
    shown = (lambda: console.print_text(text)) if value else f"run {run} has no {key}"
    print_result({"run": run, key: value}, shown, as_json=as_json)


def _rounds(run: RunRow) -> str:
    # A Flower app may not state its number of rounds.
    return f"{run.rounds_done}/{run.rounds_wanted}" if run.rounds_wanted else str(run.rounds_done or "–")


def _metric(run: RunRow, key: str, value: str) -> str:
    return run.metrics[key].text(key, value) if key in run.metrics else formatting.NOTHING


def _first_line(note: str) -> str:
    shown = printable(note.partition("\n")[0], NOTE_WIDTH)
    return shown + ("…" if len(shown) < len(note) else "")
