"""Count the sites that an active run occupies. ``transitions`` records this as usage for the fair-share queue."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.aggregation import cohort
from fl.config import load
from fl.runfile import RoundConfig
from server.store.tables import Round, Run, Site


def cohort_sizes(session: Session, runs: Collection[int]) -> Mapping[int, int]:
    """Return the cohort size of each run's latest round. Runs without a round are omitted."""
    newest = select(Round.run, func.max(Round.number).label("number")).where(Round.run.in_(runs)).group_by(Round.run)
    newest_round = newest.subquery()
    rows = session.execute(
        select(Round.run, Round.cohort).join(
            newest_round, (newest_round.c.run == Round.run) & (newest_round.c.number == Round.number)
        )
    )
    return {run: max(1, count) for run, count in rows}


def expected(session: Session, run: Run) -> int:
    """Estimate a run's cohort size from its ``[round]`` table and the active sites; at least 1.

    A Flower app does its own sampling, so it is counted as using all sites.
    """
    active = session.scalars(select(Site.id).where(Site.state == "active").order_by(Site.id)).all()
    if run.kind != "run":
        return max(1, len(active))
    config = load(RoundConfig, json.loads(run.config).get("round", {}))
    eligible = [site for site in active if not config.sites or site in config.sites]
    return max(1, len(cohort.plan(config, eligible, (), seed=0).cohort))
