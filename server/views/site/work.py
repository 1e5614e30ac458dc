"""Finds what each site is working on, for the list of sites."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.scheduler.states import ACTIVE
from server.store.tables import RoundReply, Run
from server.store.tables.runs import OUTSTANDING
from server.views import open_requests
from server.views.page import Visible
from server.views.site.condition import Work


def work_of(session: Session, now_s: float, sites: Sequence[str], visible: Visible) -> dict[str, Work]:
    """Return each site's request in flight. Where the gateway reports none, it is the oldest in the journals."""
    requests = open_requests.load(session, now_s)
    runs = open_requests.active_runs(session, {request.run_id for request in requests})
    reported = {run.name for run in runs.values()}
    outstanding = session.execute(
        select(RoundReply.site, Run.name, Run.project, RoundReply.round, RoundReply.phase)
        .join(Run, Run.number == RoundReply.run)
        .where(OUTSTANDING, RoundReply.site.in_(sites))
        .where(Run.state.in_(sorted(ACTIVE)), RoundReply.round >= Run.rounds_done)
        .order_by(RoundReply.number.desc())
    )
    work = {
        site: Work(name, project, number, phase)
        for site, name, project, number, phase in outstanding
        if phase != "secagg" or name not in reported  # a masked update is outstanding until the sum is known
    }
    listed = set(sites)
    current = open_requests.by_site(
        request for request in requests if request.site in listed and request.run_id in runs
    )
    for run_id, run in runs.items():
        own = [request for request in current.values() if request.run_id == run_id]
        for activity in open_requests.describe(session, now_s, run, own, visible, suffix=f" of {run.name}"):
            request = current[activity.site]
            number = request.round or 0
            work[request.site] = Work(run.name, run.project, number, request.message_type, words=activity.words)
    return work
