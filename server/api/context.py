"""Application state shared by all API and dashboard requests."""

from __future__ import annotations

import asyncio
import collections
import dataclasses
import math
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fastapi import Request
from sqlalchemy import func, select
from starlette.concurrency import run_in_threadpool

from fl.report.prices import NO_PRICES, Prices
from server.api.limits import Limit
from server.api.run_output import Reader
from server.events.hub import EventHub
from server.home import Home
from server.settings.access import AccessConfig, OidcConfig
from server.store import Store
from server.store.tables import Audit

if TYPE_CHECKING:
    from server.actions import Actions


class _AuditLength:
    """The number of rows in the audit log, which all open streams of a process poll together."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._rows = 0
        self._read_at = -math.inf

    async def read(self, store: Store, *, not_before: float) -> int:
        """Return the length as it was at this time of the monotonic clock, or later."""
        async with self._lock:
            if self._read_at < not_before:
                began = time.monotonic()
                self._rows = await run_in_threadpool(_count_audit_rows, store)
                self._read_at = began
            return self._rows


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The control plane's services and settings, as routes use them."""

    home: Home
    store: Store
    actions: Actions
    live: EventHub
    log: Reader
    access: AccessConfig
    oidc: OidcConfig | None = None
    prices: Prices = NO_PRICES
    weights: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Each project's fair-share weight in the queue."""
    public_url: str = ""
    """External URL of the control plane, e.g. ``https://fl.example.org``; the base of the OIDC redirect URI."""
    is_secure: bool = True
    """Whether it is served over HTTPS; cookies then have the ``Secure`` attribute."""
    local_token: str = ""
    """SHA-256 of the local operator's token (``HOME/control.json``); empty for none."""
    sign_ins: Limit
    writes: Limit
    log_streams: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    """The number of open ``flwr log`` streams, by user."""
    audit_length: _AuditLength = dataclasses.field(default_factory=_AuditLength)


def context_of(request: Request) -> Context:
    """Return the context of the request's application."""
    context: Context = request.app.state.context
    return context


def _count_audit_rows(store: Store) -> int:
    with store.read() as session:
        return session.scalar(select(func.max(Audit.number))) or 0
