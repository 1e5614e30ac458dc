"""The routes of the fleet's history: availability, round duration and GPU use over a time range."""

from __future__ import annotations

import time
from typing import Annotated

from fastapi import APIRouter, Query, Request

from server.api.auth import Viewer
from server.api.context import context_of
from server.views.site import history, time_range

router = APIRouter(tags=["sites"])

Preset = Annotated[
    str, Query(alias="range", description=f"{', '.join(time_range.PRESETS_S)}; by default {time_range.DEFAULT_PRESET}.")
]
Start = Annotated[str, Query(alias="from", description="Instead of `range`: an ISO 8601 time in UTC, or a Unix time.")]
End = Annotated[str, Query(alias="to", description="The end of the range; by default the current time.")]


@router.get("/history")
def show_history(
    request: Request, current: Viewer, preset: Preset = "", start: Start = "", end: End = ""
) -> history.History:
    """Get the fleet's availability, round duration and GPU use over a time range."""
    span = time_range.parse(now_s := time.time(), preset, start, end)
    with context_of(request).store.read() as session:
        return history.history(session, now_s, span, visible=current.visible)


@router.get("/sites/{id}/history")
def show_site_history(
    request: Request, current: Viewer, id: str, preset: Preset = "", start: Start = "", end: End = ""
) -> history.SiteHistory:
    """Get a site's availability over a time range."""
    span = time_range.parse(now_s := time.time(), preset, start, end)
    with context_of(request).store.read() as session:
        return history.site_history(session, now_s, id, span)
