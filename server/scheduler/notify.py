"""Publish new journal records as live events (``server.events.hub``). The run controller calls this after ingest."""

from __future__ import annotations

import functools
from collections.abc import Sequence

from fl.journal import events
from fl.journal.state import Record
from server.events.hub import EventHub

RECENT_S = 60.0
"""Older records are not published, so that a controller that is catching up does not replay history."""


def publish(live: EventHub, name: str, project: str, records: Sequence[Record], *, now_s: float) -> None:
    """Publish an event for each record, on the topics ``round``, ``reply`` and ``metric``."""
    emit = functools.partial(live.publish, name=name, project=project)
    for record in records:
        if record.time.timestamp() < now_s - RECENT_S:
            continue
        match record.event:
            case events.RoundOpened() as event:
                emit("round", round=event.round, state="open", cohort=len(event.cohort))
            case events.CohortExtended() as event:
                for site in event.sites:
                    emit("reply", round=event.round, site=site, outcome="asked")
            case events.StageClosed() as event:
                emit("round", round=event.round, state="open", stage=event.stage)
            case events.SumRecorded() as event if event.workflow == "measure":  # an analysis has sums instead of rounds
                emit("round", round=0, state="summed", sums=event.step)
            case events.RoundClosed() as event:
                emit("round", round=event.round, state="closed", survivors=len(event.survivors))
            case events.RoundAbandoned() as event:
                emit("round", round=event.round, state="abandoned")
            case events.RoundCommitted() as event:
                emit("round", round=event.round, state="committed")
                emit("metric", round=event.round, place="training", values=event.metrics)
            case events.Evaluated() as event:
                emit("metric", round=event.round, place=event.at, values=event.metrics)
            case events.AurocCorrected() as event:
                emit("metric", round=event.round, place="sites", values={"auroc": event.auroc})
            case events.UpdateLanded() | events.EvaluationLanded() | events.ReplyLanded() as event:
                emit("reply", round=event.round, site=event.site, outcome="landed")
            case events.ReplyFailed() as event:
                emit("reply", round=event.round, site=event.site, outcome="failed")
            case events.SiteWaits() as event:
                emit("reply", round=event.round, site=event.site, outcome="waits")
                if event.attempt == 0:  # a wait for approval has changed; see fl.aggregation.waiting.approvals
                    emit("round", round=event.round, state="waiting")
            case events.ReplyLate() as event:
                emit("reply", round=event.round, site=event.site, outcome="late")
