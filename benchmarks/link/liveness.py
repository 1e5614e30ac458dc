"""How soon a dead connection is detected, and whether a slow one is mistaken for dead. Needs root, Squid and HAProxy.

The cases mostly wait, so they run at the same time, each in its own process. The baseline has no watchdog
(``fl.link.keepalive``) and relies on gRPC's ping timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import psutil

from benchmarks.link.slow_site import record_silence, use_ping_timeout
from benchmarks.support.report import Row
from edge.connection.channel import Channel
from edge.enrolment import identity
from edge.home import Home
from fl.link.identity import GATEWAY_NAME
from server.registry.join_tokens import invite
from tests.support import members, proxies
from tests.support.link import netns, world
from tests.support.link.file_centre import FileCentre

TARGET_S = 30.0
BITS_PER_S = 1_000_000
DEFAULT_PING_TIMEOUT_S, SHORT_PING_TIMEOUT_S = 60, 17
"""gRPC's default, and the value that detects a dead connection as soon as the watchdog does."""


def dead_connection_seconds(quick: bool) -> list[Row]:
    """Freeze HAProxy between a link and the real gateway just after a call, and time until each side disconnects."""
    if reason := proxies.missing_haproxy():
        print(f"skipped: {reason}", file=sys.stderr)
        return []
    with _pool(2) as pool:
        ours, *theirs = pool.map(_freeze, [0] if quick else [0, DEFAULT_PING_TIMEOUT_S])
    rows = []
    for side, value in ours.items():
        baseline = f"{theirs[0][side]:.0f} s (gRPC's default ping timeout)" if theirs else "–"
        rows.append(Row(f"dead_connection_{side}", value, "s", baseline, "–", f"≤ {TARGET_S:.0f}", value <= TARGET_S))
    return rows


def slow_link_disconnects(quick: bool) -> list[Row]:
    """Count lost connections while a file crosses a 1 Mbit/s network, directly and between Squid and HAProxy."""
    if reason := netns.why_not() or proxies.missing_squid() or proxies.missing_haproxy():
        print(f"skipped: {reason}", file=sys.stderr)
        return []
    size_bytes = (8 if quick else 24) * 10**6
    paths = [(direction, is_proxied) for direction in ("up", "down") for is_proxied in (False, True)]
    with _pool(2 * len(paths)) as pool:
        results = {
            (path, timeout_s): pool.submit(_transfer, *path, size_bytes, timeout_s)
            for path in paths
            for timeout_s in (0, SHORT_PING_TIMEOUT_S)
        }
    rows = []
    for path in paths:
        (lost, silent_s), (their_lost, _) = results[path, 0].result(), results[path, SHORT_PING_TIMEOUT_S].result()
        name = f"slow_link_{path[0]}_{'proxied' if path[1] else 'direct'}"
        baseline = f"{their_lost} (ping timeout of {SHORT_PING_TIMEOUT_S} s)"
        rows.append(Row(name, lost, "disconnects", baseline, f"longest silence {silent_s:.0f} s", "0", lost == 0))
    return rows


def _pool(size: int) -> ProcessPoolExecutor:
    """Fork the workers from a process that has done the imports once, and has not started gRPC."""
    context = get_context("forkserver")
    context.set_forkserver_preload([__name__])
    return ProcessPoolExecutor(size, context)


def _freeze(ping_timeout_s: int) -> dict[str, float]:
    use_ping_timeout(ping_timeout_s)
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        centre, home = members.make_centre(Path(name) / "server"), Home(Path(name) / "site")
        centre.refresh()
        with members.running_gateway(centre) as port, proxies.HAProxy({GATEWAY_NAME: f"127.0.0.1:{port}"}) as front:
            identity.join(members.at(invite(centre.enrolment, "site"), front.port), home, say=lambda _: None)
            return asyncio.run(_time_detection(home, front, port))


async def _time_detection(home: Home, front: Any, port: int) -> dict[str, float]:
    def accepted() -> set[Any]:
        connections = psutil.Process().net_connections("tcp")
        return {it.raddr for it in connections if it.laddr.port == port and it.status == psutil.CONN_ESTABLISHED}

    channel = Channel(home, home.site(), on_message=lambda _: None)
    running = asyncio.create_task(channel.run())
    await world.until(lambda: channel.connection is not None)
    await asyncio.sleep(0.5)  # for the last frames of the handshake
    front.freeze()
    began, before, found = time.monotonic(), accepted(), dict[str, float]()
    async with asyncio.timeout(300):
        while len(found) < 2:
            for side, is_closed in (("site", channel.connection is None), ("gateway", not before & accepted())):
                if is_closed:
                    found.setdefault(side, time.monotonic() - began)
            await asyncio.sleep(0.1)
    running.cancel()
    front.stop()
    return dict(sorted(found.items()))


def _transfer(direction: str, is_proxied: bool, size_bytes: int, ping_timeout_s: int) -> tuple[int, float]:
    """Return the number of lost connections, and the longest time for which either side received nothing."""
    use_ping_timeout(ping_timeout_s)
    with (
        tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name,
        netns.Wire(bits_per_s=BITS_PER_S, delay_s=0.025) as wire,
    ):
        content = random.Random(1).randbytes(size_bytes)
        return asyncio.run(_serve(Path(name), wire, direction, is_proxied, content, ping_timeout_s))


async def _serve(
    folder: Path, wire: Any, direction: str, is_proxied: bool, content: bytes, ping_timeout_s: int
) -> tuple[int, float]:
    """Serve the file with the gateway's code and options, and run the site in the namespace."""
    centre = FileCentre(folder / "files")
    message_id, digest = centre.post_model(content)
    home, authority, _ = world.make_home(folder / "site", [f"{wire.here}:1"])
    (home.files / "up").mkdir(parents=True)
    (home.files / "up" / f"reply.{hashlib.sha256(content[::-1]).hexdigest()}").write_bytes(content[::-1])
    async with contextlib.AsyncExitStack() as ends:
        _, port = await ends.enter_async_context(world.serving(centre, authority, host=wire.here))
        address, proxy = f"{wire.here}:{port}", ""
        if is_proxied:
            address = ends.enter_context(proxies.HAProxy({GATEWAY_NAME: address}, host=wire.here)).address
            proxy = ends.enter_context(proxies.Squid({wire.here: wire.here}, namespace=wire.namespace)).url
        home.site_file.write_text(f'id = "site-1"\ngateways = ["{address}"]\nproxy = "{proxy}"\n')
        silences = [0.0]
        watching = asyncio.create_task(record_silence(silences, local_ports=[port]))
        ends.callback(watching.cancel)
        arguments = [str(home.path), direction, message_id, digest, str(ping_timeout_s)]
        site = await asyncio.create_subprocess_exec(
            *wire.prefix, sys.executable, "-m", "benchmarks.link.slow_site", *arguments, stdout=asyncio.subprocess.PIPE
        )
        lost, silent_s = (await site.communicate())[0].split()
        return int(lost), max(float(silent_s), *silences)
