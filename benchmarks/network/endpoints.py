"""The two ends of a benchmarked file transfer: the real gateway in its own process, and the link's transfer code.

The gateway's process also runs the baseline, a TLS 1.3 socket that sends a file, or hashes and stores one.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import logging
import multiprocessing
import os
import socket
import ssl
import struct
import threading
import time
from collections.abc import AsyncIterator, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil

from edge.connection.centre import CentreClient
from edge.connection.channel import Channel
from edge.connection.files import Files
from edge.connection.limits import Limits
from edge.connection.signing import NodeKey
from edge.enrolment import identity
from edge.home import Home
from edge.spool import datagrams
from fl.flower.grid.files import ServerBlobStore
from fl.flower.wire.messages import with_file
from fl.link.files import PIECE_BYTES, PartialFile
from fl.link.identity import GATEWAY_NAME
from fl.policy.reloading import PolicyFile
from fl.system.machine import memory
from server.flower import certificates
from server.gateway.process import Gateway
from server.registry.join_tokens import invite
from server.settings.gateway import GatewayConfig
from tests.support import members
from tests.support.gateway.queued import queue_message

RUN = 7
REQUEST = struct.Struct("?Q")
"""The baseline's request: whether it is an upload, and the size."""


def write_payload(path: Path, size_bytes: int) -> str:
    """Write a file of new content, and return its digest."""
    block, digest = os.urandom(PIECE_BYTES), hashlib.sha256()
    with path.open("wb") as file:
        for offset in range(0, size_bytes, len(block)):
            digest.update(block[: size_bytes - offset])
            file.write(block[: size_bytes - offset])
    return digest.hexdigest()


def send_file(stream: ssl.SSLSocket, path: Path) -> None:
    """Send a file over the baseline's connection."""
    buffer = memoryview(bytearray(PIECE_BYTES))
    with path.open("rb", buffering=0) as file:
        while size := file.readinto(buffer):
            stream.sendall(buffer[:size])


def receive_file(stream: ssl.SSLSocket, size_bytes: int, path: Path | None) -> None:
    """Receive a file over the baseline's connection. With a path, hash it and replace the previous file."""
    buffer, digest = memoryview(bytearray(PIECE_BYTES)), hashlib.sha256()
    if path:
        path.unlink(missing_ok=True)
    with path.open("wb", buffering=0) if path else contextlib.nullcontext() as file:
        while size_bytes:
            chunk, filled = buffer[:size_bytes], 0
            while filled < len(chunk):
                if not (size := stream.recv_into(chunk[filled:])):
                    raise EOFError
                filled += size
            if file:
                digest.update(chunk)
                file.write(chunk)
            size_bytes -= filled


class _Server:
    """The gateway's process. ``Centre.call`` runs its public methods."""

    def __init__(self, directory: Path, host: str) -> None:
        self._directory, self._host, self._stores = directory, host, False
        self._registrar = members.make_centre(directory / "server")
        self._registrar.refresh()
        self._files = self._registrar.home.path / "files" / str(RUN)
        self._blob_store = ServerBlobStore()
        self._blob_store._directory = self._files

    async def run(self, pipe: Connection) -> None:
        home, authorities = self._registrar.home, self._registrar.home.gateway / "authorities.pem"
        with socket.socket() as superlink, socket.create_server((self._host, 0)) as bare:
            superlink.bind(("127.0.0.1", 0))  # refuses connections: file transfers do not involve SuperLink
            self._gateway = Gateway(
                GatewayConfig(listen=(f"{self._host}:0",)),
                self._registrar,
                home=home.path,
                authorities=authorities,
                superlink=f"127.0.0.1:{superlink.getsockname()[1]}",
                superlink_ca=certificates.create(home.path / "superlink-keys").ca,
            )
            threading.Thread(target=self._serve_bare, args=(bare,), daemon=True).start()
            async with self._gateway.running():
                self._files.mkdir(parents=True)
                pipe.send((self._gateway.ports[0], bare.getsockname()[1], authorities))
                while command := await asyncio.to_thread(pipe.recv):
                    pipe.send(getattr(self, command[0])(*command[1:]))

    def _serve_bare(self, listener: socket.socket) -> None:
        context, keys = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), self._registrar.home.gateway
        context.load_cert_chain(keys / "server.crt", keys / "server.key")
        while True:
            with context.wrap_socket(listener.accept()[0], server_side=True) as stream:
                stream.sendall(b"1")
                while request := stream.recv(REQUEST.size):
                    is_upload, size_bytes = REQUEST.unpack(request)
                    if is_upload:
                        receive_file(stream, size_bytes, self._directory / "bare" if self._stores else None)
                        stream.sendall(b"1")
                    else:
                        send_file(stream, self._model)

    def invite(self, site: str) -> Any:
        return invite(self._registrar.enrolment, site)

    def publish(self, size_bytes: int) -> str:
        """Replace the run's model, and return the digest of the new one."""
        for path in self._files.glob("?" * 64):
            path.unlink()
        digest = write_payload(self._files / "new", size_bytes)
        self._model = (self._files / "new").rename(self._files / digest)
        return digest

    def deliver(self, message_id: str, digest: str) -> None:
        """Give every connected site a message that names the model, and that it may answer with an upload."""
        for node in self._gateway.nodes:
            queue_message(node, f"{message_id}-{node.site}", RUN, with_file("1", digest))

    def recycle_uploads(self) -> None:
        """Do with the previous upload what the ServerApp does after a round."""
        self._blob_store.recycle(list(self._files.glob("*-*.*")))

    def store_bare(self, stores: bool) -> None:
        self._stores = stores

    def slow_down_disk(self, bytes_per_s: float) -> None:
        """Limit the rate of all uploads' writes together."""
        write, lock = PartialFile.write, threading.Lock()

        def slow_write(file: PartialFile, piece: bytes) -> None:
            with lock:
                time.sleep(len(piece) / bytes_per_s)
            write(file, piece)

        PartialFile.write = slow_write  # type: ignore[method-assign,assignment]

    def cpu_s(self) -> float:
        return time.process_time()


