"""Many lightweight sites in one process, which put the load of complete sites on a centre.

Each has its own keys, certificate and TLS connection, keeps an ``Exchange`` stream open, fetches each run and its app,
and makes the idle calls of a SuperNode and a link. It runs the real site side of secure aggregation, with its ledger.
Instead of training, it returns a constant update of a tiny model.

python -m benchmarks.network.light_sites GATEWAY DIRECTORY
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import importlib.metadata
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import numpy as np
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from flwr.app import Message
from flwr.proto import fab_pb2, fleet_pb2, heartbeat_pb2, node_pb2, run_pb2
from google.protobuf.message import Message as Proto

from benchmarks.link.centre import Site, ignore_disconnect
from fl.arrays import Arrays, FileArrays, Layout, flat_blocks, write_arrays
from fl.flower import records
from fl.flower.grid.files import UPDATE, VECTOR
from fl.flower.wire import messages
from fl.link import envelope, keepalive, link_pb2_grpc
from fl.link import link_pb2 as link
from fl.link.identity import GATEWAY_NAME
from fl.link.report import SiteReport
from fl.policy.templates import PRESETS
from fl.protocol import round_metrics
from fl.protocol.handshake import REVISION
from fl.protocol.port import Reply, Request
from fl.secagg.storage import AUTHORITY, IDENTITY, write_private_key
from fl.updates import LocalUpdate
from fl.worker.secagg import SecureSite, answer_securely
from server.flower.certificates import private_pem

READY = "ready"
"""The file that appears in the directory when all streams are open."""
PARAMETERS = 1000
METRICS = {"loss": 1.0, "accuracy": 0.5}
MASKED_METRICS = METRICS | round_metrics.of_evaluation(100, METRICS, {}, (), 0)
HOLD_S, HEARTBEAT_S, REPORT_S = 23.0, 24.0, 60.0
CONNECTING_AT_ONCE = 20


def store(directory: Path, site: Site, authority: bytes) -> None:
    """Write an enrolled site's credentials into a subdirectory."""
    home = directory / site.site
    home.mkdir(mode=0o700, parents=True)
    assert site.identity
    write_private_key(home / IDENTITY, site.identity)
    (home / AUTHORITY).write_text(authority.hex())
    pems = [private_pem(site.node_key), site.node_public_key, site.key, site.chain, site.authorities]
    (home / "credentials.json").write_text(json.dumps([pem.decode() for pem in pems]))


