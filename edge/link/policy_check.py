"""Applies the owner's policy to a message before the link accepts it."""

from __future__ import annotations

import asyncio
import logging

from edge.connection.centre import CentreClient, Response, is_final
from edge.connection.channel import LostError
from edge.connection.files import Files
from edge.link.status import Status
from edge.owner import egress
from edge.owner.egress import site_pause
from edge.request import SiteRequest
from fl.causes import Reason, site_cause
from fl.errors import NotNowError, RefusedError
from fl.flower.wire import fleet
from fl.flower.wire.messages import type_of
from fl.link import link_pb2 as link
from fl.protocol.study import Study

log = logging.getLogger(__name__)

CACHED_RUNS = 100


class PolicyCheck:
    """Checks messages against the owner's policy, and records refusals.

    Args:
        centre: Client for the gateway, with the owner's limits.
        files: Checks that a message's files fit the traffic budget and the disk.
        status: Records refusals.
    """

    def __init__(self, centre: CentreClient, files: Files, status: Status) -> None:
        self._centre, self._files, self._status = centre, files, status
        self._runs: dict[int, Response] = {}

    async def check(self, envelope: link.Envelope) -> None:
        """Check a message and its files.

        Raises:
            RefusedError: If the owner's policy or the free disk space does not allow it.
        """
        site_pause.check(self._status.home)
        limits = self._centre.limits
        limits.check_new_work()
        self._files.admit(envelope)

    async def refuse(self, pending: fleet.PendingMessage, refusal: RefusedError) -> Reason:
        """Record a refusal in the status and the egress log, and return the reason for the error reply.

        Raises:
            LostError: If the centre is unreachable, so that the run's study is unknown.
            StorageError: If the egress log cannot be written. The reason must then not be sent.
        """
        request = await self._request_of(pending)
        until_s = refusal.until_s if isinstance(refusal, NotNowError) else None
        if until_s is not None:  # convert to the centre's clock
            until_s += self._centre.channel.clock_offset_s
        self._status.refuse(refusal.message, pending.run_id, until_s, site_cause(refusal.cause))
        log.warning("a message of run %d is refused: %s", pending.run_id, refusal.message)
        reason = f"refused by the policy of site {self._status.site.id}: {refusal.message}"
        await asyncio.to_thread(
            egress.record,
            self._status.home,
            request,
            dataset=request.study.dataset,
            release=None,
            bytes_sent=len(reason.encode()),
            refusal=refusal.message,
        )
        return Reason(reason, refusal.cause, until_s=until_s)

    async def get_run(self, pending: fleet.PendingMessage) -> Response:
        """Return the centre's final response to ``get-run`` for a message's run; a successful one is cached.

        Raises:
            LostError: If the centre is unreachable, is not ready, or currently refuses this site.
        """
        if (response := self._runs.get(pending.run_id)) is not None:
            return response
        try:
            response = await self._centre.call("get-run", fleet.get_run(pending), wait_s=5.0)
        except RefusedError as err:
            response = Response(403, b"", err.message)
        if response.status == 200:
            self._runs = dict([*self._runs.items()][1 - CACHED_RUNS :]) | {pending.run_id: response}
        elif self._centre.channel.refused or not is_final(response):
            raise LostError(response.refusal or "the centre is not ready")
        return response

    async def _request_of(self, pending: fleet.PendingMessage) -> SiteRequest:
        """Return the app's digest and the study of a message's run; both are empty if the centre does not say."""
        response = await self.get_run(pending)
        digest = fleet.app_of(response.body) if response.status == 200 else ""  # which matches no allow list
        return SiteRequest(
            study=study_of(response), run_id=pending.run_id, message_type=type_of(pending.head), app_digest=digest
        )


def study_of(response: Response) -> Study:
    """Return the study in a ``get-run`` response.

    Raises:
        InvalidStudyError: If it is invalid.
    """
    try:
        return Study.from_json(response.study)
    except ValueError as err:
        raise InvalidStudyError("the centre's description of the run is invalid") from err


class InvalidStudyError(LostError):
    """The centre's description of a run is invalid, so a retry cannot succeed while the same centre answers."""
