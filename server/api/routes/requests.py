"""Reads the binary body and the target project of a request, for the routes that share them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import anyio.from_thread
from fastapi import Request
from starlette.requests import ClientDisconnect

from fl.errors import InputError
from server.actions.runs import only_project
from server.actions.users import check_project
from server.api.auth import CurrentUser
from server.views.page import NotFoundError

STALLED_AFTER_S = 60.0
"""An upload without progress is abandoned after this time, because it occupies a worker thread."""
BINARY_BODY = {"content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}}


def body_of(request: Request) -> Iterator[bytes]:
    """Yield a request's body in a worker thread, without buffering it."""
    stream = request.stream()

    async def receive() -> bytes | None:
        async with asyncio.timeout(STALLED_AFTER_S):
            return await anext(stream, None)

    try:
        while (chunk := anyio.from_thread.run(receive)) is not None:
            yield chunk
    except (ClientDisconnect, TimeoutError):
        raise InputError("the upload was interrupted", hint="upload the file again") from None


def target_project(current: CurrentUser, project: str) -> str:
    """Return the named project, or the user's default, after checking that the user has access to it."""
    if not project and current.visible is not None and only_project(current.visible) not in current.visible:
        known = ", ".join(sorted(current.visible))
        raise NotFoundError("the request names no project", hint=f"name one with --project; your projects: {known}")
    project = check_project(project or only_project(current.visible))
    current.check_project(project)
    return project
