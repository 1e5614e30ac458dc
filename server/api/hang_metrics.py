"""The metrics that name hung processes, at the centre and at the sites."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily
from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.link import report
from fl.system.processes.hangs import SHOWN_FOR_S
from server import hangs
from server.home import Home
from server.store.tables import Site


def collect(session: Session, now_s: float, home: Home, *, most: int) -> Iterator[GaugeMetricFamily]:
    """Yield the families, with at most ``most`` series for the sites."""
    hung = {hang.process for hang in hangs.recent(home, now_s)}
    of_centre = GaugeMetricFamily(
        "fedfleet_process_hung", "1 if a process of the centre has hung within the last hour.", labels=["process"]
    )
    for process in sorted({*hangs.PROCESSES, *hung}):
        of_centre.add_metric([process], process in hung)
    yield of_centre
    of_sites = GaugeMetricFamily(
        "fedfleet_site_process_hung",
        f"1 for each of up to {most} processes of sites that have hung within the last hour.",
        labels=["site", "process"],
    )
    for labels in itertools.islice(_hung_at_sites(session, now_s), most):
        of_sites.add_metric(labels, 1)
    yield of_sites


def _hung_at_sites(session: Session, now_s: float) -> Iterator[tuple[str, str]]:
    candidates = select(Site.id, Site.report).where(Site.state == "active", Site.report.contains('"is_hang":true'))
    for site, text in session.execute(candidates.order_by(Site.id)).all():
        hangs = [crash for crash in report.from_json(text).crashes if crash.is_hang]
        processes = {hang.process for hang in hangs if abs(now_s - hang.at_s) < SHOWN_FOR_S}
        yield from ((site, process) for process in sorted(processes))
