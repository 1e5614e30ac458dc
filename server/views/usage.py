"""Resource usage of runs, sites and projects: energy (where measured), CPU and GPU time, traffic and cost.

The values are summed from the resource reports in replies. With secure aggregation, sites send no reports, so their
energy and time are unknown; their traffic is counted by the gateway.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from sqlalchemy import JSON, Float, case, cast, func, select, type_coerce
from sqlalchemy.orm import Session

from fl.report.prices import GPUS, NO_PRICES, Prices
from server.store.tables import Counter, RoundReply, Run, Site
from server.views.page import Visible, find_run, restrict


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Amount:
    """Resource usage totals."""

    energy_j: float | None
    """Joules that GPUs drew; ``None`` where none was measured."""
    measured: int
    """Number of ``trainings`` whose energy was measured."""
    trainings: int
    gpu_s: float
    """Seconds for which trainings held a GPU."""
    cpu_s: float | None
    """Seconds of processor time; ``None`` if no site reported it."""
    wall_s: float
    """Training time summed over all sites, in seconds."""
    up_bytes: int
    """Size of the replies that sites uploaded, without protocol overhead."""
    down_bytes: int | None
    """Network traffic to the sites: models, the app bundle and protocol overhead, of which a report counts only the
    models. ``None`` if the gateway has no complete count."""
    cost: float | None
    """In ``currency``; ``None`` without prices."""
    currency: str

    @property
    def _has_time(self) -> bool:
        """Whether ``wall_s`` is known. Sites report no time for a Flower app, or under secure aggregation."""
        return bool(self.wall_s or not (self.trainings or self.up_bytes))


NOT_SUMMED = Amount(
    energy_j=None,
    measured=0,
    trainings=0,
    gpu_s=0.0,
    cpu_s=None,
    wall_s=0.0,
    up_bytes=0,
    down_bytes=None,
    cost=None,
    currency="",
)
"""Placeholder for usage that was not requested."""


@dataclasses.dataclass(frozen=True, slots=True)
class UsageRow:
    """The resource usage of a run, a site or a project."""

    name: str
    amount: Amount


def of_run(session: Session, run: Run, prices: Prices = NO_PRICES) -> Amount:
    """Return a run's resource usage so far."""
    trained = session.execute(_sums(session).where(RoundReply.run == run.number)).one()
    counted = session.execute(
        select(func.sum(Counter.up_bytes), func.sum(Counter.down_bytes)).where(
            Counter.run_id == (run.flower_run or "none")
        )
    ).one()
    down = int(counted[1]) if counted[1] is not None and run.lives == 1 and not run.suspensions else None
    return _amount(trained, down, prices)


def usage(
    session: Session,
    *,
    by: str = "run",
    run: str = "",
    site: str = "",
    prices: Prices = NO_PRICES,
    limit: int = 100,
    visible: Visible = None,
) -> tuple[UsageRow, ...]:
    """Return resource usage, ordered by descending training time.

    Args:
        session: A read transaction.
        by: The grouping: ``run``, ``site`` or ``project``.
        run: Only this run's usage.
        site: Only this site's usage.
        prices: Prices for the cost.
        limit: Maximum number of rows.
        visible: Projects whose runs are included.

    Raises:
        NotFoundError: If there is no such run, or it is not visible.
    """
    key = {"run": Run.name, "site": RoundReply.site, "project": Run.project}[by]
    query = _sums(session).add_columns(key.label("name")).join(Run, Run.number == RoundReply.run).group_by(key)
    if run:
        query = query.where(RoundReply.run == find_run(session, run, visible).number)
    if site:
        query = query.where(RoundReply.site == site)
    found: Sequence[Any] = session.execute(restrict(query, visible)).all()
    counts: dict[str, int] = {}
    if by == "site" and not run and visible is None:
        sums = session.execute(
            select(Site.id, func.sum(Counter.down_bytes)).join(Site, Site.number == Counter.site).group_by(Site.id)
        )
        counts = {name: int(down) for name, down in sums}
    rows = [UsageRow(str(row.name), _amount(row[:7], counts.get(str(row.name)), prices)) for row in found]
    return tuple(sorted(rows, key=lambda row: (-row.amount.wall_s, row.name))[:limit])


def _sums(session: Session) -> Any:
    """Build the query for energy, energy measurements, trainings, GPU time, CPU time, wall time and bytes."""
    text = func.nullif(RoundReply.report, "")
    if session.get_bind().dialect.name == "postgresql":
        report: Any = cast(text, JSON)
    else:
        report = type_coerce(text, JSON)
    energy, wall = cast(report["energy_j"].as_string(), Float), cast(report["wall_s"].as_string(), Float)
    device, cores = report["device"].as_string(), cast(report["cpu_s"].as_string(), Float)
    trained = (RoundReply.phase == "train") & (RoundReply.outcome.in_(("landed", "late")))
    return select(
        func.sum(energy),
        func.count(energy),
        func.sum(case((trained, 1), else_=0)),
        func.sum(case((device.in_(GPUS), wall), else_=0.0)),
        func.sum(cores),
        func.sum(wall),
        func.sum(RoundReply.size_bytes),
    )


def _amount(sums: Sequence[Any], down: int | None, prices: Prices) -> Amount:
    energy_j, measured, trainings, gpu_s, cpu_s, wall_s, up = sums
    return Amount(
        energy_j=energy_j,
        measured=measured or 0,
        trainings=trainings or 0,
        gpu_s=gpu_s or 0.0,
        cpu_s=cpu_s,
        wall_s=wall_s or 0.0,
        up_bytes=int(up or 0),
        down_bytes=down,
        cost=prices.cost(energy_j=energy_j, gpu_s=gpu_s, cpu_s=cpu_s, size_bytes=(up or 0) + (down or 0)),
        currency=prices.currency,
    )
