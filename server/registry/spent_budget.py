"""Adds up the cost of a site's private runs, for a site that has lost its ledgers before it reported their totals."""

from __future__ import annotations

from collections.abc import Mapping

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.config import load
from fl.link import marks
from fl.privacy.cost import rho_of
from fl.privacy.section import PrivacySection
from server.store.tables import MetricSummary, RoundReply, Run


def complete(session: Session, site: str, stored: Mapping[str, str]) -> dict[str, str]:
    """Return a site's marks, with the cost of its runs as one total if they count charges but have no total."""
    if marks.CHARGES not in stored or any(name.startswith(marks.SPENT) for name in stored):
        return dict(stored)
    answered = select(RoundReply.run).where(RoundReply.site == site, RoundReply.outcome == "landed")
    rho = sum(_rho_of_run(session, run) for run in session.scalars(select(Run).where(Run.number.in_(answered))).all())
    charges, _ = marks.decode(stored[marks.CHARGES])
    return {**stored, f"{marks.SPENT}in_runs": marks.encode_total(charges, rho)}


def _rho_of_run(session: Session, run: Run) -> float:
    """Return 0 for a Flower app, whose δ the centre does not know."""
    table = run.run_file.get("privacy")
    if table is None:
        return 0.0
    privacy = load(PrivacySection, table, table="privacy")
    if run.category == "training":
        summary = session.get(MetricSummary, (run.number, "training", "epsilon"))
        epsilon = summary.last if summary else 0.0
    else:
        epsilon = privacy.query_terms(1).epsilon if run.run_file.get("measure") else privacy.epsilon
    return rho_of(epsilon, privacy.delta) if epsilon else 0.0
