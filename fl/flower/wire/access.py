"""Admits only the centre's own processes to SuperLink, whose loopback port every account on the machine can reach.

Flower serves all its APIs on one TCP port, and its open-source release authenticates no caller of the Control API. An
outermost middleware therefore requires a secret, which is in the same directory as SuperLink's CA certificate.
Clients send it only over TLS that this CA verifies, so a process that takes over the port does not get it.

Only the health check and the Runtime API are exempt. Flower's own clients call the latter, and Flower requires the
executor's secret or a task's token for each of its routes; see ``task_token``.
"""

from __future__ import annotations

import hmac
import importlib
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.errors import UnreachableError
from fl.system.files.file_errors import reading

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

HEADER = "fedfleet-secret"
_EXEMPT = re.compile(r"/health|/v1/runtime/[a-z-]+")
_GRPC_SWITCHES = ("FLWR_INTERNAL_GRPC_CONTROL_API", "FLWR_INTERNAL_GRPC_FLEET_API")
"""These variables would open further ports, which no middleware covers."""


def secret_file(ca: Path) -> Path:
    """Return the file of the secret that belongs to a SuperLink's CA certificate."""
    return ca.with_name("access.secret")


def headers(ca: Path) -> dict[str, str]:
    """Return the headers that a call of the Control API or the Fleet API needs.

    Raises:
        UnreachableError: If the secret cannot be read.
    """
    with reading(secret_file(ca), UnreachableError, hint="run this as the centre's account, while the centre runs"):
        return {HEADER: secret_file(ca).read_bytes().hex()}


def require_secret(ca: Path) -> None:
    """Make the SuperLink that this process creates refuse every call without the secret."""
    from starlette.middleware import Middleware

    for name in _GRPC_SWITCHES:
        os.environ.pop(name, None)
    guard = Middleware(_guard, secret=headers(ca)[HEADER].encode())
    module: Any = importlib.import_module("flwr.superlink.main")
    get_middleware = module._get_middleware
    module._get_middleware = lambda: [guard, *get_middleware()]


def _guard(app: ASGIApp, secret: bytes) -> ASGIApp:
    from starlette.responses import PlainTextResponse

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" or _is_admitted(scope, secret):
            await app(scope, receive, send)
            return
        refusal = PlainTextResponse("only the centre may call its SuperLink; use fl run start, or flwr login", 403)
        await refusal(scope, receive, send)

    return middleware


def _is_admitted(scope: Scope, secret: bytes) -> bool:
    given = dict(scope["headers"]).get(HEADER.encode(), b"")
    return bool(_EXEMPT.fullmatch(scope["path"])) or (bool(given) and hmac.compare_digest(given, secret))
