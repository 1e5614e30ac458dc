"""Start Flower's SuperLink, closed to other accounts, and with two patches: runs start sooner, and it starts on demand.

These two change neither authentication nor the content of a response. The reasons are in ``docs/design/flower.md``;
``python -m benchmarks.link superlink_patches`` measures the gain.

``python -m fl.flower.wire.superlink SCRIPT ARGUMENT…`` runs Flower's own script without those two.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import runpy
import socket
import stat
import sys
from pathlib import Path
from typing import Any

import uvicorn
from flwr.superlink.cli.flower_superlink import flower_superlink
from starlette.middleware import Middleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fl.flower.wire import access, migration
from fl.flower.wire.retries import ACQUIRE_TASK

LONG_POLL_S = 5.0
"""Well below the executor's timeout of 30 s, and within the time that SuperLink gets to shut down."""
START_RUN = "/v1/control/start-run"


def main() -> None:
    """Run ``flower-superlink`` with the arguments of this process."""
    add_long_polling()
    _prepare()
    if stat.S_ISSOCK(os.fstat(0).st_mode):
        _serve_on(socket.socket(fileno=os.dup(0)))
    flower_superlink()


def _prepare() -> None:
    """Do what every start needs. Call this after adding other middleware, so that the guard is the outermost."""
    migration.migrate_for(sys.argv)
    access.require_secret(Path(sys.argv[sys.argv.index("--ssl-ca-certfile") + 1]))


def _serve_on(listening: socket.socket) -> None:
    """Make SuperLink accept the connections that wait at a socket, instead of binding its port."""
    run = uvicorn.Server.run
    uvicorn.Server.run = lambda self, sockets=None: run(self, [listening])  # type: ignore[method-assign]


def add_long_polling() -> None:
    """Add a middleware that delays an empty ``AcquireTask`` response until a run starts, or for ``LONG_POLL_S``."""
    module: Any = importlib.import_module("flwr.superlink.main")
    get_middleware = module._get_middleware
    module._get_middleware = lambda: [Middleware(_long_poll), *get_middleware()]


def _long_poll(app: ASGIApp) -> ASGIApp:
    """Delay the response rather than the request, so that no task is claimed for an executor that died meanwhile."""
    started = asyncio.Event()

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_delayed(message: Message) -> None:
            if (b"content-length", b"0") in message.get("headers", ()):
                waiters = [
                    asyncio.ensure_future(awaitable) for awaitable in (started.wait(), _wait_for_disconnect(receive))
                ]
                await asyncio.wait(waiters, timeout=LONG_POLL_S, return_when=asyncio.FIRST_COMPLETED)
                for end in waiters:
                    end.cancel()
                started.clear()
            await send(message)

        await app(scope, receive, send_delayed if scope.get("path") == ACQUIRE_TASK else send)
        if scope.get("path") == START_RUN:
            started.set()

    return middleware


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


if __name__ == "__main__":
    del sys.argv[0]
    _prepare()
    runpy.run_path(sys.argv[0], run_name="__main__")
