"""Find the problems of a run, each with its cause and a suggested fix, for the report page and the dashboard."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from fl.causes import DECLINED
from fl.protocol.tags import Tag, has_tag
from fl.report import waiting
from fl.report.concern import Concern
from fl.report.condition import remedy
from fl.report.facts import Facts
from fl.report.formatting import names, plural, progress, size, undefined_phrases
from fl.report.summary import MAX_MESSAGES, RunSummary, SiteMessage, undefined_hint
from fl.system.gpu import assigned_gpu

ADVICE = {
    "app_invalid": "install the same versions of fedfleet and the app at the site as at the centre",
    "app_not_loaded": "install the task's dependencies at the site; the site's log names the missing module",
    "disk_full": "free up disk space at the site",
    "dropped": "check the centre's disk; the update was requested again, so nothing was lost",
    "flower_error": "check the logs of SuperLink and of the site's SuperNode",
    "late": "raise round.deadline_s or round.deadline_factor, or lower training.epochs",
    "malformed": "install the same version of fedfleet at the site as at the centre",
    "message_lost": "check the site's SuperNode: it took too long to fetch its message, or was restarted",
    "no_examples": "add training data at the site, or remove the site from the federation",
    "no_parameters": "check the task: its model has no parameters",
    "no_room": "ask the site's owner when its cluster will have room for the task's pod",
    "not_finite": "lower training.learning_rate, and check the site's data for missing or infinite values",
    "not_on_roster": "run fl server roster sign where the roster signing key is; it applies from the next round",
    "overdue": "check in the site's log that the task makes progress; if it does, raise round.deadline_max_s",
    "refused": "contact the site's owner: the site's policy refused the request",
    "reply_lost": "check the site's SuperNode: it was restarted or lost its connection before it replied",
    "silent": "check that the site is online and how long its training takes; then raise round.deadline_s",
    "site_lost": "check the site's SuperNode and its connection; the site was offline when the request was sent",
    "site_revoked": "ask the operator, who has revoked the site; it takes part again only after fl server site rejoin",
    "task_crashed": "check the site's log: the task process exited, often because the machine ran out of memory",
    "task_failed": "fix the task or the data at the site; the reason shown is the site's error message",
    "other_base": "install the same base model files at this site as at the other sites",
    "wrong_shape": "use the same version of the task, with the same options, at every site",
}
"""The suggested fix for each failure code."""

APP_ADVICE = {
    "app_not_loaded": "install the app's dependencies at the site; the site's log names the missing module",
    "dropped_out": "check the run's log, which has the reason, and that the site is online",
    "silent": "check that the site is online and how long it needs; then raise the app's timeout",
    "status": "fix the client: the reason shown is the status of its result",
    "task_crashed": "check the site's log: the ClientApp exited, often because the machine ran out of memory",
    "task_failed": "fix the ClientApp or the data at the site; the reason shown is the site's error message",
    "timeout": "check that the site is online and how long it needs; then raise the app's timeout",
}
"""The fixes that differ for a Flower app, which has no run file."""


def advice(code: str, *, is_app: bool = False) -> str:
    """Return the suggested fix for a failure code. Sites also send codes, so a code may be unknown."""
    return (ADVICE | APP_ADVICE if is_app else ADVICE).get(code, "check the site's log")


def concerns(facts: Facts) -> list[Concern]:
    """Return all concerns about a run, the most severe first."""
    found = [
        *_status_concerns(facts),
        *result_concerns(facts.summary),
        *_site_concerns(facts),
        *_round_concerns(facts),
        *_model_concerns(facts),
        *_server_concerns(facts),
    ]
    return _by_severity(found)


def result_concerns(summary: RunSummary) -> list[Concern]:
    """Return what qualifies a run's result, the most severe first. A report adds the incidents in its journal."""
    return _by_severity([*summary_concerns(summary), *summary.caveats])


def _by_severity(found: Sequence[Concern]) -> list[Concern]:
    return sorted(found, key=lambda concern: ("error", "warning", "note").index(concern.level))


def summary_concerns(summary: RunSummary) -> Iterator[Concern]:
    """Yield the concerns in a run's summary except its ``caveats``, which a comparison derives across its runs."""
    if never := summary.never_trained:
        reasons = [group.message for group in summary.never_trained_reasons]
        yield Concern(
            level="warning",
            what=f"{plural(len(never), 'site')} never contributed to the model: {names(never)}",
            why=_some(reasons),
            do=f"The model has learned nothing from {'its' if len(never) == 1 else 'their'} data. Fix the cause above",
        )
    if others := sorted(site for group in summary.missing_reasons for site in group.sites):
        yield Concern(
            level="warning",
            what=f"{plural(len(others), 'site is', 'sites are')} missing",
            why=_some(summary.missing_reasons),
            do="The result is biased towards the other sites",
        )
    if others := sorted(site for group in summary.not_evaluated for site in group.sites):
        yield Concern(
            level="warning",
            what=f"The last evaluation lacks {plural(len(others), 'site')}",
            why=_some(summary.not_evaluated),
            do="The final metrics do not cover the data of these sites",
        )
    for result in summary.lacking:
        yield Concern(level="warning", what=f"The run lacks {result}", why="Its warnings have the cause")
    for phrase in undefined_phrases(summary.invalid):
        what, _, cause = phrase.partition(": ")
        yield Concern(level="error", what=what, why=cause, do=undefined_hint(summary.invalid))
    for warning in summary.run_warnings:
        yield Concern(level="warning", what="Warning about the run", why=warning)
    for group in summary.data_warnings[:MAX_MESSAGES]:
        step = "To see the values in its data, run at the site: fl data inspect"
        if group.message in assigned_gpu.WARNINGS:
            step = "To test its GPU, run at the site: fl site conformance; for a simulation: fl site selftest"
        elif has_tag(group.message, Tag.STATE_RESET):
            step = "For the model of an undisturbed run, start a new run"
        yield Concern(
            level="warning",
            what=f"Site warning from {names(group.sites)}",
            why=group.message,
            do=f"The site's log has the details. {step}",
        )
    if (more := len(summary.data_warnings) - MAX_MESSAGES) > 0:
        yield Concern(level="warning", what=plural(more, "more data warning"), why="fl run show --json lists all")
    if summary.scaling_warning:
        yield Concern(level="warning", what="Sites use different feature scales", why=summary.scaling_warning)
    if summary.round_time and (overheads := summary.round_time.overheads):
        yield Concern(
            level="note",
            what=summary.round_time.headline,
            why="; ".join(overhead.why for overhead in overheads),
            do="; ".join(dict.fromkeys(overhead.fix for overhead in overheads)),
        )


