"""A running link between Flower's own SuperNode client and an in-memory centre."""

import asyncio
import contextlib
import dataclasses
import json
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from flwr.proto import fleet_pb2, heartbeat_pb2, node_pb2
from flwr.supercore.interceptors.http.runtime_version import RuntimeVersionHttpInterceptor
from flwr.supernode.fleet_http_client import FleetHttpClient
from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor

from edge.home import Home
from edge.link import process
from edge.owner import closed_policy
from fl.link import keepalive, link_pb2_grpc, windows
from fl.link.certificates import private_pem
from fl.link.chunks import PieceInterceptor
from fl.system.network import ports
from tests.support import centre as real
from tests.support.link.fleet_centre import NODE_ID, FleetCentre, until
from tests.support.policies import OPEN

NODE = node_pb2.Node(node_id=NODE_ID)


@dataclasses.dataclass
class World:
    """Everything that a test touches."""

    home: Home
    centre: FleetCentre
    server: Any
    centre_port: int
    authority: real.Authority
    site: real.Site
    port: int
    status: Any = None
    line: Any = None
    clients: list = dataclasses.field(default_factory=list)

    def client(self, key=None):
        """Flower's own client of the Fleet API, as a SuperNode has it."""
        key = key or self.site.node_key
        made = FleetHttpClient.from_server_address(
            f"127.0.0.1:{self.port}",
            insecure=False,
            root_certificates=self.home.local_ca.read_bytes(),
            interceptors=[
                RuntimeVersionHttpInterceptor(component_name="SuperNode"),
                NodeAuthHttpInterceptor(key, key.public_key()),
            ],
        )
        self.clients.append(made)
        return made

    def calls(self, method):
        return [call for call in self.centre.calls if call.method == method]

    async def connected(self):
        await until(lambda: self.status.centre.channel.connection is not None)


@contextlib.asynccontextmanager
async def serving(centre, authority, *, port=0, host="127.0.0.1"):
    """The centre behind TLS that wants client certificates."""
    key = ec.generate_private_key(ec.SECP256R1())
    credentials = grpc.ssl_server_credentials([(private_pem(key), authority.issue(key))], authority.pem, True)
    server = grpc.aio.server(
        interceptors=[PieceInterceptor()],
        options=[
            ("grpc.http2.min_ping_interval_without_data_ms", 5000),
            *keepalive.OPTIONS,
            *windows.OPTIONS,
        ],
    )
    link_pb2_grpc.add_LinkServicer_to_server(centre, server)
    bound = server.add_secure_port(f"{host}:{port}", credentials)
    await server.start()
    try:
        yield server, bound
    finally:
        await server.stop(0)


def make_home(path, gateways, **keys):
    """A site that has joined."""
    authority = real.Authority()
    site = real.make_site(path, "site-1", authority, real.Registry())
    lines = [f"{key} = {json.dumps(value)}" for key, value in {"id": "site-1", "gateways": gateways, **keys}.items()]
    (path / "site.toml").write_text("\n".join(lines) + "\n")
    if not (path / "policy.toml").exists():
        (path / "policy.toml").write_text(OPEN)
    closed_policy.write(Home(path), closed_policy.Record())
    return Home(path), authority, site


@contextlib.asynccontextmanager
async def world(tmp_path, *, line=None, start=True, gateways=None, centre=None, **keys):
    """A centre, and a link that is connected with it.

    Args:
        tmp_path: Parent of the site's state directory.
        line: Creates the network between the two, given the centre's port.
        start: Whether to start the link.
        gateways: Creates the gateway addresses from the port; defaults to the network's or the centre's address.
        centre: The centre, if the test created one.
        keys: Settings for ``site.toml``.
    """
    centre = centre or FleetCentre()
    centre_port = ports.free_port()
    async with contextlib.AsyncExitStack() as ends:
        between = await ends.enter_async_context(line(centre_port)) if line else None
        reached = between.port if between else centre_port
        addresses = gateways(reached) if gateways else [f"127.0.0.1:{reached}"]
        home, authority, site = make_home(tmp_path / "site", addresses, **{"longest_backoff_s": 0.5, **keys})
        server, _ = await ends.enter_async_context(serving(centre, authority, port=centre_port))
        made = World(home, centre, server, centre_port, authority, site, ports.free_port(), line=between)
        centre.issue = lambda csr: issue(authority, csr)
        if start:
            made.status = await ends.enter_async_context(link(made))
            await made.connected()
        # Close the clients first, because the link's shutdown waits for open connections.
        ends.callback(lambda: [client.close() for client in made.clients])
        yield made


@contextlib.asynccontextmanager
async def link(made):
    """Run the link in this process."""
    async with process.running(made.home, made.port) as status:
        made.status = status
        await until(lambda: ports.accepts_connections("127.0.0.1", made.port))
        yield status


def issue(authority, csr, **options):
    from fl.link import link_pb2 as wire

    request = x509.load_der_x509_csr(csr)

    class Key:
        public_key = staticmethod(request.public_key)

    chain = authority.issue(Key, uri="urn:fedfleet:site:site-1", **options)
    return wire.Certificates(transport_chain=chain, authorities=authority.pem, renew_after_s=3600)


class SuperNode:
    """What a SuperNode does, step by step, with Flower's own client."""

    def __init__(self, made):
        self.made = made
        self.http = made.client()

    async def _do(self, call, request):
        return await asyncio.to_thread(call, request)

    async def activate(self):
        public = self.made.site.node_public_key
        answer = await self._do(
            self.http.ActivateNode, fleet_pb2.ActivateNodeRequest(public_key=public, heartbeat_interval=30)
        )
        return answer.node_id

    async def pull(self):
        return await self._do(self.http.PullMessages, fleet_pb2.PullMessagesRequest(node=NODE))

    async def assert_polls(self, pulling=None):
        """Check that a long poll, by default a new one, is held until the centre's answer, and gets that answer."""
        pulling = pulling or asyncio.create_task(self.pull())
        await until(lambda: self.made.calls("pull-messages"))
        assert not pulling.done()
        self.made.centre.node_forgotten.set()
        with pytest.raises(httpx.HTTPStatusError) as caught:
            await pulling
        assert caught.value.response.status_code == 401
        self.made.centre.node_forgotten.clear()

    async def beat(self):
        request = heartbeat_pb2.SendNodeHeartbeatRequest(node=NODE, heartbeat_interval=30)
        return await self._do(self.http.SendNodeHeartbeat, request)


def read(path):
    return json.loads(Path(path).read_text())
