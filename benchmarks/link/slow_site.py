"""The site of ``benchmarks.link.liveness``: the link's channel and file transfers, in a network namespace."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from pathlib import Path
from typing import Any

from edge.connection import dial
from edge.connection.centre import CentreClient
from edge.connection.channel import Channel, LostError
from edge.connection.files import Files
from edge.connection.limits import Limits
from edge.connection.signing import NodeKey
from edge.home import Home
from fl.link import keepalive
from fl.policy.reloading import PolicyFile


def use_ping_timeout(timeout_s: int) -> None:
    """Replace the watchdog by a ping timeout in this process, unless the timeout is 0."""
    if timeout_s:
        change = {"grpc.http2.ping_timeout_ms": timeout_s * 1000}
        keepalive.OPTIONS = tuple((dict(keepalive.OPTIONS) | change).items())
        dial.OPTIONS = tuple((dict(dial.OPTIONS) | change).items())
        keepalive.SILENT_S = 86_400.0


async def record_silence(silences: list[float], *, local_ports: Any = (), peer_ports: Any = ()) -> None:
    """Run the watchdog twice a second, and record what it measures."""
    while True:
        silences.append(keepalive.sweep(local_ports=local_ports, peer_ports=peer_ports))
        await asyncio.sleep(0.5)


async def _site(home: Home, direction: str, message_id: str, digest: str) -> None:
    """Transfer the file as the link does, and print the number of lost connections and the longest silence."""
    log: list[str] = []
    site, silences = home.site(), [0.0]
    channel = Channel(home, site, on_message=log.append)
    centre = CentreClient(channel, NodeKey(home.node_key), Limits(PolicyFile(home.policy), home.usage))
    files = Files(home.files, centre, runner=home.runner_socket)
    ports = [dial.first_hop_port(site, site.gateways[0])]
    tasks = [asyncio.create_task(work) for work in (channel.run(), record_silence(silences, peer_ports=ports))]
    async with asyncio.timeout(1200):
        if direction == "down":
            files.prefetch(message_id, digest)
            while not (home.files / digest).exists():
                await asyncio.sleep(0.5)
        is_sent = direction != "up"
        while not is_sent:
            with contextlib.suppress(LostError):
                is_sent = await files.send(message_id, next(home.files.glob("up/reply.*")))
            await asyncio.sleep(0.5)
    print(log.count("the connection to the centre was lost"), max(silences))
    for task in tasks:
        task.cancel()


if __name__ == "__main__":
    use_ping_timeout(int(sys.argv[5]))
    asyncio.run(_site(Home(Path(sys.argv[1])), *sys.argv[2:5]))
