"""Lets a reply leave the outbox only while its permit holds; see ``edge.owner.permits``."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Coroutine
from typing import TYPE_CHECKING, Any

from edge.connection.tasks import cancel_all
from edge.home import Home
from edge.owner.egress import site_pause
from edge.owner.egress.entries import record_withheld
from edge.owner.permits import store
from edge.owner.permits.withholding import Withheld
from edge.site_file import SiteFile
from edge.spool import stored_replies
from edge.status import work_directories
from fl import disclosure
from fl.causes import Reason
from fl.errors import InputError, NotNowError, StorageError
from fl.flower.wire import heads, messages
from fl.flower.wire.task import ids_of

if TYPE_CHECKING:
    from edge.owner.permits.permit import Permit, Verdict

log = logging.getLogger(__name__)

POLL_S = 1.0
RETAINED_POLL_S = 3.0
UNPERMITTED_S = 60.0
UNPERMITTED = "the site has lost the record of this request's admission"
UNLOGGED = "the site has held back its reply; see the site's log"


class Clearance:
    """Supervises the upload of one reply. A reply without a valid permit is replaced by a refusal.

    Args:
        home: The state directory.
        site: The site's configuration.
        head: The reply's header.
    """

    def __init__(self, home: Home, site: SiteFile, head: bytes) -> None:
        self._home = home
        self._site = site
        self._head = head
        self._reply_id, self._message_id = heads.reply_ids(head)
        self._path = store.path_of(home, self._message_id)
        self._error_id = store.permitted_error(home, self._message_id)
        self._is_closed = False
        self._permit: Permit | None = None
        self._upload: asyncio.Task[None] | None = None
        self.has_begun = False
        """Whether a part of the reply may have left."""

    @property
    def _is_own_error(self) -> bool:
        return self._error_id == self._reply_id

    def permit_error(self) -> None:
        """Permit the reply, which is an error that contains nothing of an app. Call this before it is stored.

        Raises:
            StorageError: If the permit is only in memory. The reply must then not be stored either.
        """
        self._error_id = self._reply_id
        store.write_for_error(self._home, self._message_id, self._reply_id)

    async def before_sending(self) -> None:
        """Return once the reply may leave. Call this after any wait for a connection or a transfer window."""
        while not self._is_own_error and not (await self._verdict()).is_allowed:
            await asyncio.sleep(POLL_S)  # until ``supervise`` cancels the upload
        self.has_begun = True

    async def supervise(self, upload: Callable[[], Coroutine[Any, Any, None]]) -> Reason | None:
        """Run an upload, and return ``None`` when it ends, or the refusal that must replace its reply.

        While an owner's file is invalid, the upload is cancelled. It is started again afterwards.
        """
        if self._is_own_error:
            await upload()
            return None
        while verdict := await self._while_allowed(asyncio.create_task(upload())):
            if verdict.obstacle:
                log.warning("a reply waits: %s", verdict.obstacle)
            while verdict.obstacle:
                await asyncio.sleep(POLL_S)
                verdict = await self._verdict()
            if verdict.refusal:
                return await asyncio.to_thread(self._log_refusal, verdict.refusal)
        return None

    def close(self) -> None:
        """End the upload and delete the permit. Delete the reply first, or a crash would log it as withheld."""
        # Cancelling ``supervise`` would reach the upload only after it has taken another step.
        if self._upload and self._upload is not asyncio.current_task():
            self._upload.cancel()
        if not self._is_closed:
            self._is_closed = True
            store.delete(self._home, self._message_id)

    async def _while_allowed(self, upload: asyncio.Task[None]) -> Verdict | None:
        self._upload = upload
        try:
            while True:
                await asyncio.wait([upload], timeout=POLL_S)
                verdict = None if self._is_closed or upload.done() else await self._verdict()
                if upload.done():
                    upload.result()
                    return None
                if verdict and not verdict.is_allowed:
                    return verdict
        finally:
            if not upload.done():
                await cancel_all([upload])

    async def _verdict(self) -> Verdict:
        return await asyncio.to_thread(self._check)

    def _check(self) -> Verdict:
        from edge.owner.permits.permit import Verdict

        self._permit = self._permit or store.read(self._home, self._path)
        if self._permit is None:
            return Verdict(refusal=NotNowError(UNPERMITTED, until_s=time.time() + POLL_S))
        return self._permit.check(self._home, self._site)

    def _log_refusal(self, refusal: InputError) -> Reason:
        reason = disclosure.public(refusal)
        log.warning("a reply is held back: %s", reason)
        _, run_id = ids_of(self._head)
        withheld = Withheld(self._home, self._permit, run_id, messages.type_of(self._head))
        try:
            withheld.log("interrupted" if self.has_begun else "unsent", reason)
            withheld.log_refusal(reason)
        except StorageError as err:
            log.warning("%s", err.message)
            return Reason(UNLOGGED)
        return disclosure.reason_for(refusal, reason)


async def watch_retained_work(home: Home, site: SiteFile, waiting: Callable[[], Collection[str]]) -> None:
    """Erase withdrawn work, and the permits of messages other than those whose replies are ``waiting``."""
    sweep_at = time.monotonic()  # otherwise a link that restarts every hour would never sweep
    while True:
        await asyncio.sleep(RETAINED_POLL_S)
        if stored_replies.entries(home) or work_directories.entries(home):
            await asyncio.to_thread(erase_withdrawn, home, site)
        if time.monotonic() >= sweep_at:
            sweep_at = time.monotonic() + store.ORPHAN_S
            store.sweep(home, waiting())


def erase_withdrawn(home: Home, site: SiteFile) -> None:
    """Erase the stored replies, updates and work directories that are no longer allowed. They outlast a pause."""
    for directory in work_directories.entries(home):
        if _is_work_withdrawn(home, site, directory):
            directory.delete()
    for entry in stored_replies.entries(home):
        permit = store.read(home, entry.path / store.OF_STORED_REPLY)
        refusal = permit.check(home, site).refusal if permit else None
        if permit is None or refusal is None or refusal.code == site_pause.CODE:
            continue
        entry.delete()
        try:
            record_withheld(home, permit.request, "erased", disclosure.public(refusal), study_id=permit.study_id)
        except StorageError as err:
            log.warning("%s", err.message)


def _is_work_withdrawn(home: Home, site: SiteFile, directory: work_directories.Entry) -> bool:
    permit = store.read(home, directory.path / store.OF_STORED_REPLY)
    if permit is None:  # the runner is creating the directory, or a power failure has damaged the file
        return directory.used_s < time.time() - UNPERMITTED_S
    refusal = permit.check(home, site).refusal
    return not site.work_mib or (refusal is not None and refusal.code != site_pause.CODE)
