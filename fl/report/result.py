"""Read the result of a query, and format it as tables and notes, for the terminal and the dashboard.

``fl.report.data`` formats the columns of a ``statistics`` query, and ``result.html`` has the HTML macros.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.config import load
from fl.console import Table
from fl.errors import ConfigError, JournalError
from fl.metrics import APPROXIMATE_AUROC, direction_of
from fl.metrics.estimates import NO_METRICS, Intervals
from fl.report import data, formatting
from fl.system.files.file_errors import reading
from fl.system.text import counted

if TYPE_CHECKING:
    from fl.journal.state import RunState

MIN_SITES_FOR_WORST_TENTH = 20
"""From this many sites on, also report the worst tenth, which is more informative than the single worst site."""

MAX_ROWS = 200
"""Maximum number of rows of a table in HTML."""


def read_result(directory: Path, state: RunState | None = None) -> dict[str, Any]:
    """Return the result of a query or an analysis; see ``fl.workflows.analytics``.

    Args:
        directory: The journal's directory.
        state: The journal's state, if the caller has already read it.

    Raises:
        ConfigError: If it is another kind of run, or has no result yet.
        JournalError: If the result file does not match the digest in the journal, or cannot be read. In the latter
            case its cause is the ``OSError``.
    """
    from fl.journal.event_log import load_state

    event = (state or load_state(directory)).measured
    if event is None:
        raise ConfigError(
            f"run {directory.name} has no query results",
            hint="only a completed query or analysis has a result; fl run show prints a run's state",
        )
    from fl.workflows.analytics import RESULT  # imported late: it loads the engine

    with reading(f"the result of run {directory.name}", JournalError, hint="repeat the run"):
        content = (directory / RESULT).read_bytes()
    if hashlib.sha256(content).hexdigest() != event.digest:
        raise JournalError(f"{directory / RESULT} is corrupt: its digest does not match the journal")
    found: dict[str, Any] = json.loads(content)
    return found


def readiness_table(found: Mapping[str, Any]) -> Table:
    """Return each site's readiness, with its counts or the reason why it is not ready."""
    rows = [(site, "ready", _counts(facts)) for site, facts in found["ready"].items()]
    rows += [(site, "not ready", reason) for site, reason in found["without"].items()]
    return Table(["site", "status", "details"], sorted(rows))


def vote_table(found: Mapping[str, Any]) -> Table:
    """Return each site's vote if it is unmasked, and the number of yes votes."""
    rows = [(site, "yes" if is_yes else "no") for site, is_yes in found["votes"].items()]
    return Table(["site", "vote"], [*rows, ("all", f"{found['yes']} of {len(found['sites'])} vote yes")])


def evaluation_table(found: Mapping[str, Any], labels: Sequence[str]) -> Table:
    """Return the pooled metrics of each model, and the worst site if per-site metrics are available."""
    columns, rows = ["metric"], {name: [name] for result in found["models"] for name in result["metrics"]}
    for label, result in zip(labels, found["models"], strict=True):
        directions = result.get("directions")
        is_many = len(result["sites"]) >= MIN_SITES_FOR_WORST_TENTH
        columns += [label, *["worst tenth"] * is_many, *["worst site"] * bool(result["sites"])]
        for name, cells in rows.items():
            if name in result["metrics"]:
                cells.append(with_margin(name, result))
                site, worst = worst_site(name, result["sites"], directions=directions)
                tenth = worst_tenth(name, result["sites"], directions=directions)
                cells += [formatting.decimals(tenth)] if is_many and site else []
                cells += [f"{formatting.decimals(worst)}, {site}"] if site else []
            cells += [""] * (len(columns) - len(cells))
    return Table(columns, list(rows.values()))


def site_table(result: Mapping[str, Any]) -> Table:
    """Return each site's metrics in one model's unmasked evaluation, worst first by the main metric."""
    names, sites = list(result["metrics"]), result["sites"]
    main = "accuracy" if "accuracy" in names else next(iter(names), "")
    order = dict.fromkeys([*(site for site, _ in _worst_first(main, sites, result.get("directions"))), *sites])
    if APPROXIMATE_AUROC not in names and any(APPROXIMATE_AUROC in own["metrics"] for own in sites.values()):
        names.append(APPROXIMATE_AUROC)
    rows = [(site, f"{sites[site]['rows']:,}", *(_value(name, sites[site]) for name in names)) for site in order]
    return Table(["site", "examples", *names], rows)


