"""Sums the resource reports once for each inactive run, so that reading the usage does not read every reply.

A run has either no rows in ``usage_sums``, or rows that cover all of its replies. Code that changes a run's replies
calls ``discard`` in the same transaction, and ``by_run_and_site`` reads the replies of the runs without rows.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Sequence
from typing import Any

from sqlalchemy import JSON, Float, Subquery, bindparam, case, cast, delete, exists, func, insert, select, type_coerce
from sqlalchemy.orm import Session

from fl.report.prices import GPUS
from server.store.tables import RoundReply, Run
from server.store.tables.usage import UsageSum

COLUMNS = ("energy_j", "measured", "trainings", "gpu_s", "cpu_s", "wall_s", "up_bytes")

_UNSUMMED_RUNS = select(Run.number).where(~exists().where(UsageSum.run == Run.number)).correlate(None)
_DISCARD = delete(UsageSum).where(UsageSum.run == bindparam("number"))


@functools.cache
def sums(dialect: str) -> Any:
    """Build the query for the ``COLUMNS`` over all replies."""
    text = func.nullif(RoundReply.report, "")
    report: Any = cast(text, JSON) if dialect == "postgresql" else type_coerce(text, JSON)
    energy_j, wall_s, cpu_s = (cast(report[key].as_string(), Float) for key in ("energy_j", "wall_s", "cpu_s"))
    has_trained = (RoundReply.phase == "train") & (RoundReply.outcome.in_(("landed", "late")))
    return select(
        func.sum(energy_j).label("energy_j"),
        func.count(energy_j).label("measured"),
        func.sum(case((has_trained, 1), else_=0)).label("trainings"),
        func.sum(case((report["device"].as_string().in_(GPUS), wall_s), else_=0.0)).label("gpu_s"),
        func.sum(cpu_s).label("cpu_s"),
        func.sum(wall_s).label("wall_s"),
        func.sum(RoundReply.size_bytes).label("up_bytes"),
    )


def by_run_and_site(session: Session, *, run: int | None, site: str) -> Subquery:
    """Select the ``COLUMNS``, ``run`` and ``site``, optionally of only one run or site."""
    stored = select(*(getattr(UsageSum, name) for name in (*COLUMNS, "run", "site")))
    unsummed_runs = _UNSUMMED_RUNS
    if run is not None:
        stored = stored.where(UsageSum.run == run)
        unsummed_runs = unsummed_runs.where(Run.number == run)
    is_unsummed = RoundReply.run.in_(unsummed_runs)
    live = _grouped(session).where(is_unsummed)
    if site:
        stored = stored.where(UsageSum.site == site)
        # The bound skips the site's older replies in its index. Without the sum, the minimum is found by a table scan.
        first = select(func.min(RoundReply.number + 0)).where(is_unsummed).correlate(None).scalar_subquery()
        live = live.where(RoundReply.site == site, RoundReply.number >= first)
    return stored.union_all(live).subquery()


def due(session: Session, excluded_states: Collection[str]) -> Sequence[int]:
    """Return the runs that have replies but no sums."""
    has_replies = exists().where(RoundReply.run == Run.number)
    return session.scalars(_UNSUMMED_RUNS.where(Run.state.not_in(sorted(excluded_states)), has_replies)).all()


def compute(session: Session, run: int) -> list[dict[str, Any]]:
    """Return a run's rows. A large run takes seconds, so use a read transaction."""
    return [dict(row) for row in session.execute(_grouped(session).where(RoundReply.run == run)).mappings()]


def save(session: Session, run: Run, rows: Sequence[dict[str, Any]]) -> None:
    """Store the rows of ``compute``, unless ``run``, which was read in the same transaction as they, has changed."""
    current = session.get_one(Run, run.number)
    if rows and (current.state, current.lines) == (run.state, run.lines):
        discard(session, run.number)
        session.connection().execute(insert(UsageSum), rows)


def discard(session: Session, run: int) -> None:
    """Delete a run's rows."""
    session.connection().execute(_DISCARD, {"number": run})


def _grouped(session: Session) -> Any:
    keys = RoundReply.run, RoundReply.site
    return sums(session.get_bind().dialect.name).add_columns(*keys).group_by(*keys)
