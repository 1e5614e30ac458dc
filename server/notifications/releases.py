"""Turns the audit log's rows about releases into notifications.

A site's failure, and the drift of each input, is notified once per version and day, and for a limited number of sites,
so that neither a large fleet nor a site whose drift comes and goes floods the recipients. Inputs that start to drift
together share a notification. The decision depends only on the audit log, so it is the same after a restart.
"""

from __future__ import annotations

import json

from sqlalchemy import ColumnElement, and_, func, select
from sqlalchemy.orm import Session

from server.settings.notify import Kind
from server.store.migrations.audit_rows import started_drifting
from server.store.releases import SITE_FAILURES
from server.store.tables import Audit, Rollout
from server.views.model.serving_status import command, name_of

KINDS: dict[str, Kind] = {
    "release.halt": "release.failed",
    "release.site_failed": "release.failed",
    "release.wait": "release.waiting",
    "release.complete": "release.completed",
    "model.drift": "model.drift",
}
"""Notification kind by audit action."""

MAX_SITES = 10
"""Maximum number of sites per release and kind that are notified within ``WINDOW_S``."""
WINDOW_S = 86_400.0
_MAX_INPUTS = 20
"""After this many inputs of one site within ``WINDOW_S``, further ones are not notified."""


def describe(session: Session, row: Audit) -> tuple[Kind | None, str, str]:
    """Return the kind, summary and suggested command for an audit row; the kind is ``None`` if it is not notified."""
    facts = json.loads(row.after or "{}")
    project, alias, number = facts["project"], facts["alias"], facts["number"]
    name, reason = f"{name_of(project, alias)} v{number}", f": {facts['reason']}" if facts.get("reason") else ""
    kind, action = KINDS[row.action], command("status", project, alias)
    recent = _earlier(row, row.action, number) & (Audit.at_s > row.at_s - WINDOW_S)
    earlier = session.scalars(select(Audit.after).where(recent, Audit.who == row.who)).all()
    is_repeated = bool(earlier)
    match row.action:
        case "release.halt":
            return kind, f"the rollout of {name} is halted{reason}", action
        case "release.wait":
            action = command("continue", project, alias)
            return kind, f"the rollout of {name} is waiting for an operator{reason}", action
        case "release.complete":
            return kind, f"the rollout of {name} is complete{reason}", action
        case "release.site_failed":
            if _is_in_canary_phase(session, row, project, alias, number):
                return None, "", ""  # the halt that follows names the site and its reason
            summary = f"{name}: site {row.who} {SITE_FAILURES[facts['state']]}{reason}"
        case _:
            known = {feature for after in earlier for feature in started_drifting(json.loads(after or "{}"))}
            inputs = [feature for feature in started_drifting(facts) if feature not in known]
            summary, is_repeated = f"{name}: drift at site {row.who} in {', '.join(inputs)}", not inputs
            is_repeated |= len(known) >= _MAX_INPUTS
    first_sites = select(Audit.who).where(recent).group_by(Audit.who).order_by(func.min(Audit.number)).limit(MAX_SITES)
    notified = session.scalars(first_sites).all()
    if is_repeated or (len(notified) == MAX_SITES and row.who not in notified):
        return None, "", ""
    is_last = len(notified) == MAX_SITES - 1 and not earlier
    return kind, summary + ("; further sites are not notified for a day" if is_last else ""), action


def _is_in_canary_phase(session: Session, row: Audit, project: str, alias: str, number: int) -> bool:
    """Return whether a row is about a canary, and was written before the release continued to all sites."""
    of_alias = select(Rollout).where(Rollout.project == project, Rollout.alias == alias)
    release = session.scalar(of_alias.where(Rollout.number == number))
    if release is None or row.who not in release.canary_ids:
        return False
    return session.scalar(select(Audit.number).where(_earlier(row, "release.continue", number)).limit(1)) is None


def _earlier(row: Audit, action: str, number: int) -> ColumnElement[bool]:
    """Match the earlier rows of an action for the same release. Quotes inside JSON strings are escaped."""
    has_number = Audit.after.contains(f'"number": {number},')
    return and_(Audit.number < row.number, Audit.subject == row.subject, Audit.action == action, has_number)
