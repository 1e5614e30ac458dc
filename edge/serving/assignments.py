"""Follows the releases that the centre assigns to this site. Runs inside the link.

Each assignment is checked against the owner's policy and the installed versions before a byte is downloaded. It is
then downloaded, verified, and passed to the controller, which does the rollout. A refusal stands until the assignment
or the policy's ``[serving]`` table changes. Temporary problems, such as a full volume, are retried with backoff.

Assignments are kept only in memory. After a restart they are fetched again, and a partial download resumes.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Callable

from edge.connection.centre import CALL_S, CentreClient
from edge.connection.channel import JITTER, LostError
from edge.connection.tasks import cancel_all
from edge.serving.controller import Controller
from edge.serving.downloads import CentreRefusedError, download
from fl.config.names import printable
from fl.errors import RefusedError, StorageError
from fl.link import assignments, link_pb2
from fl.link.serving_report import MAX_MODELS, MAX_REASON_CHARS
from fl.policy.site_checks import check_release
from fl.policy.site_tables import ServingPolicy
from fl.serving import signing
from fl.serving.release import Assignment, Release, SignedRelease
from fl.system.backoff import backoff_s

log = logging.getLogger(__name__)

TICK_S = 0.5
LONGEST_POLL_S = 60.0
FIRST_RETRY_S, LONGEST_RETRY_S = 2.0, 300.0
MAX_ASSIGNMENTS = 2 * MAX_MODELS
"""Further assignments are ignored. Those that the policy allows come first."""


class Assignments:
    """Fetches the site's assignments, and runs one task for each.

    Args:
        centre: Client for the gateway, with the owner's policy and limits.
        controller: Installs and withdraws versions.
        on_refusal: Receives the reason for refusing a model that the policy does not list. Such a model must not appear
            among the served models, because the centre would take that as the owner's consent.
    """

    def __init__(self, centre: CentreClient, controller: Controller, *, on_refusal: Callable[[str], None]) -> None:
        self._centre, self._controller, self._on_refusal = centre, controller, on_refusal
        self._policy = centre.limits.policy
        self._assigned: tuple[Assignment, ...] = ()
        self._version = 0
        self._tasks: dict[tuple[Assignment, ServingPolicy | None, int], asyncio.Task[None]] = {}
        self._once_allowed: set[tuple[str, str]] = set()
        self._logged: dict[tuple[str, str], tuple[int, str, str]] = {}

    async def run(self) -> None:
        """Follow the assignments until cancelled."""
        polling = asyncio.create_task(self._poll())
        polling.add_done_callback(_log_failure)
        try:
            while True:
                await self._reconcile()
                await asyncio.sleep(self._controller.interval_s(TICK_S))
        finally:
            await cancel_all([polling, *self._tasks.values()])

    async def _poll(self) -> None:
        """Fetch the assignments when the centre announces a change, and regularly while the policy lists a model."""
        channel = self._centre.channel
        announced, due_at, failed_on = 0, 0.0, None
        while True:
            await asyncio.sleep(self._controller.interval_s(TICK_S))
            connection = channel.connection
            is_due = self._controller.report() and time.monotonic() >= due_at and connection is not failed_on
            if connection is None or (channel.releases_version == announced and not is_due):
                continue
            version = channel.releases_version
            try:
                again_after_s = await self._fetch()
            except LostError:
                continue
            except RefusedError as err:  # asking again on the same connection would get the same answer
                log.info("the centre offers this site no releases: %s", printable(err.message, MAX_REASON_CHARS))
                failed_on = connection
            else:
                due_at = time.monotonic() + min(LONGEST_POLL_S, max(TICK_S, again_after_s)) * JITTER.uniform(0.8, 1)
            announced = version

    async def _fetch(self) -> float:
        """Update the assignments, and return the seconds until the next call."""
        async with self._centre.channel.calling() as stub:
            reply = await stub.Releases(link_pb2.ReleasesRequest(releases_version=self._version), timeout=CALL_S)
        if reply.releases_version != self._version:
            serving, found = self._policy.now().serving, {}
            by_consent = sorted(reply.assignments, key=lambda entry: not serving.allows(entry.project, entry.alias))
            for message in by_consent[:MAX_ASSIGNMENTS]:
                try:
                    found[message.project, message.alias] = assignments.decode(message)
                except RefusedError as err:
                    log.warning("ignored a release from the centre: %s", err.message)
            self._assigned, self._version = tuple(found.values()), reply.releases_version
        return reply.again_after_s

    async def _reconcile(self) -> None:
        """Restart an assignment's task if it or the policy has changed, or if an installed file was lost."""
        policy = self._policy.if_valid()
        serving = policy.serving if policy else None
        self._once_allowed.update(serving.allowed if serving else ())
        wanted = [(entry, serving, self._controller.losses(entry.project, entry.alias)) for entry in self._assigned]
        await cancel_all([self._tasks.pop(key) for key in list(self._tasks) if key not in wanted])
        for key in wanted:
            if key not in self._tasks:
                self._tasks[key] = asyncio.create_task(self._apply_with_retries(key[0], serving))
                self._tasks[key].add_done_callback(_log_failure)

    async def _apply_with_retries(self, assignment: Assignment, serving: ServingPolicy | None) -> None:
        for retries in itertools.count():
            try:
                await self._apply(assignment, serving)
                return
            except CentreRefusedError as err:
                reason = err.message
            except RefusedError as err:
                await self._refuse(assignment, serving, err.message)
                return
            except (StorageError, OSError) as err:
                if not retries:  # the details name paths, so they stay at the site
                    log.warning("cannot store a release of %s: %s", assignment.alias, err)
                reason = "the model volume is full or is not writable"
            await self._note(assignment, "waiting", reason)
            await asyncio.sleep(backoff_s(retries, FIRST_RETRY_S, LONGEST_RETRY_S))

    async def _apply(self, assignment: Assignment, serving: ServingPolicy | None) -> None:
        """Carry out one assignment. While the policy is invalid, ``serving`` is ``None``, and only withdrawals apply.

        Raises:
            RefusedError: If the policy, the installed versions or the file's content rule the release out.
            StorageError: If the model volume cannot be written.
        """
        project, alias, signed = assignment.project, assignment.alias, assignment.release
        allowed = serving.allowed if serving else [(model.project, model.alias) for model in self._controller.report()]
        if (project, alias) in allowed:
            await asyncio.to_thread(self._controller.withdraw, project, alias, assignment.withdrawn)
        if signed is None or serving is None:
            return
        release = check_release(serving, signed, project, alias)
        if await asyncio.to_thread(self._controller.wants, release):
            await self._install(assignment, signed, release)

    async def _install(self, assignment: Assignment, signed: SignedRelease, release: Release) -> None:
        directory = await asyncio.to_thread(self._controller.staging, release)
        file = await download(
            self._centre, release, directory, lambda state, reason: self._note(assignment, state, reason)
        )
        await asyncio.to_thread(self._controller.install, release, file, key=signed.key)
        self._logged.pop((release.project, release.alias), None)

    async def _refuse(self, assignment: Assignment, serving: ServingPolicy | None, reason: str) -> None:
        name = assignment.project, assignment.alias
        if serving is None or serving.allows(*name):
            await self._note(assignment, "refused", reason)
        # If the owner has just removed the model, the centre has not had the chance to notice.
        elif name not in self._once_allowed and self._log(assignment, "refused", reason):
            self._on_refusal(reason)

    async def _note(self, assignment: Assignment, state: str, reason: str) -> None:
        """Publish the state of an assignment in the log and the report."""
        reason = printable(reason, MAX_REASON_CHARS)
        self._log(assignment, state, reason)
        await asyncio.to_thread(
            self._controller.note_alias, assignment.project, assignment.alias, _number(assignment), state, reason
        )

    def _log(self, assignment: Assignment, state: str, reason: str) -> bool:
        """Log a state unless it was the last to be logged, and return whether it is new."""
        name, entry = (assignment.project, assignment.alias), (_number(assignment), state, reason)
        if self._logged.get(name) == entry:
            return False
        self._logged[name] = entry
        level = logging.WARNING if state == "refused" else logging.INFO
        log.log(level, "release %s/%s v%d: %s", *name, entry[0], f"{state}: {reason}" if reason else state)
        return True


def _number(assignment: Assignment) -> int:
    return signing.claimed_number(assignment.release) if assignment.release else 0


def _log_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (err := task.exception()):
        log.error("following the site's releases failed", exc_info=err)
