"""Finds the sites that a run needs, and those of them that are absent, so that its wait can name them."""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path

from sqlalchemy import ColumnElement, select
from sqlalchemy.orm import Session

from fl.causes import Reason
from fl.journal import expected_sites
from fl.protocol import pod_room
from fl.report.final_steps import FinalSteps
from server.store.tables import RoundReply, Run, Site
from server.views.site.condition import OFFLINE_AFTER_S


def is_online(now_s: float) -> ColumnElement[bool]:
    """Select the sites that are connected."""
    return (Site.seen_s > now_s - OFFLINE_AFTER_S) & Site.disconnected_s.is_(None)


def absent_sites(session: Session, now_s: float, sites: Collection[str]) -> dict[str, Reason]:
    """Return those of these sites that are offline or revoked, with the reasons."""
    if not sites:
        return {}
    is_absent = (Site.state == "revoked") | Site.seen_s.is_(None) | ~is_online(now_s)
    found = session.execute(select(Site.id, Site.state).where(is_absent))
    wanted = set(sites)
    return {
        site: pod_room.REVOKED if state == "revoked" else pod_room.OFFLINE for site, state in found if site in wanted
    }


def usable_sites(session: Session, run: Run) -> Collection[str]:
    """Return the sites that a run can use: an analysis's cohort, the selected ones, or those that it has known."""
    if cohort := json.loads(run.summary or "{}").get("cohort") or run.run_file.get("round", {}).get("sites"):
        return tuple(cohort)
    directory: Path | None = session.info.get("directory")
    of_last_rounds = (RoundReply.run == run.number, RoundReply.round >= run.rounds_done)
    asked = session.scalars(select(RoundReply.site).where(*of_last_rounds).distinct())
    return {*asked, *(expected_sites.load(directory / "runs" / run.name) if directory else ())}


def final_steps_of(run: Run) -> FinalSteps | None:
    """Return ``RunSummary.final_steps``, without validating the rest of the stored summary."""
    stored = json.loads(run.summary or "{}").get("final_steps")
    return FinalSteps(sites=tuple(stored["sites"]), is_binding=stored["is_binding"]) if stored else None
