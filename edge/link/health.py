"""The link's endpoints for Kubernetes' probes and for ``helm test``: plain HTTP, with no secrets in responses."""

from __future__ import annotations

import asyncio
import hmac
import json
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from edge.link.status import Status
from edge.owner.datasets import mount_record
from fl.errors import FLError
from fl.system.files import disk
from fl.system.processes import liveness

Scope = MutableMapping[str, Any]
_CONFORMANCE_S = 270.0
"""The time for the conformance test, within the five minutes for which ``helm test`` waits by default."""


class Health:
    """An ASGI application: ``/livez`` (it is supervised), ``/readyz`` (connected, with disk and data), ``/status``.

    ``POST /conformance`` runs the conformance test for the bearer of its token.

    Args:
        status: The link's status.
    """

    def __init__(self, status: Status) -> None:
        self._status = status

    async def __call__(
        self, scope: Scope, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]
    ) -> None:
        """Answer one HTTP request."""
        if scope["type"] != "http":
            return
        payload: dict[str, Any] = {"status": "ok"}
        code = 200
        channel = self._status.centre.channel
        if scope["path"] == "/readyz":
            home = self._status.home
            is_connected = channel.connection is not None and not channel.refused
            if not is_connected or disk.is_full(home.path) or mount_record.read(home).problem:
                payload, code = {"status": "waiting", "waits_for": self._status.waits_for()}, 503
        elif scope["path"] == "/status":
            payload = self._status.as_dict()
        elif scope["path"] == "/conformance" and scope["method"] == "POST":
            payload, code = await self._run_conformance(dict(scope["headers"]).get(b"authorization", b""))
        elif scope["path"] != "/livez":
            payload, code = {"status": "no such path"}, 404
        elif liveness.is_supervisor_hung():
            payload, code = {"status": "fl site run does not answer"}, 503
        body = json.dumps(payload).encode()
        headers = [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
        await send({"type": "http.response.start", "status": code, "headers": headers})
        await send({"type": "http.response.body", "body": body if scope["method"] != "HEAD" else b""})

    async def _run_conformance(self, authorization: bytes) -> tuple[dict[str, Any], int]:
        from edge.status import conformance

        home = self._status.home
        token = home.conformance_token.read_bytes() if home.conformance_token.exists() else b""
        if not token or not hmac.compare_digest(authorization, b"Bearer " + token):
            return {"status": "the test needs conformance.token from the site's identity Secret"}, 401
        try:
            checks = await asyncio.to_thread(
                conformance.run, home, conformance.ConformanceOptions(timeout_s=_CONFORMANCE_S)
            )
        except FLError as err:
            return {"status": err.message_with_hint}, 503
        return conformance.as_document(checks), 200
