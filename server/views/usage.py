"""Resource usage of runs, sites and projects: energy (where measured), CPU and GPU time, traffic and cost.

The values are summed from the resource reports in replies. With secure aggregation, sites send no reports, so their
energy and time are unknown; their traffic is counted by the gateway.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from sqlalchemy import Subquery, case, func, select
from sqlalchemy.orm import Session

from fl.report import costing
from fl.report.prices import NO_PRICES, Prices
from server.store import run_traffic, usage_totals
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
    """Seconds for which trainings held a GPU. This and ``wall_s`` are 0 if unknown; see ``time_coverage``."""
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
    """In ``currency``; ``None`` without prices, or if no amount that has a price is known."""
    currency: str
    cost_note: str
    """What ``cost`` covers, or why it is unknown; empty without prices."""
    time_coverage: str
    """Whether ``all``, ``some`` or ``none`` of the sites and runs have reported their training time."""

    @property
    def cost_text(self) -> str:
        return costing.describe(self.cost, self.currency, self.cost_note)

    @property
    def has_time(self) -> bool:
        """Whether ``wall_s`` is known. Sites report no time for a Flower app, or under secure aggregation."""
        return self.time_coverage != "none"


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
    cost_note="",
    time_coverage="none",
)
"""Placeholder for usage that was not requested."""


@dataclasses.dataclass(frozen=True, slots=True)
class UsageRow:
    """The resource usage of a run, a site or a project."""

    name: str
    amount: Amount


def of_run(session: Session, run: Run, prices: Prices = NO_PRICES) -> Amount:
    """Return a run's resource usage so far."""
    sums = usage_totals.sums(session.get_bind().dialect.name).where(RoundReply.run == run.number)
    trained = session.execute(select(*_totals(sums.group_by(RoundReply.site).subquery()))).one()
    return _amount(trained, run_traffic.down_bytes(session, run), prices)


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
    number = find_run(session, run, visible).number if run else None
    parts = usage_totals.by_run_and_site(session, run=number, site=site)
    key = {"run": Run.name, "site": parts.c.site, "project": Run.project}[by]
    query = select(*_totals(parts), key.label("name"))
    query = query.join_from(parts, Run, Run.number == parts.c.run).group_by(key)
    found: Sequence[Any] = session.execute(restrict(query, visible)).all()
    counts: dict[str, int] = {}
    if by == "site" and not run and visible is None:
        sums = select(Site.id, func.sum(Counter.down_bytes)).join(Site, Site.number == Counter.site).group_by(Site.id)
        if site:
            sums = sums.where(Site.id == site)
        counts = {name: int(down) for name, down in session.execute(sums)}
    rows = [UsageRow(str(row.name), _amount(row[:-1], counts.get(str(row.name)), prices)) for row in found]
    return tuple(sorted(rows, key=lambda row: (-row.amount.wall_s, row.name))[:limit])


def _totals(parts: Subquery) -> list[Any]:
    """Sum the usage of sites in runs. Also count those without any report, and those with unmeasured GPU energy."""
    lacks_energy = (parts.c.gpu_s > 0) & (parts.c.measured < parts.c.trainings)
    return [
        *(func.sum(parts.c[name]) for name in usage_totals.COLUMNS),
        func.count() - func.count(parts.c.wall_s),
        func.sum(case((lacks_energy, 1), else_=0)),
    ]


def _amount(sums: Sequence[Any], down: int | None, prices: Prices) -> Amount:
    energy_j, measured, trainings, gpu_s, cpu_s, wall_s, up, unreported, unmeasured = sums
    coverage = "some" if unreported else "all"
    if wall_s is None:
        coverage = "none"
        gpu_s = None
    cost, cost_note = costing.Usage(
        energy_j=energy_j,
        gpu_s=gpu_s,
        cpu_s=cpu_s,
        up_bytes=None if up is None else int(up),
        down_bytes=down,
        lacks_reports=bool(unreported),
        lacks_energy=bool(unmeasured),
    ).priced(prices)
    return Amount(
        energy_j=energy_j,
        measured=int(measured or 0),
        trainings=int(trainings or 0),
        gpu_s=gpu_s or 0.0,
        cpu_s=cpu_s,
        wall_s=wall_s or 0.0,
        up_bytes=int(up or 0),
        down_bytes=down,
        cost=cost,
        cost_note=cost_note,
        time_coverage=coverage,
        currency=prices.currency,
    )
