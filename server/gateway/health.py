"""The gateway's plain HTTP endpoint for liveness and readiness probes, started by ``server.gateway.process``."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

import uvicorn

from fl.system.processes import liveness


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Any:
        """Leave signal handling to the gateway process."""
        yield

    async def main_loop(self) -> None:
        """Release the port when the task is cancelled."""
        try:
            await super().main_loop()
        except asyncio.CancelledError:
            for server in self.servers:
                server.close()
            raise


def serve_health(address: str, status: Callable[[], Awaitable[Mapping[str, Any]]]) -> Coroutine[Any, Any, None]:
    """Serve ``/live`` (this process and its supervisor respond) and ``/ready`` (SuperLink and the store do too)."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return
        facts = await status() if scope["path"] == "/ready" else {}
        is_ready = facts.get("superlink") and facts.get("store", True)
        is_live = not liveness.is_supervisor_hung()
        found = {"/live": 200 if is_live else 503, "/ready": 200 if is_ready else 503}.get(scope["path"], 404)
        headers = [(b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": found, "headers": headers})
        await send({"type": "http.response.body", "body": json.dumps(facts).encode()})

    host, _, port = address.rpartition(":")
    options = uvicorn.Config(
        app, host=host.strip("[]"), port=int(port), lifespan="off", log_level="error", access_log=False, ws="none"
    )
    return _Server(options).serve()
