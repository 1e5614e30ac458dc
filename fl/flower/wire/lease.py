"""Sends heartbeats for a ServerApp's SuperLink task while the ServerApp's process is still importing Flower.

SuperLink reassigns a task after 30 s without a heartbeat (flwr 1.42). Importing Flower takes seconds of CPU time, so on
a busy machine Flower's own first heartbeat can be too late, and each failed start then delays the next. This module
therefore imports nothing from Flower.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import ssl
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

HEARTBEAT = "/v1/runtime/send-task-heartbeat"
HEADERS = {"content-type": "application/protobuf", "accept": "application/protobuf"}
TOKEN = "flwr-task-token"  # noqa: S105 (a header)
HEARTBEAT_INTERVAL_S = 10.0


@contextlib.contextmanager
def keep_alive(argv: Sequence[str] = ()) -> Iterator[None]:
    """Send heartbeats for the task on a ``flwr-serverapp`` command line, until Flower sends its own.

    Errors are ignored, because Flower calls the same SuperLink a moment later and reports them.
    """
    ended = threading.Event()
    threading.Thread(target=_beat, args=(list(argv) or sys.argv[1:], ended), daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _beat(argv: list[str], ended: threading.Event) -> None:
    parser = argparse.ArgumentParser(add_help=False, exit_on_error=False, allow_abbrev=False)
    for name in ("--runtime-api-address", "--root-certificates", "--token", "--token-file"):
        parser.add_argument(name)
    parser.add_argument("--insecure", action="store_true")
    with contextlib.suppress(OSError, ValueError, http.client.HTTPException, argparse.ArgumentError):
        args, _ = parser.parse_known_args(argv)
        token = args.token or Path(args.token_file or "").read_text(encoding="utf-8")
        address, headers = args.runtime_api_address, {**HEADERS, TOKEN: token.strip()}
        connection = (
            http.client.HTTPConnection(address, timeout=HEARTBEAT_INTERVAL_S)
            if args.insecure
            else http.client.HTTPSConnection(
                address, timeout=HEARTBEAT_INTERVAL_S, context=ssl.create_default_context(cafile=args.root_certificates)
            )
        )
        while not ended.is_set():
            with contextlib.closing(connection):  # reconnect for each heartbeat
                connection.request("POST", HEARTBEAT, b"", headers)
                connection.getresponse()
            ended.wait(HEARTBEAT_INTERVAL_S)
