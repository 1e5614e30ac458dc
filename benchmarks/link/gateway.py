"""Cost of the gateway: model throughput compared with SuperLink alone, and a thousand idle sites."""

from __future__ import annotations

import asyncio
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import grpc
import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict
from flwr.proto import fleet_pb2, heartbeat_pb2, node_pb2
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects

from benchmarks.link.centre import Running, Site, ignore_disconnect, running
from benchmarks.support.processes import cpu_s
from benchmarks.support.report import Row
from fl.flower.wire import fleet
from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.identity import GATEWAY_NAME
from fl.protocol.handshake import REVISION
from server.flower import fab
from tests.support.gateway.bare import BareStub
from tests.support.gateway.player import Player, beating, make_reply

APP = Path(__file__).parents[1] / "apps" / "link"
AT_ONCE = 2  # concurrent object transfers, as in Flower
LAYERS = 10


def gateway_ratio(quick: bool) -> list[Row]:
    """Compare the throughput of a download and an upload through the gateway and directly at SuperLink."""
    model_mb, rounds = (20, 2) if quick else (100, 5)
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name, running(Path(name) / "home", 2) as centre:
        out = Path(name)
        bare_site, site = centre.sites
        address, ca = centre.superlink
        stub = BareStub(address, ca, bare_site.node_id)
        with (
            channel(centre.address, site) as opened,
            beating(Player(bare_site, None, stub)) as theirs_through,
            beating(Player(site, opened).greeted()) as ours_through,
        ):
            players = {"superlink": theirs_through, "gateway": ours_through}
            players["gateway"].activate()
            players["superlink"].activate()
            config = {"out": str(out), "rounds": rounds, "sites": 2, "model-mb": model_mb}
            run_id = centre.control.start_run(fab.from_directory(APP), config)
            rates: dict[str, list[float]] = {"superlink": [], "gateway": []}
            for number in range(rounds):
                (out / f"go-{number}").touch()
                messages = {endpoint: player.wait_for_mail() for endpoint, player in players.items()}
                endpoints = list(players)
                random.Random(number).shuffle(endpoints)  # so that neither endpoint always runs with warm caches
                for endpoint in endpoints:
                    seconds = _exchange(players[endpoint], messages[endpoint], model_mb, number)
                    rates[endpoint].append(2 * model_mb / seconds)
            (out / "end").touch()
            centre.control.stop(run_id)
            stub.close()
    ours, theirs = statistics.median(rates["gateway"]), statistics.median(rates["superlink"])
    value = ours / theirs
    row = Row(
        "gateway_ratio", value, "of SuperLink's", f"{theirs:.0f} MB/s", f"{ours:.0f} MB/s here", "≥ 0.8", value >= 0.8
    )
    return [row]


def _exchange(player: Player, pulled: Any, model_mb: int, number: int) -> float:
    """Time pulling a model and pushing an update of the same size."""
    run_id = pulled[0].metadata.run_id
    began = time.monotonic()
    with ThreadPoolExecutor(AT_ONCE) as pool:
        ids = fleet.object_ids(pulled[1])
        contents = dict(zip(ids, pool.map(lambda it: player.object(run_id, it), ids), strict=True))
    player.confirm(pulled)
    took_s = time.monotonic() - began
    size = sum(map(len, contents.values()))
    assert size > model_mb * 1e6, f"received only {size} bytes"
    contents.clear()
    # Creating the update is not timed, because it is the app's work.
    values = np.random.default_rng([number, player.node_id % 2**32]).standard_normal(
        (LAYERS, model_mb * 250_000 // LAYERS)
    )
    update = ArrayRecord({f"layer-{i}": Array(row.astype(np.float32)) for i, row in enumerate(values)})
    reply = make_reply(_original(pulled), RecordDict({"arrays": update}))
    objects = {key: piece.deflate() for key, piece in get_all_nested_objects(reply).items()}
    began = time.monotonic()
    session, wanted = player.announce(reply)
    assert len(wanted) == len(objects)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        assert all(pool.map(lambda it: player.push(run_id, session, it, objects[it]), wanted))
    return took_s + time.monotonic() - began


def _original(pulled: Any) -> Any:
    from flwr.common.serde import message_from_proto
    from flwr.proto import message_pb2, recorddict_pb2

    empty = recorddict_pb2.RecordDict()
    return message_from_proto(message_pb2.Message(metadata=pulled[0].metadata, content=empty))


def channel(address: str, site: Site) -> grpc.Channel:
    """Open a site's mTLS channel to the gateway."""
    credentials = grpc.ssl_channel_credentials(site.authorities, site.key, site.chain)
    options = [("grpc.ssl_target_name_override", GATEWAY_NAME), ("grpc.max_receive_message_length", 16 * 2**20)]
    return grpc.secure_channel(address, credentials, options)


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
                        await stub.Hello(link.HelloRequest(clock_s=time.time(), protocol=2, revision=REVISION))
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
    stub, site, count = BareStub(address, ca, centre.sites[0].node_id), centre.sites[0], 200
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
