"""Which sites' data a run has used. The audit record of a run's deletion keeps that when its replies are gone."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.errors import FLError
from fl.journal.event_log import load_state
from server.home import Home
from server.scheduler.states import DELETED
from server.store.tables import Audit, Model, RoundReply, Run


@dataclasses.dataclass(slots=True, kw_only=True)
class Contributors:
    """The sites of one run, by their names at that time."""

    trained: dict[str, int] = dataclasses.field(default_factory=dict)
    """The first round that has each site's update; 0 for an analysis, or if the round is not recorded."""
    answered: set[str] = dataclasses.field(default_factory=set)
    """The sites that sent any other result, such as an evaluation or statistics."""
    is_recorded: bool = True

    def audit_facts(self) -> dict[str, list[str]]:
        """Return what the record of the run's deletion keeps."""
        if not self.is_recorded:
            return {}
        return {"trained": sorted(self.trained), "answered": sorted(self.answered - self.trained.keys())}


def sites_of(model: Model, run: Run) -> list[str]:
    """Return the sites that trained or fitted a model; empty if they are not recorded."""
    sites = json.loads(model.provenance or "{}").get("sites")
    return list(sites or run.app_summary.get("lineage", {}).get("sites", ()))


def of_run(session: Session, home: Home, run: Run) -> Contributors:
    """Return a run's sites."""
    contributors = _of_deleted(session, run) if run.state == DELETED else _of_existing(session, home, run)
    for model in session.scalars(select(Model).where(Model.run == run.number)):
        sites = sites_of(model, run)
        contributors.trained = dict.fromkeys(sites, 0) | contributors.trained
        if sites and model.round >= run.rounds_done:
            contributors.is_recorded = True
    return contributors


def _of_deleted(session: Session, run: Run) -> Contributors:
    record = session.scalar(select(Audit.after).where(Audit.action == "run.delete", Audit.subject == run.name))
    facts = json.loads(record or "{}")
    if "trained" not in facts:
        return Contributors(is_recorded=False)
    return Contributors(trained=dict.fromkeys(facts["trained"], 0), answered=set(facts["answered"]))


def _of_existing(session: Session, home: Home, run: Run) -> Contributors:
    contributors = Contributors(is_recorded=run.has_journal)
    landed = select(RoundReply.site, RoundReply.phase, func.min(RoundReply.round))
    landed = landed.where(RoundReply.run == run.number, RoundReply.outcome == "landed")
    has_rounds = run.run_kind.has_rounds
    for site, phase, first in session.execute(landed.group_by(RoundReply.site, RoundReply.phase)):
        if has_rounds and phase in ("train", "secagg"):
            contributors.trained[site] = min(first, contributors.trained.get(site, first))
        else:
            contributors.answered.add(site)
    journal = home.runs / run.name
    try:
        contributors.answered |= _sites_of_statistics(journal) if has_rounds else _sites_of_query(journal)
    except (FLError, OSError, ValueError, KeyError):  # a backup may have left the journal out
        contributors.is_recorded &= has_rounds
    return contributors


def _sites_of_statistics(journal: Path) -> set[str]:
    """Return the sites behind a training's ``[data]``, without replaying its long journal."""
    return set(json.loads((journal / "measured.json").read_bytes())["sites"])


def _sites_of_query(journal: Path) -> set[str]:
    state = load_state(journal)
    summed = {site for sums in state.sums.values() for recorded in sums for site in recorded.survivors}
    return summed.union(state.measured.survivors if state.measured else ())