def _some(groups: Sequence[SiteMessage | str]) -> str:
    return "; ".join(map(str, groups[:3])) + (" …" if len(groups) > 3 else "")


def _status_concerns(facts: Facts) -> Iterator[Concern]:
    run = facts.run
    resume = f"fl run resume {shlex.quote(run.directory)}"
    done = (
        f"{progress(run.rounds_committed, run.rounds_planned)} completed"
        if run.rounds_committed
        else "No round completed"
    )
    about_updates = ", and all received updates are kept"
    if not (kind := facts.kind).has_rounds:
        done = f"{plural(facts.summary.sums or 0, kind.step)} completed" if kind.step else "There is no result"
        about_updates = ""
    if run.resume_disabled and run.status in ("failed", "interrupted", "stopped"):
        yield Concern(
            level="note" if run.status == "stopped" else "error",
            what="The run failed" if run.status == "failed" else f"The run was {run.status}",
            why=run.reason or "the journal records no end and no process is writing to it",
            do=f"{done}. It cannot be resumed: {run.resume_disabled}",
        )
    elif run.status == "failed":
        fix = remedy(run.cause, run.rounds_committed, facts.summary, is_app=bool(run.app))
        steps = f"{fix.first_step or 'fix the cause'}, then {'resume the run' if fix.resumes else 'start a new run'}"
        yield Concern(
            level="error",
            what="The run failed",
            why=run.reason or "",
            do=f"{done}{about_updates}. {steps[0].upper()}{steps[1:]}",
            command=resume if fix.resumes else None,
        )
    elif run.status == "interrupted":
        yield Concern(
            level="error",
            what="The run was interrupted",
            why="the journal records no end and no process is writing to it: it was killed, or the centre restarted",
            do=f"{done}{about_updates}. Resume the run",
            command=resume,
        )
    elif run.waiting_for:
        yield Concern(
            level="warning" if facts.condition.level == "warn" else "note",
            what=f"The run is {facts.condition.label}",
            why=run.reason or "",
            do=f"{done}. The run {waiting.CONTINUES[run.waiting_for]}",
        )
    elif run.status == "stopped":
        yield Concern(
            level="note",
            what="The run was stopped",
            why=run.reason or "",
            do=f"{done}. Resume the run",
            command=resume,
        )


def _site_concerns(facts: Facts) -> Iterator[Concern]:
    if facts.initialisation:
        failed = facts.initialisation
        yield Concern(
            level="warning",
            what=f"No initial parameters from {names(sorted({answer.site for answer in failed}))}",
            why=failed[-1].reason or "",
            do="The parameters were requested from the next site"
            if facts.run.model_source and not facts.run.app
            else advice(failed[-1].code or "", is_app=bool(facts.run.app)),
        )


def _round_concerns(facts: Facts) -> Iterator[Concern]:
    abandoned = [(entry.number, attempt) for entry in facts.rounds for attempt in entry.attempts if attempt.abandoned]
    abandoned = [(number, attempt) for number, attempt in abandoned if attempt.cause not in DECLINED]
    if abandoned:
        number, attempt = abandoned[-1]
        yield Concern(
            level="warning",
            what=f"{plural(len(abandoned), 'round attempt')} ended below the quorum",
            why=f"most recently in round {number}: {attempt.landed} of {attempt.quorum} required sites had replied "
            f"when {attempt.because}",
            do="Received updates were kept. To require fewer sites, lower round.quorum in the next run",
        )
    dropped = [answer for entry in facts.rounds for answer in entry.answers if answer.outcome == "dropped"]
    if dropped:
        yield Concern(
            level="warning",
            what=f"{plural(len(dropped), 'update')} changed on the centre's disk after being received",
            why=dropped[-1].reason or "",
            do=f"Check the disk. Nothing was lost: the update was requested again from "
            f"{names(sorted({answer.site for answer in dropped}))}",
        )


def _model_concerns(facts: Facts) -> Iterator[Concern]:
    run = facts.run
    if run.rounds_committed and run.model_digest and run.model_path is None:
        yield Concern(
            level="warning",
            what="The latest model is not in the journal's directory",
            why=f"the model file of round {run.rounds_committed} was moved or removed",
            do=f"Its SHA-256 is {run.model_digest}; use this digest to identify a copy",
        )


def _server_concerns(facts: Facts) -> Iterator[Concern]:
    killed = [session for session in facts.run.sessions[:-1] if session.ended is None]
    if killed:
        torn = f"; {size(facts.run.torn_bytes)} of an incomplete line were truncated" if facts.run.torn_bytes else ""
        times = "once" if len(killed) == 1 else f"{len(killed)} times"
        yield Concern(
            level="note",
            what=f"The run's process was killed {times} and the run resumed",
            why=f"the journal records no clean shutdown{torn}",
            do="Nothing was lost: received updates were kept, and only the missing ones were requested again",
        )
