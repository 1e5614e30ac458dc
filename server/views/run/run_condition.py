"""Derives a run's condition. Commands, routes, pages, notifications and metrics show it and never derive their own.

``fl.report.condition`` has the part that depends only on the journal, which reports share. This module adds the
queue, the sites that a run waits for, the status text and the suggested command.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from pydantic import TypeAdapter

from fl.causes import stored_cause
from fl.report import waiting
from fl.report.condition import Condition, Level, condition_of, remedy
from fl.report.formatting import plural, progress
from fl.report.summary import RunSummary
from server.registry.roster import SIGN_COMMAND
from server.store.tables import Run
from server.views.advice import advise
from server.views.run.waits import Waits, format_site_names
from server.views.site.condition import ago, clock, span

_SUMMARY = TypeAdapter(RunSummary)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunCondition:
    """A run's condition; see the fields of the same names in ``server.views.run.runs.RunRow``."""

    condition: str
    level: Level
    label: str
    words: str
    advice: str
    outlook: str
    missing_sites: tuple[str, ...]
    reasons: tuple[str, ...]
    """Why sites are missing, one line per reason."""


def of(run: Run, now_s: float, waits: Waits | None = None) -> RunCondition:
    """Return the condition of a run.

    Args:
        run: The stored run.
        now_s: The current Unix time.
        waits: Its entry in the result of ``server.views.run.waits.waits``.
    """
    summary = summary_of(run)
    condition = _condition(run, now_s, waits, summary)
    words = _progress(run, now_s, summary)
    if waits and run.state != "running":  # until its sites are available, or the centre has space
        words = f"after {progress(run.rounds_done, run.rounds_wanted)}, " * bool(run.rounds_done) + waits.words
    elif waits:
        words += f", {waits.stage}" if waits.stage else ""
        words += f", {waits.answered} of {plural(waits.asked, 'site')} answered" if waits.asked else ""
        words += f", {waits.words}"
        words += f"; {waits.delay.words}" if waits.delay else ""
    if run.state == "completed" and summary is None and run.lines:
        words += "; missing sites were not recorded"  # its journal is gone
    return RunCondition(
        condition=condition.name,
        level=condition.level,
        label=condition.label,
        words=words,
        advice=_wait_advice(run, waits, summary) if waits and waits.is_held_up else _advice(run, condition, summary),
        outlook=_outlook(run, now_s, waits) if waits and waits.is_held_up else "",
        missing_sites=summary.missing_sites if summary else (),
        reasons=tuple(summary.failure_lines()) if summary else (),
    )


def summary_of(run: Run) -> RunSummary | None:
    """Return the stored summary of a run; ``None`` before it starts, or if it has no journal."""
    return _SUMMARY.validate_json(run.summary) if run.summary else None


def _condition(run: Run, now_s: float, waits: Waits | None, summary: RunSummary | None) -> Condition:
    if run.state == "queued" and run.start_s > now_s:
        return Condition.named("scheduled")
    cause = _cause(waits) if waits and waits.is_held_up else None
    condition = condition_of(run.state, summary, cause)
    if condition.name == "running" and waits and waits.delay:
        return Condition.named(waits.delay.condition)
    return condition


def _cause(waits: Waits) -> str:
    if waits.is_for_space:
        return "space"
    if waits.is_for_approval:
        return "approval"
    return "hours" if waits.is_for_hours else "sites"


def _outlook(run: Run, now_s: float, waits: Waits) -> str:
    """Say when a waiting run continues, and what happens at its deadline."""
    continues = f"the run {waiting.CONTINUES[_cause(waits)]}"
    if waits.until_s is None or waits.until_s <= now_s:
        return continues
    deadline = "ends" if waits.at_deadline == "fails" and run.resume_disabled else waits.at_deadline
    when = f"at {clock(waits.until_s, now_s)} UTC"
    return f"{continues}. {waiting.AT_DEADLINE[deadline].format(when=when)}"


