"""Collects the template variables of the read-only pages, with the functions of the ``fl site`` commands.

These run in a worker. They import lazily and return plain values, so that the console's own process stays small.
None opens a dataset's files.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import itertools
import os
import time
from typing import TYPE_CHECKING, Any

from fl.errors import FLError

if TYPE_CHECKING:
    from edge.home import Home
    from edge.owner.egress.export import Selection
    from fl.policy.loader import Policy

LATEST_REPLIES = 10
MAX_ENTRIES_SEARCHED = 2000
MAX_RESULTS = 30


def activity(home: Home) -> dict[str, Any]:
    """Return the facts of ``fl site status``, the current run's study and the latest replies."""
    from edge.console import assumptions
    from edge.link.show import rows, status_now
    from edge.link.site_status import SiteStatus
    from edge.owner.approvals import current_run, states
    from edge.owner.egress import withheld
    from edge.serving import owner
    from edge.serving.summary import serving_summary
    from fl.config.records import as_record
    from fl.policy.loader import Policy

    status = as_record(SiteStatus, status_now(home))
    # The reason for a task's failure can quote a record.
    shown = dataclasses.replace(status, failed=(), warnings=(), pending=(), run_id=None)
    run = current_run.find(home, status.run_id) if status.run_id and status.is_running else None
    studies = []
    with contextlib.suppress(FLError):  # the warnings report an invalid policy
        studies = states.current(home, Policy.from_file(home.policy))
    return {
        "state": status.state,
        "assumed": assumptions.of_pause(home),
        "withheld": withheld.notices(home),
        "waits_for": str(status.waits_for),
        "warnings": [str(warning) for warning in status.warnings],
        "run": run,
        "num_pending": sum(study.is_awaited for study in studies),
        "failures_s": [failure.at_s for failure in status.failed],
        "replies": _latest_replies(home),
        "serving": owner.summary_rows(serving_summary(home, is_running=status.is_running)),
        "details": rows(shown, time.time()),
        "checked_s": time.time(),
    }


def _latest_replies(home: Home) -> list[dict[str, Any]]:
    from edge.owner.egress.reader import Reader
    from edge.owner.egress.summary import is_silent_step

    entries = itertools.islice(Reader(home.egress).backward(), MAX_ENTRIES_SEARCHED)
    replies = (entry for entry in entries if entry["event"] == "reply" and not is_silent_step(entry))
    return list(itertools.islice(replies, LATEST_REPLIES))


def results(home: Home) -> dict[str, Any]:
    """Return the facts of ``fl site personal compare``, for the latest runs."""
    from edge import comparisons
    from edge.runner.state.site_state import stored_runs

    found = comparisons.find(stored_runs(home.path))
    return {"comparisons": [view.as_plain() for view in found[:MAX_RESULTS]], "num_hidden": len(found[MAX_RESULTS:])}


def datasets(home: Home) -> dict[str, Any]:
    """Return the facts of ``fl site dataset list``."""
    from edge.reports import dataset_check, policy_report
    from fl.policy import reloading

    rules = reloading.current(home.policy)
    offered = [dataset_check.describe(*entry, rules) for entry in policy_report.offered_data(home).items()]
    has_task_pods = home.site().pods is not None  # only they mount the data
    for dataset in offered:
        dataset["is_missing"] = not has_task_pods and not os.path.exists(dataset["path"])
    return {
        "datasets": offered,
        "allows_any_path": rules.data.paths == "any",
        "allows_any_code": rules.apps.allows_any_code,
        "has_approvals": rules.approvals.enabled,
        "needs_declared_selections": rules.data.selections == "declared",
    }


def policy(home: Home) -> dict[str, Any]:
    """Return the facts of ``fl site policy check``, and the policy in sentences."""
    from edge.owner.approvals import isolation
    from edge.reports import policy_report, policy_words, remaining_risks
    from edge.status.usage import Usage
    from fl.config.time_windows import find_zone
    from fl.policy import reloading, signatures

    rules = reloading.current(home.policy)
    now = datetime.datetime.now(find_zone(rules.hours.time_zone))
    gaps = [gap.message for gap in policy_report.gaps(rules, policy_report.offered_data(home))]
    is_signed = signatures.pinned_key(home.policy) is not None
    return {
        "answers": policy_words.answers(rules),
        "gaps": list(dict.fromkeys([*policy_report.warnings(home), *gaps])),
        "risks": remaining_risks.remaining_risks(rules),
        "forgery": remaining_risks.forged_approvals(
            is_isolated=not isolation.obstacle(home.site(), rules), is_signed=is_signed
        ),
        "resources": policy_report.resource_rows(rules, Usage(home.usage, rules), now),
        "details": policy_report.protection_rows(rules, None),
        "time_zone": rules.hours.time_zone,
    }


def budgets(home: Home) -> dict[str, Any]:
    """Return the facts of ``fl site privacy``."""
    from edge.owner.egress import ledger_guard
    from edge.owner.egress.reader import Reader
    from edge.reports import privacy
    from fl.policy import reloading

    rules = reloading.current(home.policy)
    alerts = ledger_guard.alerts(home)
    if not alerts and not Reader(home.egress).is_end_intact():
        alerts.append("the egress log was changed; find the location with fl site log verify")
    return {
        "budgets": [_budget(home, population, rules) for population in privacy.populations(home)],
        "alerts": alerts,
    }


def _budget(home: Home, population: str, rules: Policy) -> dict[str, Any]:
    from edge.reports.privacy_budget import budget_summary, dataset_budgets

    names = [name for name, budget in dataset_budgets(home).items() if budget == population]
    try:
        summary = budget_summary(home, population, rules)
    except FLError as err:  # one damaged ledger must not hide the other budgets
        return {"population": population, "datasets": names, "error": err.message_with_hint}
    return {**dataclasses.asdict(summary), "datasets": names, "error": ""}


def egress(home: Home, period: Selection, study_id: str, in_console: bool) -> dict[str, Any]:
    """Return the report of ``fl site report``, and the studies to choose from."""
    from edge.owner.approvals import states, store
    from edge.reports import egress_page

    report = egress_page.render(home, period, study_id=study_id, in_console=in_console, states=states.for_report(home))
    purposes = {entry.id: entry.scope.purpose or entry.study.run for entry in store.entries(home)}
    return {"report": dataclasses.asdict(report), "purposes": purposes}
