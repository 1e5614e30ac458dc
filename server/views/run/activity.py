"""What each site of a run is doing now. The API, the terminal, the notebook and the run's page all show this view."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterator, Mapping

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.protocol.activity import State
from server.store.tables import RoundReply, Run
from server.views import open_requests
from server.views.open_requests import SiteActivity
from server.views.page import Visible
from server.views.run.waits import Waits
from server.views.site.condition import clock

MAX_SITES = 100

_ORDER = (State.SILENT, State.BEHIND, State.QUEUED, State.STARTING, State.WORKING)
_STATE_OF_OUTCOME = {"landed": "answered", "failed": "failed", "waits": "postponed"}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """What the sites of a run are doing."""

    words: str
    """The counts as text, such as ``2 queued, 5 working, 3 answered``."""
    counts: Mapping[str, int]
    """Number of sites per state, including those that are not listed."""
    sites: tuple[SiteActivity, ...]
    """At most 100 sites, those furthest from an answer first."""


def activity(session: Session, now_s: float, run: Run, waits: Waits | None, visible: Visible) -> Activity | None:
    """Return what a run's sites are doing; ``None`` if the gateway reports no request of the run."""
    requests = open_requests.of_run(session, now_s, run)
    if not requests:
        return None
    ordered = sorted(requests.values(), key=lambda one: (_ORDER.index(one.state), one.fraction or 0.0, one.site))
    sites = open_requests.describe(session, now_s, run, ordered[:MAX_SITES], visible)
    counts = Counter(request.state.value for request in ordered)
    for site, state, at_s in _outcomes(session, run, waits) if waits else ():
        if site in requests:
            continue
        counts[state] += 1
        if len(sites) < MAX_SITES:
            sites.append(SiteActivity(site=site, state=state, words=_outcome_words(state, at_s, now_s), since_s=at_s))
    words = ", ".join(f"{number:,} {state}" for state, number in counts.items())
    return Activity(words=words, counts=dict(counts), sites=tuple(sites))


def _outcomes(session: Session, run: Run, waits: Waits) -> Iterator[tuple[str, str, float | None]]:
    """Yield each site of the round's open phase, with its state in the journal and the time of its reply."""
    replies = session.execute(
        select(RoundReply.site, RoundReply.phase, RoundReply.outcome, RoundReply.at_s)
        .where(RoundReply.run == run.number, RoundReply.round == waits.round)
        .order_by(RoundReply.site, RoundReply.number)
    ).all()
    open_phases = {phase for _, phase, outcome, _ in replies if outcome == "asked"}
    latest = {site: (outcome, at_s) for site, phase, outcome, at_s in replies if phase in open_phases}
    for site, (outcome, at_s) in latest.items():
        if outcome in _STATE_OF_OUTCOME:
            yield site, _STATE_OF_OUTCOME[outcome], at_s
        elif outcome == "asked":  # the journal has no single replies to a stage of secure aggregation
            has_answered = waits.stage and site not in waits.sites
            yield site, "answered" if has_answered else "unknown", None


def _outcome_words(state: str, at_s: float | None, now_s: float) -> str:
    if at_s is not None:
        return f"{state} at {clock(at_s, now_s)}"
    return "answered, waiting for the other sites" if state == "answered" else "no answer recorded yet"
