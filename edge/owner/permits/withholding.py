"""Logs the work that does not leave the site, also if it has no permit that would describe its request."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from edge.home import Home
from edge.owner import egress
from edge.owner.egress.entries import record_withheld
from edge.owner.egress.withheld import WithheldOutcome
from edge.request import SiteRequest
from edge.spool import studies
from fl.errors import RefusedError
from fl.protocol.study import Study

if TYPE_CHECKING:
    from edge.owner.permits.permit import Permit


class Withheld:
    """A task, a reply or a stored update that is held back. Both methods raise ``StorageError``.

    Args:
        home: The state directory.
        permit: Its permit, if it has one.
        run_id: Its Flower run.
        message_type: The type of its message.
    """

    def __init__(self, home: Home, permit: Permit | None, run_id: int, message_type: str) -> None:
        self._home = home
        self._request = permit.request if permit else _describe(home, run_id, message_type)
        self._study_id = permit.study_id if permit else ""
        self._dataset = permit.dataset.name if permit else ""

    def log(self, outcome: WithheldOutcome, reason: str) -> None:
        """Log what has become of it."""
        record_withheld(self._home, self._request, outcome, reason, study_id=self._study_id)

    def log_refusal(self, reason: str) -> None:
        """Log the refusal that is sent in its place."""
        egress.record(
            self._home,
            self._request,
            dataset=self._dataset,
            release=None,
            bytes_sent=len(reason.encode()),
            refusal=reason,
            study_id=self._study_id,
        )


def _describe(home: Home, run_id: int, message_type: str) -> SiteRequest:
    study = Study()
    with contextlib.suppress(RefusedError):
        study = studies.load(home, run_id)
    return SiteRequest(study=study, run_id=run_id, message_type=message_type, app_digest="")
