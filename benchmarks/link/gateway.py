"""Cost of the gateway: a thousand idle sites."""

from __future__ import annotations

import asyncio
import random
import tempfile
import time
from collections.abc import Callable
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import grpc
from flwr.proto import fleet_pb2, heartbeat_pb2, node_pb2

from benchmarks.link.centre import Running, Site, ignore_disconnect, running
from benchmarks.support.processes import cpu_s
from benchmarks.support.report import Row
from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.envelope import DIRECT_PROTOCOL
from fl.link.identity import GATEWAY_NAME
from fl.protocol.handshake import REVISION
from tests.support.gateway.bare import BareStub


def idle_1000_sites(quick: bool) -> list[Row]:
    """Measure the CPU and memory of the gateway and SuperLink with a thousand idle sites."""
    sites, settle_s, watch_s = (100, 10, 15) if quick else (1000, 45, 60)
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name, running(Path(name) / "home", sites) as centre:
        context = get_context("spawn")
        halves = [centre.sites[start::2] for start in range(2)]
        packed = [
            [(it.site, it.node_id, it.node_public_key, it.key, it.chain, it.authorities) for it in half]
            for half in halves
        ]
        keys = [[_pem(it) for it in half] for half in halves]
        ready = [context.Event() for _ in halves]
        clients = [
            context.Process(target=_idle, args=(centre.address, one, pems, event), daemon=True)
            for one, pems, event in zip(packed, keys, ready, strict=True)
        ]
        for client in clients:
            client.start()
        for event in ready:
            assert event.wait(300), "the sites did not connect"
        time.sleep(settle_s)
        before, began = [cpu_s(pid) for pid in centre.pids()], time.monotonic()
        time.sleep(watch_s)
        passed_s = time.monotonic() - began
        used = [after - earlier for after, earlier in zip(map(cpu_s, centre.pids()), before, strict=True)]
        resident = [_resident_mib(pid) for pid in centre.pids()]
        online = sum(node.status == "online" for node in centre.control.nodes())
        assert online == sites, f"{online} of {sites} sites are online"
        poll_s = _poll_s(centre)
        for client in clients:
            client.kill()
    share, mib = sum(used) / passed_s, sum(resident)
    plain = f"{sites / 3 * poll_s * 100:.0f} % (polls every 3 s of {poll_s * 1e3:.1f} ms)"
    parts = f"SuperLink {used[0] / passed_s * 100:.1f} %, gateway {used[1] / passed_s * 100:.1f} %"
    memory = f"SuperLink {resident[0]:.0f}, gateway {resident[1]:.0f}"
    row = f"idle_{sites}_sites"
    return [
        Row(f"{row}_cpu", share * 100, "% of a core", plain, parts, "≤ 25", share <= 0.25),
        Row(f"{row}_mib", float(mib), "MiB resident", "–", memory, "≤ 1024", mib <= 1024),
    ]


def _pem(site: Site) -> bytes:
    from server.flower.certificates import private_pem

    return private_pem(site.node_key)


def _idle(address: str, packed: list[tuple[Any, ...]], pems: list[bytes], ready: Any) -> None:
    """Simulate the links of many sites, each with a long poll, heartbeats and status reports."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    sites = []
    for (name, node_id, public, key, chain, authorities), pem in zip(packed, pems, strict=True):
        node_key: Any = load_pem_private_key(pem, None)
        sites.append(Site(name, node_key, public, key, chain, authorities, node_id))
    asyncio.run(_wait(address, sites, ready))


async def _wait(address: str, sites: list[Site], ready: Any) -> None:
    connecting = asyncio.Semaphore(20)
    connected = 0

    async def run_link(site: Site) -> None:
        nonlocal connected
        credentials = grpc.ssl_channel_credentials(site.authorities, site.key, site.chain)
        options = [("grpc.ssl_target_name_override", GATEWAY_NAME), ("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.secure_channel(address, credentials, options) as opened:
            stub, node = link_pb2_grpc.LinkStub(opened), node_pb2.Node(node_id=site.node_id)
            activate = fleet_pb2.ActivateNodeRequest(public_key=site.node_public_key, heartbeat_interval=30)
            pull = fleet_pb2.PullMessagesRequest(node=node).SerializeToString()
            beat = heartbeat_pb2.SendNodeHeartbeatRequest(node=node, heartbeat_interval=30).SerializeToString()

            async def call(method: str, body: bytes, hold_s: float = 0.0) -> None:
                signed = link.FleetCall(method=method, body=body, signature=site.signature(), hold_s=hold_s)
                answer = await stub.Call(signed, timeout=60)
                assert answer.status == 200, answer

            is_connected = False
            while not is_connected:
                async with connecting:
                    with ignore_disconnect():
                        await stub.Hello(
                            link.HelloRequest(clock_s=time.time(), protocol=DIRECT_PROTOCOL, revision=REVISION)
                        )
                        await call("activate-node", activate.SerializeToString())
                        is_connected = True
            connected += 1
            if connected == len(sites):
                ready.set()

            async def every(seconds: float, do: Callable[[], Any]) -> None:
                await asyncio.sleep(random.Random(site.node_id).uniform(0, seconds))
                while True:
                    with ignore_disconnect():
                        await do()
                    await asyncio.sleep(seconds)

            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(every(0, lambda: call("pull-messages", pull, 25.0)))
                tasks.create_task(every(24, lambda: call("send-node-heartbeat", beat)))
                tasks.create_task(every(60, lambda: stub.Report(link.SiteReport(json='{"version": 1}'))))

    async with asyncio.TaskGroup() as tasks:
        for site in sites:
            tasks.create_task(run_link(site))


def _poll_s(centre: Running) -> float:
    """Return SuperLink's CPU seconds per poll for messages."""
    address, ca = centre.superlink
    stub, site, count = BareStub(address, ca), centre.sites[0], 200
    body = fleet_pb2.PullMessagesRequest(node=node_pb2.Node(node_id=site.node_id)).SerializeToString()
    before = cpu_s(centre.pids()[0])
    for _ in range(count):
        assert stub.post("fleet/pull-messages", body, site.signature()).status == 200
    used = cpu_s(centre.pids()[0]) - before
    stub.close()
    return used / count


def _resident_mib(pid: int) -> int:
    line = next(line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmRSS"))
    return int(line.split()[1]) // 1024
