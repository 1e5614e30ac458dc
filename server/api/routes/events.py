"""``/api/v1/events``: streams changes as server-sent events, within a second of each change."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Annotated, TypeVar

from fastapi import APIRouter, Header, Query, Request
from fastapi.responses import StreamingResponse
from starlette.concurrency import run_in_threadpool

from fl.errors import InputError, StorageError
from server.api.auth import CurrentUser, current_user, signed_in
from server.api.context import context_of
from server.api.errors import RateLimitError
from server.api.routes.runs import visible_run
from server.events.hub import Change, as_event

router = APIRouter(tags=["events"])

TOPICS = ("run", "round", "reply", "metric", "site", "model", "release", "pipeline", "queue", "audit", "user")
RUN_TOPICS = frozenset({"run", "round", "reply", "metric", "model", "release"})
PROJECT_TOPICS = RUN_TOPICS | {"pipeline"}
ADMIN_TOPICS = frozenset({"audit", "user"})

T = TypeVar("T")

IDLE_CHECK_S = 0.5
"""Interval between the checks of a stream that has nothing to send."""


class EventStream(StreamingResponse):
    """A separate response class, so that the OpenAPI document shows the media type."""

    media_type = "text/event-stream"


@router.get("/events", response_class=EventStream)
async def events(
    request: Request,
    run: Annotated[str, Query(max_length=128, description="Only events of this run.")] = "",
    topic: Annotated[list[str] | None, Query(description=f"Only these topics: {', '.join(TOPICS)}.")] = None,
    last_event_id: Annotated[str, Header(max_length=64)] = "",
) -> EventStream:
    """Stream changes from now on, or since `Last-Event-ID`.

    An event's name is its topic. Its data is JSON: `topic`, `name`, `at_s` and the changed values. An `again` event
    means that changes were missed, so reload everything. A keep-alive comment is sent every 15 s. The stream ends
    when its token or session does, or when the user's role or projects change.
    """
    context = context_of(request)
    current = await run_in_threadpool(current_user, request)
    if unknown := set(topic or ()) - set(TOPICS):
        raise InputError(f"no topic {sorted(unknown)[0][:40]}", hint=f"one of {', '.join(TOPICS)}")
    name = (await run_in_threadpool(visible_run, request, current, run)).name if run else ""
    if context.live.watching >= context.access.viewers:
        raise RateLimitError(f"{context.live.watching} live views are open, which is the limit", again_after_s=30)
    topics = frozenset(topic or TOPICS)

    def wants(change: Change) -> bool:
        if change.topic not in topics or (name and (change.topic not in RUN_TOPICS or change.name != name)):
            return False
        return may_see(current, change)

    batches = _while_allowed(request, current, context.live.watch(wants, since=last_event_id))
    return EventStream((as_event(batch) async for batch in batches), headers={"X-Accel-Buffering": "no"})


def may_see(current: CurrentUser, change: Change) -> bool:
    """Return whether a user may receive a change event."""
    if change.topic in ADMIN_TOPICS:
        return current.may("admin")
    return current.visible is None or change.topic not in PROJECT_TOPICS or change.project in current.visible


async def _while_allowed(request: Request, current: CurrentUser, items: AsyncIterator[T]) -> AsyncIterator[T]:
    """Yield each item only if the user's access is unchanged after the item has arrived, and end once it is not.

    Every change of access writes a row of the audit log, whichever process makes it. A stream therefore authenticates
    again only after a new row, or when its credential expires. A process's streams share each read of the newest row.
    """
    access = _Access(request, current)
    while True:
        arrival = asyncio.ensure_future(anext(items, None))
        try:
            while not (await asyncio.wait([arrival], timeout=IDLE_CHECK_S))[0]:
                if not await access.is_unchanged(max_age_s=IDLE_CHECK_S):
                    return
        finally:
            arrival.cancel()
        item = arrival.result()
        if item is None or not await access.is_unchanged(max_age_s=0.0):
            return
        yield item


class _Access:
    """One stream's access, and the audit log's length when it was last authenticated."""

    def __init__(self, request: Request, current: CurrentUser) -> None:
        self._request = request
        self._current = current
        self._checked_rows: int | None = None

    async def is_unchanged(self, *, max_age_s: float) -> bool:
        """Access that cannot be checked counts as changed, so that the client reconnects."""
        context = context_of(self._request)
        with contextlib.suppress(StorageError, RateLimitError):
            rows = await context.audit_length.read(context.store, not_before=time.monotonic() - max_age_s)
            if rows == self._checked_rows and context.actions.users.now() <= self._current.expires_s:
                return True
            self._checked_rows = rows
            return await run_in_threadpool(signed_in, self._request) == self._current
        return False
