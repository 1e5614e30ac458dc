"""Finds what needs the owner's attention, by the same rules as ``fl site status``."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Callable, Iterator, Mapping

from edge.home import Home
from edge.link import upkeep
from edge.owner import closed_policy
from edge.owner.approvals import store
from edge.status import console_users
from fl.errors import RefusedError
from fl.notify.site_settings import Kind
from fl.policy.reloading import current
from fl.privacy.ledger import Ledger


@dataclasses.dataclass(frozen=True, slots=True)
class Event:
    """One occurrence. Messages are built from these fields only, so none may hold the centre's text or a result."""

    key: str
    """Differs when the event recurs. It does not depend on the current time."""
    study_id: str = ""
    """Hexadecimal digits of the site's own digest of the request."""
    until_s: float = 0.0
    """The expiry that the owner chose."""


def digest(*parts: object) -> str:
    """Return a short digest of strings and numbers."""
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]


def _waiting_studies(home: Home, now_s: float) -> Iterator[Event]:
    if not current(home.policy).approvals.enabled:
        return
    for entry in store.pending(home):
        expired_s = entry.decision.until_s if entry.decision else None
        occasion = [entry.scope.digest, entry.first_s, expired_s]
        if entry.hold:
            occasion.append(entry.hold.since_s)
        if entry.notes.exceeded_s:
            occasion.append(entry.notes.exceeded_s)
        yield Event(digest(*occasion), entry.id)


def _ending_approvals(home: Home, now_s: float) -> Iterator[Event]:
    for study_id, until_s in upkeep.ending_approvals(home, now_s):
        yield Event(digest(study_id, until_s), study_id, until_s)


def _ending_budgets(home: Home, now_s: float) -> Iterator[Event]:
    privacy = current(home.policy).privacy
    if not privacy.epsilon:
        return
    for population, path in upkeep.ledgers_in_use(home):
        try:
            state = Ledger(path).totals()
        except RefusedError:  # fl site status reports a damaged ledger, and the others still count
            continue
        if upkeep.spent_share(privacy, state) >= upkeep.BUDGET_WARNING_SHARE:
            yield Event(digest(population, state.data, state.began, privacy.epsilon, privacy.delta))


def _closed_policy(home: Home, now_s: float) -> Iterator[Event]:
    if closed_policy.is_unacknowledged(home):
        yield Event(digest(closed_policy.digest(home)))


def _ending_tokens(home: Home, now_s: float) -> Iterator[Event]:
    for user in console_users.needing_renewal(home, now_s):
        yield Event(digest(user.name, user.expires_s, user.is_expired(now_s)), until_s=user.expires_s)


SOURCES: Mapping[Kind, Callable[[Home, float], Iterator[Event]]] = {
    "study.waits": _waiting_studies,
    "approval.ends": _ending_approvals,
    "budget.ends": _ending_budgets,
    "token.ends": _ending_tokens,
    "policy.closed": _closed_policy,
}
