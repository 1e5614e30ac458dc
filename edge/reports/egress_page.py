"""Renders the report on what left the site, for ``fl site report`` and the console.

Text from the centre, a task or the log is untrusted. The template escapes it, and the page allows no script at all.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
from collections.abc import Mapping
from typing import Any

import jinja2
from markupsafe import Markup

from edge.home import Home
from edge.owner import datasets
from edge.owner.egress import ledger_guard, site_pause, summary, withheld
from edge.owner.egress.export import Selection, describe
from edge.owner.egress.reader import Finding, Progress, Reader
from edge.owner.egress.state import Entry
from edge.owner.egress.study_filter import is_selected
from edge.owner.egress.summary import MAX_EVENTS
from edge.reports import policy_report, privacy
from edge.reports.privacy_budget import budget_summary
from fl import __version__
from fl.config.names import printable
from fl.errors import FLError
from fl.policy.analyses import DISCLOSES
from fl.policy.loader import Policy
from fl.report.render import templates

_PACKAGE = "edge.reports"
_STYLE = """
td, th, p, li, h3, summary { overflow-wrap: anywhere; unicode-bidi: isolate; }
table.prose td.number, table.prose th.number { text-align: right; white-space: nowrap; min-width: 0; }
td.time { white-space: nowrap !important; }
section > .concerns { margin-bottom: 12px; }
article { border-top: 1px solid var(--line); padding-bottom: 14px; break-inside: avoid-page; }
article:last-child { padding-bottom: 0; }
.facts { grid-template-columns: 11rem 1fr; }
.facts ul { list-style: none; margin: 0; padding: 0; }
@media (max-width: 640px) { .facts { grid-template-columns: 1fr; } }
@media print { section { break-inside: auto; } h2 { break-after: avoid; } }
"""

_APPROVAL_KEYS = ("seq", "time", "study", "project", "user", "accepted_risk", "risks")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """The state of one privacy budget today."""

    name: str
    epsilon: float | None = None
    """The bound that holds; ``None`` if none does."""
    limit: float | None = None
    delta: float = 0.0
    unit: str = ""
    no_bound: str = ""
    """Why no bound holds."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """A rendered report, and the result of verifying the log."""

    html: str
    open_findings: list[Finding]
    has_accepted_gaps: bool
    is_log_empty: bool
    has_activity: bool
    """Whether the selection has a reply or an event that the report lists."""


def render(
    home: Home,
    period: Selection,
    progress: Progress | None = None,
    *,
    study_id: str = "",
    in_console: bool = False,
    states: Mapping[str, str] | None = None,
) -> Report:
    """Verify the whole log, and render a self-contained page; with ``in_console``, only the sections about the log.

    ``states`` describes each study's state today, by its id.

    Raises:
        StorageError: If the log cannot be read.
    """
    reader = Reader(home.egress)
    overview = summary.Overview()
    approvals = _Approvals()
    began = ""
    for entry in reader.forward(progress):
        began = began or entry["time"]
        is_reported = is_selected(entry, period, study_id)
        approvals.add(entry, is_reported=is_reported)
        if is_reported:
            overview.add(entry)
    style = templates.asset("page.css") + _STYLE
    template = _environment().get_template("report_sections.html" if in_console else "report.html")
    html = template.render(
        in_console=in_console,
        study_id=study_id,
        site=_site_name(home),
        period=period,
        began=began,
        generated=datetime.datetime.now(datetime.UTC),
        version=__version__,
        style=Markup(style),  # noqa: S704  # packaged text
        content_policy=templates.policy("", style),
        reader=reader,
        overview=overview,
        approvals=approvals,
        states=states or {},
        pause=site_pause.notice(home),
        discloses=DISCLOSES,
        rollback=ledger_guard.rollback(home),
        budgets=[_budget(home, name, has_gap=bool(reader.open_findings)) for name in privacy.populations(home)],
        policy=_policy(home),
        explanations=summary.EXPLANATIONS,
        max_events=summary.MAX_EVENTS,
    )
    return Report(
        html=html.lstrip(),
        open_findings=reader.open_findings,
        has_accepted_gaps=any(finding.accepted for finding in reader.findings),
        is_log_empty=not began,
        has_activity=bool(overview.studies or overview.event_counts.keys() - {"policy"}),
    )


@functools.cache
def _environment() -> jinja2.Environment:
    environment = templates.environment(_PACKAGE)
    environment.filters |= {"time": _time, "describe": describe, "withheld": withheld.sentence}
    environment.finalize = lambda value: printable(value) if type(value) is str else value
    return environment


def _site_name(home: Home) -> str:
    try:
        return home.site().id
    except FLError:  # a copy of the log alone
        return home.path.resolve().name


def _policy(home: Home) -> dict[str, Any]:
    """Return the rows and the gaps of ``fl site policy check``, or why the policy cannot be read."""
    try:
        policy, offered = Policy.from_file(home.policy), policy_report.offered_data(home)
    except FLError as err:
        return {"rows": [], "gaps": [f"the site refuses all work: {err.message}"]}
    gaps = [gap.message for gap in policy_report.gaps(policy, offered)]
    return {"rows": policy_report.protection_rows(policy, offered), "gaps": gaps}


def _budget(home: Home, population: str, *, has_gap: bool) -> Budget:
    """Return a budget's bound only if both its ledger and the log show that every reply had noise."""
    name = f"Population {population}" if population else "Common budget"
    with contextlib.suppress(FLError):  # the section on the policy has the error
        if names := [key for key, dataset in datasets.load(home).items() if dataset.population == population]:
            name += f" ({', '.join(names)})"
    try:
        spent = budget_summary(home, population)
    except FLError as err:
        return Budget(name=name, no_bound=err.message)
    if spent.why_unbounded:
        return Budget(name=name, no_bound=spent.why_unbounded)
    if has_gap:
        return Budget(name=name, no_bound="the log has a gap, so replies without noise may be missing from it")
    if spent.runs_with_smaller_unit:
        return Budget(name=name, no_bound=f"some runs protected a smaller unit than a {spent.protects}")
    return Budget(name=name, epsilon=spent.epsilon, limit=spent.budget, delta=spent.delta, unit=spent.protects)


def _time(text: str) -> str:
    return text[:16].replace("T", " ")


class _Approvals:
    """Finds the approvals behind a report's replies, which may have been given before the report's period.

    It reads the whole log in order. Its size depends only on the number of the owner's decisions.
    """

    def __init__(self) -> None:
        self._latest: dict[str, Entry] = {}
        self._relevant: dict[object, Entry] = {}

    def add(self, entry: Entry, *, is_reported: bool) -> None:
        study_id = entry.get("study", "")
        if entry["event"] == "decision" and entry.get("outcome") == "approved":
            self._latest[study_id] = {key: entry.get(key, "") for key in _APPROVAL_KEYS}
        elif entry.get("approval") != "owner":
            return
        if is_reported and (approval := self._latest.get(study_id)):
            self._relevant[approval["seq"]] = approval

    def of_study(self, study_id: str) -> list[Entry]:
        return [approval for approval in self._relevant.values() if approval["study"] == study_id][-MAX_EVENTS:]

    def with_risk(self) -> list[Entry]:
        return [approval for approval in self._relevant.values() if approval["accepted_risk"]]
