"""Publish live events for changes made by other processes: local ``fl site`` commands, and enrolments at the gateway.

Those processes append to the audit log but publish nothing, so the run controller polls the log for new rows. The
events of releases come from the log too, whichever process wrote them.
"""

from __future__ import annotations

import json

from sqlalchemy import func, select

from server.events.hub import EventHub, Topic
from server.store import Store, audit, releases
from server.store.tables import Audit

TOPICS: dict[str, Topic] = {"site": "site", "user": "user"}
"""The topic for each audit action prefix. Runs and models are absent, because only this process changes them."""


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
