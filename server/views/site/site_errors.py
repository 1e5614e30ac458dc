"""A site's recent errors with their repetitions grouped, for its page, the API and ``fl server site show``."""

from __future__ import annotations

import dataclasses
from collections import Counter as Count
from collections.abc import Iterator

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.link.report import SiteReport
from server.registry.ca import DAY_S
from server.store.tables import RoundReply, Run, Site
from server.store.tables.conditions import UNSUCCESSFUL
from server.views.page import Visible, restrict
from server.views.site.condition import AT_THE_SITE, Level, is_temporary

RECENT_S = 7 * DAY_S
MAX_REPLIES = 2000
"""Number of a site's latest unsuccessful replies that are grouped."""
MAX_ERRORS = 20
ASK_THE_OWNER = "ask its owner to allow it in the site's policy"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteError:
    """An error and its repetitions."""

    kind: str
    """``crashed``, ``refused``, ``not delivered``, or a reply's outcome: ``failed``, ``late`` or ``missing``."""
    level: Level
    reason: str
    count: int
    """Number of occurrences. Training and evaluation in one round count once."""
    last_s: float | None
    advice: str
    run: str = ""
    """The run of the last occurrence, if it is known."""
    round: int = 0


def errors_of(
    session: Session, now_s: float, site: Site, report: SiteReport, visible: Visible
) -> tuple[SiteError, ...]:
    """Return the errors of the last seven days, newest first."""
    of_replies = list(_of_replies(session, now_s, site.id, visible))
    reported = [
        error
        for error in _reported(site, report)
        if (error.last_s is None or now_s - error.last_s < RECENT_S)
        and not any(other.reason.endswith(error.reason) for other in of_replies)  # the run has the same error
    ]
    return tuple(sorted([*reported, *of_replies], key=lambda error: -(error.last_s or now_s))[:MAX_ERRORS])


def _reported(site: Site, report: SiteReport) -> Iterator[SiteError]:
    for crash in report.crashes:
        reason = f"its {crash.process} {crash.reason}"
        yield SiteError(
            kind="crashed", level="bad", reason=reason, count=crash.count, last_s=crash.at_s, advice=AT_THE_SITE
        )
    for refused in report.refused:
        if not is_temporary(refused):
            reason, count, last_s = str(refused.reason), refused.count, refused.last_s
            yield SiteError(
                kind="refused", level="warn", reason=reason, count=count, last_s=last_s, advice=ASK_THE_OWNER
            )
    for reason, count in Count(report.undelivered()).items():
        yield SiteError(
            kind="not delivered", level="bad", reason=reason, count=count, last_s=site.undelivered_s, advice=AT_THE_SITE
        )


def _of_replies(session: Session, now_s: float, site: str, visible: Visible) -> Iterator[SiteError]:
    reply = RoundReply
    query = (
        select(Run.name, reply.round, reply.attempt, reply.outcome, reply.code, reply.reason, reply.at_s)
        .join(Run, Run.number == reply.run)
        .where(reply.site == site, UNSUCCESSFUL, reply.at_s > now_s - RECENT_S)
        .order_by(reply.number.desc())
        .limit(MAX_REPLIES)
    )
    latest: dict[tuple[str, str], tuple[str, int, str, float]] = {}
    rounds: dict[tuple[str, str], set[tuple[str, int, int]]] = {}
    for run, number, attempt, outcome, code, reason, at_s in session.execute(restrict(query, visible)):
        latest.setdefault((outcome, reason), (run, number, code, at_s))
        rounds.setdefault((outcome, reason), set()).add((run, number, attempt))
    for (outcome, reason), (run, number, code, at_s) in latest.items():
        is_refusal = code == "refused"
        yield SiteError(
            kind="refused" if is_refusal else outcome,
            level="bad" if outcome == "failed" and not is_refusal else "warn",
            reason=reason or "no answer in time",
            count=len(rounds[outcome, reason]),
            last_s=at_s,
            advice=ASK_THE_OWNER if is_refusal else AT_THE_SITE,
            run=run,
            round=number,
        )