def with_margin(name: str, result: Mapping[str, Any]) -> str:
    """Format a metric of one model's evaluation, with the margin of its privacy noise."""
    margin = margins(result).get(name)
    return _value(name, result) + (f" ± {margin:.3f}" if margin else "")


def margins(result: Mapping[str, Any]) -> dict[str, float]:
    """Return the half-widths of the 95 % intervals for the privacy noise in one model's evaluation.

    Sampling error needs the patients as its unit, so only ``evaluation.intervals`` gives it.
    """
    return {name: 1.96 * noise for name, noise in result.get("noise", {}).items()}


def margin_notes(found: Mapping[str, Any]) -> list[str]:
    """Say what each ± of an evaluation covers."""
    names = sorted({name for result in found["models"] for name, margin in margins(result).items() if margin})
    if not names:
        return []
    return [f"± of {', '.join(names)} is a 95 % interval for the privacy noise only, without sampling error"]


def intervals_of(found: Mapping[str, Any]) -> Intervals | None:
    """Return an evaluation's intervals; ``None`` unless they were asked for."""
    return load(Intervals, found["intervals"]) if "intervals" in found else None


def describe_evaluation(found: Mapping[str, Any]) -> str:
    """Describe the data of an evaluation."""
    return f"{counted(found['rows'], 'example')} of {formatting.plural(len(found['sites']), 'site')}, {masking(found)}"


def masking(found: Mapping[str, Any]) -> str:
    """State whether a result was computed with secure aggregation."""
    return "with secure aggregation" if found["secure"] else "unmasked"


def undefined_notes(found: Mapping[str, Any]) -> list[str]:
    """Return the cause of each undefined metric of an evaluation, or why it has no metric at all."""
    if all(result.get("rows") and not result["metrics"] for result in found["models"]):
        return [NO_METRICS]
    causes = {name: cause for result in found["models"] for name, cause in result.get("undefined", {}).items()}
    return [f"{name} is undefined: {cause}" for name, cause in causes.items()]


def privacy_note(found: Mapping[str, Any]) -> str:
    """Describe the privacy cost of a result; empty if it is not private."""
    if not (guarantee := found.get("privacy")):
        return ""
    noise = f", each with noise of about {found['noise']:.0f}" if "noise" in found else ""
    return f"the sites have spent {guarantee}; counts are of {found['protects']}s{noise}"


def worst_site(
    name: str, sites: Mapping[str, Mapping[str, Any]], *, directions: Mapping[str, str] | None = None
) -> tuple[str, float | None]:
    """Return the site where a metric is worst, and its value. A non-finite value counts as worst.

    No site is worst by a metric without a known direction.
    """
    return next(iter(_worst_first(name, sites, directions)), ("", None))


def worst_tenth(
    name: str, sites: Mapping[str, Mapping[str, Any]], *, directions: Mapping[str, str] | None = None
) -> float | None:
    """Return the mean of a metric over the worst tenth of the sites; ``None`` if it is not finite there."""
    ranked = _worst_first(name, sites, directions)
    values = [value for _, value in ranked[: math.ceil(len(ranked) / 10)]]
    return None if not values or None in values else math.fsum(values) / len(values)


def _value(name: str, result: Mapping[str, Any]) -> str:
    if name in result.get("undefined", {}):
        return formatting.UNDEFINED
    return formatting.decimals(result["metrics"][name]) if name in result["metrics"] else formatting.NOTHING


def _worst_first(
    name: str, sites: Mapping[str, Mapping[str, Any]], directions: Mapping[str, str] | None
) -> list[tuple[str, Any]]:
    values = [
        (site, result["metrics"][name])
        for site, result in sites.items()
        if name in result["metrics"] and name not in result.get("undefined", ())
    ]
    is_partial = name == "auroc" and any(APPROXIMATE_AUROC in result["metrics"] for result in sites.values())
    if is_partial or not (direction := direction_of(name, directions)):
        return []
    sign = 1 if direction == "higher" else -1
    return sorted(values, key=lambda item: -math.inf if item[1] is None else sign * item[1])


def _counts(facts: Mapping[str, Any]) -> str:
    if "rows" not in facts:
        return ""
    people = f" of {facts['people']:,} people" if facts.get("people") else ""
    missing = (
        f"{data.share(number, facts['rows'])} of {name} missing" for name, number in facts.get("missing", {}).items()
    )
    return ", ".join([f"{counted(facts['rows'], 'row')}{people}", *missing])
