"""Publishes live events (``server.events.hub``) for the run controller, from new journal records and audit rows.

Local ``fl site`` commands and enrolments at the gateway append to the audit log but publish nothing, so the controller
polls the log for new rows. The events of releases come from the log too, whichever process wrote them.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Sequence

from sqlalchemy import func, select

from fl.journal import events
from fl.journal.state import Record
from server.events.hub import EventHub, Topic
from server.store import Store, audit, releases
from server.store.tables import Audit

TOPICS: dict[str, Topic] = {"site": "site", "user": "user"}
"""The topic for each audit action prefix. Runs and models are absent, because only this process changes them."""

RECENT_S = 60.0
"""Older records are not published, so that a controller that is catching up does not replay history."""


class AuditWatch:
    """Publishes the new audit log rows that the command line or the gateway wrote.

    Args:
        store: Contains the audit log. Rows that already exist are not published.
        live: The hub to publish to.
    """

    def __init__(self, store: Store, live: EventHub) -> None:
        self._store, self._live = store, live
        with store.read() as session:
            self._published = session.scalar(select(func.max(Audit.number))) or 0

    def poll(self) -> None:
        """Publish the rows added since the last call.

        Raises:
            StorageError: If the store cannot be read. The next call catches up.
        """
        with self._store.read() as session:
            fresh = list(audit.rows(session, after=self._published))
        for row in fresh:
            topic = TOPICS.get(row.action.partition(".")[0])
            if row.via in ("cli", "gateway") and topic:
                self._live.publish(topic, row.subject)
                self._live.publish("audit", row.subject)
            elif event := releases.EVENTS.get(row.action):
                facts = json.loads(row.after)
                shown = {key: facts[key] for key in ("number", "site", "state", "reason") if key in facts}
                self._live.publish("release", facts["alias"], project=facts["project"], event=event, **shown)
                self._live.publish("audit", row.subject)
            self._published = row.number


def publish_records(live: EventHub, name: str, project: str, records: Sequence[Record], *, now_s: float) -> None:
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
