"""Find the sites that a run's result lacks, with the reasons. They decide the run's condition."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.causes import Cause
from fl.config import share_or_count
from fl.config.run_kinds import external_sites, kind_of
from fl.journal import expected_sites
from fl.journal.participation import NO_REPLY, OFFLINE, Absence
from fl.journal.state import RunState
from fl.protocol.approval import is_pending

_OUTAGES = frozenset(
    {"site_lost", "site_revoked", "session_lost", "message_lost", "reply_lost", "disk_full", "no_room"}
)
"""The failure codes that no longer apply once a site works again, unlike those of a slow site or a failing task."""


def missing_sites(state: RunState, config: Mapping[str, Any], journal: Path) -> dict[str, Absence]:
    """Return the sites that are absent (see ``fl.journal.participation``), or were expected but never took part.

    Args:
        state: The state of the run's journal.
        config: The resolved run file.
        journal: The journal's directory.
    """
    run_file = {} if state.is_app else config
    named = run_file.get("round", {}).get("sites")
    if (kind := kind_of(run_file)).has_result:
        is_sampled = repr(run_file[kind.table].get("cohort") or 1.0) != "1.0"  # the integer 1 is a count
        expected = set(named or expected_sites.load(journal)).difference(external_sites(run_file))
        return _of_query(state, journal, [] if is_sampled else sorted(expected))
    found = state.training if state.training.selected or not state.queries.selected else state.queries
    privacy = run_file.get("privacy") or {}
    takes_turns = privacy.get("rounds_each") and privacy.get("protects") == "site"  # cohorts then omit online sites
    missing = {
        site: absence for site, absence in found.absent.items() if not takes_turns or absence.cause is not Cause.OFFLINE
    }
    for site, wait in state.waits.items():
        # While the run continues, a site can still join when its training window opens.
        is_too_late = state.ended or (is_pending(wait.cause) and found.selected)
        if is_too_late and wait.cause is not Cause.DECIDED and site not in found.contributed:
            missing.setdefault(site, Absence(wait.round, "refused", wait.reason, wait.cause))
    if found.has_full_round and not takes_turns:
        waiting = {site for site, wait in state.waits.items() if wait.cause is not Cause.DECIDED}
        for site in set(named or expected_sites.load(journal)).difference(found.selected, waiting):
            missing.setdefault(site, Absence(1, "site_lost", OFFLINE, Cause.OFFLINE))
    for site in external_sites(run_file):
        missing.pop(site, None)
    entry = state.rounds.get(state.committed_rounds + 1)
    if entry and entry.current and not state.ended:
        working = set(entry.current.cohort).difference(entry.failed)
        return {site: it for site, it in missing.items() if site not in working or it.code not in _OUTAGES}
    return missing


def not_evaluated(state: RunState, config: Mapping[str, Any]) -> dict[str, str]:
    """Return the reason for each site that the last evaluation should cover, but does not."""
    reasons = _asked_in_vain(state, config)
    last = state.rounds.get(state.committed_rounds)
    if state.status != "completed" or state.is_app or last is None or "sites" not in last.evaluated:
        return reasons
    is_sampled = repr(config.get("evaluation", {}).get("cohort", 1.0)) != "1.0"  # the integer 1 is a count
    if is_sampled or config.get("simulation") is not None:  # whose sites may be offline by design
        return reasons
    others = state.trained - state.evaluating_sites(last.number)
    return dict.fromkeys(others, "was not available") | reasons


def _asked_in_vain(state: RunState, config: Mapping[str, Any]) -> dict[str, str]:
    last = state.rounds.get(state.committed_rounds)
    if last is None or "sites" not in last.evaluated:
        return {}
    if evaluation := last.evaluation:
        silent = set(evaluation.opened.cohort).difference(evaluation.landed, state.waits)
        reasons = dict.fromkeys(() if state.is_app else silent, NO_REPLY)
        return reasons | {site: failure.reason for site, failure in evaluation.failed.items()}
    if last.closed and (sums := state.sums.get("evaluation")):  # a masked query evaluates a secure run's last model
        cohort = config.get("evaluation", {}).get("cohort", 1.0)
        if len(sums[-1].survivors) >= share_or_count(cohort, last.opened[-1].online):  # the others were not asked
            return {}
        return dict.fromkeys(set(last.closed.survivors).difference(sums[-1].survivors), "is not in the masked sum")
    return {}


def _of_query(state: RunState, journal: Path, expected: list[str]) -> dict[str, Absence]:
    if state.measured is None:
        return {}
    missing = {
        site: Absence(0, "site_lost", OFFLINE, Cause.OFFLINE)
        for site in set(expected).difference(state.measured.survivors)
    }
    without = query_result(journal).get("without", {})
    return missing | {site: Absence(0, "task_failed", reason) for site, reason in without.items()}


def query_result(journal: Path) -> dict[str, Any]:
    """Return the result of a query or an analysis; empty if it cannot be read."""
    from fl.workflows.analytics import RESULT  # imported late: it loads the engine

    try:
        return dict(json.loads((journal / RESULT).read_bytes()))
    except (OSError, ValueError):  # reading the result reports this
        return {}
