"""The gateway's plain HTTP endpoint for liveness and readiness probes, started by ``server.gateway.process``."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

import uvicorn


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Any:
        """Leave signal handling to the gateway process."""
        yield


def serve_health(address: str, status: Callable[[], Awaitable[Mapping[str, Any]]]) -> Coroutine[Any, Any, None]:
    """Serve ``/live`` (the process responds) and ``/ready`` (SuperLink does too, with statistics as JSON)."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return
        facts = await status() if scope["path"] == "/ready" else {}
        found = {"/live": 200, "/ready": 200 if facts.get("superlink") else 503}.get(scope["path"], 404)
        headers = [(b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": found, "headers": headers})
        await send({"type": "http.response.body", "body": json.dumps(facts).encode()})

    host, _, port = address.rpartition(":")
    options = uvicorn.Config(
        app, host=host.strip("[]"), port=int(port), lifespan="off", log_level="error", access_log=False, ws="none"
    )
    return _Server(options).serve()
