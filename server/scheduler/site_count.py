"""Count the sites that an active run occupies. ``transitions`` records this as usage for the fair-share queue."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping

from sqlalchemy import bindparam, func, select
from sqlalchemy.orm import Session

from fl.aggregation import cohort
from fl.config import load
from fl.runfile import RoundConfig
from server.store.tables import Round, Run, Site

_NEWEST_ROUNDS = (
    select(Round.run, func.max(Round.number).label("number"))
    .where(Round.run.in_(bindparam("runs", expanding=True)))
    .group_by(Round.run)
    .subquery()
)
_COHORT_SIZES = select(Round.run, Round.cohort).join(
    _NEWEST_ROUNDS, (_NEWEST_ROUNDS.c.run == Round.run) & (_NEWEST_ROUNDS.c.number == Round.number)
)


def cohort_sizes(session: Session, runs: Collection[int]) -> Mapping[int, int]:
    """Return the cohort size of each run's latest round. Runs without a round are omitted."""
    rows = session.execute(_COHORT_SIZES, {"runs": list(runs)})
    return {run: max(1, count) for run, count in rows}


def expected(session: Session, run: Run) -> int:
    """Estimate a run's cohort size from its ``[round]`` table and the active sites; at least 1.

    A Flower app does its own sampling, so it is counted as using all sites.
    """
    active = session.scalars(select(Site.id).where(Site.state == "active").order_by(Site.id)).all()
    if run.is_app:
        return max(1, len(active))
    config = load(RoundConfig, json.loads(run.config).get("round", {}))
    eligible = [site for site in active if not config.sites or site in config.sites]
    return max(1, len(cohort.plan(config, eligible, (), seed=0).cohort))
