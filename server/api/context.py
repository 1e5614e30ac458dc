"""Application state shared by all API and dashboard requests."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fastapi import Request

from fl.report.prices import NO_PRICES, Prices
from server.api.audit_length import AuditLength
from server.api.limits import Limit
from server.api.run_output import Reader
from server.events.hub import EventHub
from server.home import Home
from server.settings.access import AccessConfig, OidcConfig
from server.store import Store

if TYPE_CHECKING:
    from server.actions import Actions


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
    audit_length: AuditLength = dataclasses.field(default_factory=AuditLength)


def context_of(request: Request) -> Context:
    """Return the context of the request's application."""
    context: Context = request.app.state.context
    return context
