"""The centre's side of the handshake with its clients; see ``fl.protocol.api_handshake`` for theirs."""

from __future__ import annotations

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fl.errors import ConfigError
from fl.protocol import handshake
from server.api import errors


class StateRevision:
    """ASGI middleware that adds the centre's revision to each response."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""

        async def send_with_revision(message: Message) -> None:
            if message["type"] == "http.response.start":
                message.setdefault("headers", [])
                MutableHeaders(scope=message)[handshake.API_HEADER] = str(handshake.REVISION)
            await send(message)

        await self._app(scope, receive, send_with_revision)


class CheckRevision:
    """ASGI middleware that refuses a client of another revision, before any route sees its request."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""
        if scope["type"] == "http":
            request = Request(scope)
            try:
                handshake.check_client(request.headers.get(handshake.API_HEADER), request.headers.get("user-agent", ""))
            except ConfigError as err:
                await errors.problem(request, err)(scope, receive, send)
                return
        await self._app(scope, receive, send)
