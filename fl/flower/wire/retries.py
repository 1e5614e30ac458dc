"""Makes the ServerApp and SuperLink's executor retry a call that SuperLink failed to answer.

Flower retries a failed call unless the error's text mentions SSL, which it takes for a wrong certificate (flwr 1.41 and
1.42). OpenSSL also puts that word into some errors of a peer that has crashed, and into a handshake's timeout. A crash
of SuperLink would then end the ServerApp, or the executor and with it every ServerApp.

Nor does Flower retry after status 500, which SuperLink returns while its database is locked or its disk is full. That
ends the thread of the heartbeats, and the run a minute later. Other calls are not all safe to repeat after that status.

The executor signs each poll with the time, so SuperLink refuses the poll with status 401 if the clock steps meanwhile.
Flower then ends the executor. A retry has a new signature, so only a wrong secret is refused repeatedly.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any

import httpx

from fl.flower.wire.lease import HEARTBEAT

ACQUIRE_TASK = "/v1/runtime/acquire-task"
PULL_TASK_INPUT = "/v1/runtime/pull-task-input"
MAX_POLL_RETRIES = 4


def retry_cut_connections() -> None:
    """Patch the HTTP clients that Flower creates in this process from now on."""
    module: Any = importlib.import_module("flwr.supercore.retry.http_retry")
    original = module.RetryInvoker

    def invoker(
        *, should_giveup: Callable[[Exception], bool], on_success: Callable[[Any], None], **options: Any
    ) -> Any:
        poll_retries = 0

        def note_success(state: Any) -> None:
            nonlocal poll_retries
            poll_retries = 0
            on_success(state)

        def is_final(err: Exception) -> bool:
            nonlocal poll_retries
            if _is_refused_poll(err) and poll_retries < MAX_POLL_RETRIES:
                poll_retries += 1
                return False
            if _is_cut(err) or _is_failed_heartbeat(err):
                return False
            return should_giveup(err)

        return original(should_giveup=is_final, on_success=note_success, **options)

    module.RetryInvoker = invoker


def is_refused_start(details: str) -> bool:
    """Return whether a Flower run failed because SuperLink did not hand over the ServerApp's input.

    SuperLink hands it over only once, so it refuses the retry after a lost response. None of the app's code has run.
    """
    return f"{PULL_TASK_INPUT}'" in details  # httpx quotes the URL in the error of a status


def _is_cut(err: Exception) -> bool:
    """Return whether the peer vanished or was silent, as opposed to a handshake that one side rejected."""
    if isinstance(err, httpx.ConnectError):
        return "EOF" in str(err)
    return isinstance(err, httpx.TransportError)


def _is_failed_heartbeat(err: Exception) -> bool:
    return isinstance(err, httpx.HTTPStatusError) and err.response.is_server_error and err.request.url.path == HEARTBEAT


def _is_refused_poll(err: Exception) -> bool:
    if not isinstance(err, httpx.HTTPStatusError):
        return False
    return err.response.status_code == httpx.codes.UNAUTHORIZED and err.request.url.path == ACQUIRE_TASK