class LightSite:
    """One site.

    Args:
        home: Its directory, from ``store``.
        address: The gateway.
        pool: Computes the replies, so that the event loop keeps serving all connections.
    """

    def __init__(self, home: Path, address: str, pool: ThreadPoolExecutor) -> None:
        node_key, *pems = (pem.encode() for pem in json.loads((home / "credentials.json").read_text()))
        key = load_pem_private_key(node_key, None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        self._site = site = Site(home.name, key, pems[0], pems[1], pems[2], pems[3])
        (home / "policy.toml").write_text(PRESETS["open"])
        self._home, self._pool, self._secure = home, pool, SecureSite(home, {})
        credentials = grpc.ssl_channel_credentials(site.authorities, site.key, site.chain)
        options = [("grpc.ssl_target_name_override", GATEWAY_NAME), ("grpc.use_local_subchannel_pool", 1)]
        self._stub = link_pb2_grpc.LinkStub(
            grpc.aio.secure_channel(address, credentials, [*options, *keepalive.OPTIONS])
        )
        self._runs: set[int] = set()
        self._apps: set[str] = set()
        self.is_connected = asyncio.Event()

    async def run(self, connecting: asyncio.Semaphore) -> None:
        """Connect, and answer messages until cancelled."""
        async with connecting:
            await self._activate()
            stream = self._stub.Exchange()  # type: ignore[call-arg]
            opening = link.OpenExchange(signature=self._site.signature())
            await stream.write(link.SiteFrame(open=opening, inline_bytes=envelope.INLINE_FILE_BYTES))
            first = await stream.read()
        assert first is not grpc.aio.EOF, "the gateway closed the stream"
        self.is_connected.set()
        node = node_pb2.Node(node_id=self._site.node_id)
        pull = fleet_pb2.PullMessagesRequest(node=node)
        heartbeat = heartbeat_pb2.SendNodeHeartbeatRequest(node=node, heartbeat_interval=30)
        report = link.SiteReport(json=SiteReport().to_json())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_repeat(0.0, lambda: self._call("pull-messages", pull, HOLD_S)))
            tasks.create_task(_repeat(HEARTBEAT_S, lambda: self._call("send-node-heartbeat", heartbeat)))
            tasks.create_task(_repeat(REPORT_S, lambda: self._stub.Report(report)))
            while (frame := await stream.read()) is not grpc.aio.EOF:
                refused = [it.reason for it in frame.settlements if it.outcome == link.Settlement.REFUSED]
                assert not refused, refused
                if frame.HasField("message"):
                    await stream.write(link.SiteFrame(reply=await self._answer(frame.message)))
            raise RuntimeError("the gateway closed the stream")

    async def _activate(self) -> None:
        """Negotiate the direct route and activate the node, retrying until the centre has registered it."""
        versions = {"version": importlib.metadata.version("fedfleet"), "flower": importlib.metadata.version("flwr")}
        activate = fleet_pb2.ActivateNodeRequest(public_key=self._site.node_public_key, heartbeat_interval=30)
        while True:
            with ignore_disconnect():
                hello = link.HelloRequest(
                    clock_s=time.time(), protocol=envelope.DIRECT_PROTOCOL, revision=REVISION, **versions
                )
                reply = await self._stub.Hello(hello, wait_for_ready=True)
                assert reply.protocol >= envelope.DIRECT_PROTOCOL, "the centre does not offer the direct route"
                answer = await self._call("activate-node", activate)
                if answer.status == 200:
                    self._site.node_id = fleet_pb2.ActivateNodeResponse.FromString(answer.body).node_id
                    return
            await asyncio.sleep(1.0)

    def _request(self, method: str, request: Proto, hold_s: float = 0.0) -> link.FleetCall:
        body, signature = request.SerializeToString(), self._site.signature()
        return link.FleetCall(method=method, body=body, signature=signature, hold_s=hold_s)

    async def _call(self, method: str, request: Proto, hold_s: float = 0.0) -> link.FleetAnswer:
        """Make a Fleet API call. One that an overloaded gateway cancels gets status 503, like any other to retry."""
        answer = link.FleetAnswer(status=503)
        with ignore_disconnect():
            answer = await self._stub.Call(self._request(method, request, hold_s))
        assert answer.status in (200, 503) or method == "activate-node", answer
        return answer

    async def _fetch_run(self, run_id: int) -> None:
        """Fetch a run and its app once, as the link does."""
        node = node_pb2.Node(node_id=self._site.node_id)
        while (answer := await self._call("get-run", run_pb2.GetRunRequest(node=node, run_id=run_id))).status != 200:
            await asyncio.sleep(0.5)
        digest = run_pb2.GetRunResponse.FromString(answer.body).run.fab_hash
        while digest not in self._apps:
            request = self._request("get-fab", fab_pb2.GetFabRequest(node=node, hash_str=digest, run_id=run_id))
            with ignore_disconnect():
                if [piece.head.status async for piece in self._stub.Pull(request)][0] == 200:  # noqa: RUF015
                    self._apps.add(digest)
        self._runs.add(run_id)

    async def _file(self, sent: link.Envelope, message_id: str, digest: str) -> Path:
        """Return the path of a message's file, which is inline, cached or downloaded."""
        path = self._home / digest
        if not path.exists():
            content = sent.files.get(digest)
            if content is None:
                pieces = self._stub.GetFile(link.FileAsk(message_id=message_id, digest=digest, piece_bytes=1 << 20))
                content = b"".join([piece.data async for piece in pieces])
            assert hashlib.sha256(content).hexdigest() == digest
            path.write_bytes(content)
        return path

    async def _answer(self, sent: link.Envelope) -> link.Envelope:
        metadata = messages.MessageProto.FromString(sent.head).metadata
        if metadata.run_id not in self._runs:
            await self._fetch_run(metadata.run_id)
        digests = sent.object_file.digest, messages.file_named(metadata.group_id), sent.prefetch.digest
        objects, model, _ = [await self._file(sent, metadata.message_id, it) if it else None for it in digests]
        with messages.identity(metadata.run_id, self._site.node_id):
            message = messages.assemble_message(metadata.message_id, dict(envelope.unpack(sent, objects)))
        job, _, payload = records.decode_job(message.content)
        reply, kind, attachment = await asyncio.get_running_loop().run_in_executor(
            self._pool, self._compute, job.request, payload, model
        )
        digest = hashlib.sha256(attachment).hexdigest() if kind else ""
        with messages.identity(metadata.run_id, self._site.node_id), messages.cached_object_ids():
            answer = Message(records.encode_reply(reply, kind, brief=True), reply_to=message)
            answer.metadata.group_id = messages.with_file(metadata.group_id, digest)
            parts = messages.split_message(answer)
            contents = [(object_id, item.deflate()) for object_id, item in parts.objects.items()]
        packed, object_file = envelope.pack(
            parts.head.SerializeToString(), contents, lambda it: self._home / f"{it}.up"
        )
        if kind:
            packed.files[digest] = attachment
        if object_file:
            packed.files[object_file.digest] = object_file.path.read_bytes()
        return packed

    def _compute(self, request: Request, payload: bytes, model: Path | None) -> tuple[Reply, str, bytes]:
        """Return the reply to a request, and the kind and content of its attachment."""
        name, update_P = self._site.site, np.full(PARAMETERS, 0.001, np.float32)
        if request.phase == "secagg":
            arrays: Arrays | None = FileArrays(model, "") if model else None
            update = LocalUpdate(vector_P=update_P, num_examples=100, metrics=MASKED_METRICS)
            reply = answer_securely(name, self._secure, request, payload, arrays, lambda _: update)
            return (reply, VECTOR, reply.vector.tobytes()) if isinstance(reply.vector, np.ndarray) else (reply, "", b"")
        reply = Reply(site=name, request=request, num_examples=100, metrics=METRICS)
        if request.phase not in ("initialise", "train"):
            return reply, "", b""
        weights, path = {"weight": update_P}, self._home / "update"
        write_arrays(path, Layout.of(weights), flat_blocks(weights), durable=False)
        return reply, UPDATE, path.read_bytes()


async def _repeat(every_s: float, call: Callable[[], Awaitable[object]]) -> None:
    """Make a call regularly, from a random phase, as sites that started independently do."""
    await asyncio.sleep(random.SystemRandom().uniform(0, every_s))
    while True:
        with ignore_disconnect():
            await call()
        await asyncio.sleep(every_s)


async def _main(address: str, directory: Path) -> None:
    connecting = asyncio.Semaphore(CONNECTING_AT_ONCE)
    with ThreadPoolExecutor(2) as pool:
        sites = [LightSite(home, address, pool) for home in sorted(directory.iterdir())]
        async with asyncio.TaskGroup() as tasks:
            for site in sites:
                tasks.create_task(site.run(connecting))
            for site in sites:
                await site.is_connected.wait()
            (directory / READY).touch()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_main(sys.argv[1], Path(sys.argv[2])))
