"""``/api/v1/status``: the health summary that ``fl server status`` prints."""

from __future__ import annotations

import time

from fastapi import APIRouter, Request

from server.api.auth import Viewer
from server.api.context import context_of
from server.views import health

router = APIRouter(tags=["status"])


@router.get("/status")
def show_status(request: Request, current: Viewer) -> health.Status:
    """Get the overall health: a summary, the problems by severity, and the active and queued runs."""
    context = context_of(request)
    with context.store.read() as session:
        return health.status(
            session,
            time.time(),
            visible=current.visible,
            weights=context.weights,
            home=context.home,
            token_owners=current.token_owners,
        )