def _serve(directory: Path, host: str, pipe: Connection) -> None:
    memory.reuse_buffers()
    logging.getLogger("server").setLevel(logging.ERROR)  # it warns about the absent SuperLink
    with contextlib.redirect_stderr(io.StringIO()), contextlib.redirect_stdout(io.StringIO()):
        server = _Server(directory, host)
    asyncio.run(server.run(pipe))


class Centre:
    """The handle of the gateway's process; see ``running_centre``."""

    def __init__(self, directory: Path, host: str, pipe: Connection, pid: int) -> None:
        self.directory, self._host, self._pipe, self.process = directory, host, pipe, psutil.Process(pid)
        self.port, self.bare_port, self._authorities = pipe.recv()

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of ``_Server``."""
        self._pipe.send((method, *arguments))
        return self._pipe.recv()

    def enrol(self, site: str) -> Home:
        """Enrol a site, and return its state directory."""
        home = Home(self.directory / site)
        identity.join(members.at(self.call("invite", site), self.port), home, say=lambda _: None)
        return home

    def connect_bare(self, host: str, port: int) -> ssl.SSLSocket:
        """Open a connection to the baseline."""
        context = ssl.create_default_context(cafile=self._authorities)
        stream = context.wrap_socket(socket.create_connection((host, port)), server_hostname=GATEWAY_NAME)
        stream.recv(1)
        return stream


@contextlib.contextmanager
def running_centre(directory: Path, host: str = "127.0.0.1") -> Iterator[Centre]:
    """Run the gateway and the baseline's server for the duration of the block."""
    memory.reuse_buffers()  # this process is the link
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_serve, args=(directory, host, theirs))
    process.start()
    theirs.close()
    try:
        yield Centre(directory, host, ours, process.pid or 0)
    finally:
        process.kill()
        process.join()


class Link:
    """The link's channel and file transfers; see ``running_link``."""

    def __init__(self, home: Home, runner: socket.socket) -> None:
        self.home, self._runner = home, runner
        self.channel = Channel(home, home.site(), on_message=lambda _: None)
        limits = Limits(PolicyFile(home.policy), home.usage)
        self.files = Files(
            home.files, CentreClient(self.channel, NodeKey(home.node_key), limits), runner=home.runner_socket
        )

    async def download(self, message_id: str, digest: str) -> None:
        """Download a model, and wait for the link's notification as the runner does."""
        self.files.prefetch(f"{message_id}-{self.home.path.name}", digest)
        notification = await asyncio.get_running_loop().sock_recv(self._runner, 4096)
        assert b'"here"' in notification, notification

    def write_update(self, size_bytes: int) -> Path:
        """Write a file for ``upload``."""
        path = self.home.files / "up" / "new"
        return path.rename(path.with_name(f"reply.{write_payload(path, size_bytes)}"))

    async def upload(self, message_id: str, path: Path) -> None:
        """Upload a file, and keep it."""
        is_first_attempt = True
        while not await self.files.send(f"{message_id}-{self.home.path.name}", path, is_first_attempt=is_first_attempt):
            is_first_attempt = False
            await asyncio.sleep(1)


@contextlib.asynccontextmanager
async def running_link(home: Home, address: str) -> AsyncIterator[Link]:
    """Connect a site to a gateway address for the duration of the block."""
    home.site_file.write_text(f'id = "{home.path.name}"\ngateways = ["{address}"]\n')
    with (
        contextlib.closing(datagrams.NotificationSocket(home.runner_socket)) as notifications,
        socket.fromfd(notifications.fileno(), socket.AF_UNIX, socket.SOCK_DGRAM) as runner,
    ):
        runner.setblocking(False)
        link = Link(home, runner)
        connecting = asyncio.create_task(link.channel.run())
        try:
            async with link.channel.calling(60):
                pass
            yield link
        finally:
            connecting.cancel()
            await asyncio.wait([connecting])
