"""Makes the ServerApp and SuperLink's executor retry a call whose TLS connection was cut.

Flower retries a failed call unless the error's text mentions SSL, which it takes for a wrong certificate (flwr 1.41 and
1.42). OpenSSL also puts that word into some errors of a peer that has crashed, and into a handshake's timeout. A crash
of SuperLink would then end the ServerApp, or the executor and with it every ServerApp.

``python -m fl.flower.wire._retries SCRIPT ARGUMENT…`` runs one of Flower's programs with this patch.
"""

from __future__ import annotations

import importlib
import runpy
import sys
from collections.abc import Callable
from typing import Any

import httpx


def retry_cut_connections() -> None:
    """Patch the HTTP clients that Flower creates in this process from now on."""
    module: Any = importlib.import_module("flwr.supercore.retry.http_retry")
    original = module.RetryInvoker

    def invoker(*, should_giveup: Callable[[Exception], bool], **options: Any) -> Any:
        return original(should_giveup=lambda err: not _is_cut(err) and should_giveup(err), **options)

    module.RetryInvoker = invoker


def _is_cut(err: Exception) -> bool:
    """Return whether the peer vanished or was silent, as opposed to a handshake that one side rejected."""
    if isinstance(err, httpx.ConnectError):
        return "EOF" in str(err)
    return isinstance(err, httpx.TransportError)


if __name__ == "__main__":
    retry_cut_connections()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