def _wait_advice(run: Run, waits: Waits, summary: RunSummary | None) -> str:
    if waits.is_for_roster:
        return SIGN_COMMAND
    if waits.is_for_space:
        return "enlarge the volume, or delete finished runs: fl run delete RUN"
    if waits.is_for_hours:
        return ""
    if waits.is_for_approval:
        return f"ask {_owners(waits.sites)} to review the study"
    if not waits.sites:
        return f"connect more sites, or: fl run stop {run.name}"
    only_site = waits.sites[0] if len(waits.sites) == 1 else ""
    ask = f"ask {_owners(waits.sites)} to check {'the site' if only_site else 'their sites'}"
    if run.wait and summary and summary.final_steps:
        return f"{ask}, or finish with: fl run resume {run.name} --without {only_site or 'SITE'}"
    return f"{ask}: fl site status"


def _owners(sites: Sequence[str]) -> str:
    return f"the {'owner' if len(sites) == 1 else 'owners'} of {format_site_names(sites)}"


def _progress(run: Run, now_s: float, summary: RunSummary | None) -> str:
    since = span(now_s - run.changed_s)
    is_open_ended = run.is_app and run.rounds_done > run.rounds_wanted  # it did not state its number of rounds
    planned = 0 if is_open_ended else run.rounds_wanted
    rounds = progress(run.rounds_done, planned) if planned or is_open_ended else "no rounds"
    kind = run.run_kind
    counts_sums = kind.step == "sum"
    rounds = plural((summary.sums if summary else 0) or 0, kind.step) if counts_sums else rounds
    reason_suffix = f": {run.reason}" if run.reason else ""
    match run.state:
        case "queued" if run.start_s > now_s:
            return f"starts in {span(run.start_s - now_s)}"
        case "queued":
            return f"waiting for a free slot, {since} so far{reason_suffix}"
        case "completed" if kind.has_rounds and not (planned or run.is_app) and run.reason:
            return f"completed{reason_suffix}"
        case "running" if counts_sums:
            return f"{kind.name}, {rounds} so far"
        case "running" if is_open_ended:
            return f"running, {rounds} so far"
        case "running" if summary and summary.baseline_progress:
            return summary.baseline_progress
        case "running" if planned:
            return f"round {min(run.rounds_done + 1, planned):,} of {planned:,}"
        case "running":
            return f"running for {since}"
        case "interrupted":
            return f"interrupted {ago(now_s - run.changed_s)}, resumes automatically{reason_suffix}"
        case "failed" | "paused" | "stopped":
            return f"{run.state} {f'after {rounds}' if kind.step else 'without a result'}{reason_suffix}"
        case "completed":
            took = f" in {span(run.finished_s - run.submitted_s)}" if run.finished_s else ""
            if counts_sums:
                return f"{kind.name}, {rounds}{took}"
            return f"{rounds if kind.has_rounds else 'sites have answered'}{took}"
        case _:
            return f"{run.state} for {since}{reason_suffix}"


def _advice(run: Run, condition: Condition, summary: RunSummary | None) -> str:
    log = advise(f"fl run log {run.name}", "log")
    resume = advise(f"fl run resume {run.name}", "resume")
    if run.state in ("failed", "paused", "stopped") and run.has_journal and run.resume_disabled:
        return log
    if run.state == "failed" and run.has_journal:
        fix = remedy(stored_cause(run.cause), run.rounds_done, summary, is_app=run.is_app)
        if fix.first_step and fix.resumes:
            return advise(f"{fix.first_step}, then: {resume}", "resume", is_complete=False)
        if fix.first_step:
            return f"{fix.first_step}, then: fl run start"
        return resume if fix.resumes else log
    if run.state in ("failed", "paused", "stopped"):
        return resume
    if condition.name == "interrupted":
        return log
    return advise(f"fl run show {run.name}", "open") if condition.level == "warn" else ""
