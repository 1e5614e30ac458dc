"""Starts a centre for benchmarks, as ``fl server up`` does, and enrols sites with keys, certificates and nodes."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import datetime
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge.enrolment.identity import Keys, request_of
from fl.flower.wire.control import Control
from fl.link import link_pb2 as link
from fl.system.network.ports import free_port
from fl.system.processes.supervision import Group
from server.home import Home
from server.processes import supervisor
from server.registry import enrolment, join_tokens
from server.registry.registrar import Registrar, init_home
from server.settings.gateway import GatewayConfig
from server.settings.server import EnrolmentConfig, ServerConfig


@dataclasses.dataclass
class Site:
    """The credentials of an enrolled site."""

    site: str
    node_key: ec.EllipticCurvePrivateKey
    node_public_key: bytes
    key: bytes
    chain: bytes
    authorities: bytes
    node_id: int = 0
    identity: Ed25519PrivateKey | None = None

    def signature(self) -> link.Signature:
        """Sign the current time, as a SuperNode does."""
        timestamp = datetime.datetime.now(datetime.UTC).isoformat()
        signed = self.node_key.sign(timestamp.encode("ascii"), ec.ECDSA(hashes.SHA256()))
        return link.Signature(
            public_key=base64.b64encode(self.node_public_key).decode(),
            timestamp=timestamp,
            signature=base64.b64encode(signed).decode(),
        )


@dataclasses.dataclass
class Running:
    """A running centre."""

    home: Home
    address: str
    control: Control
    group: Group
    sites: list[Site]

    @property
    def superlink(self) -> tuple[str, Path]:
        """Address and CA certificate of SuperLink's own port."""
        return self.home.reach()

    def pids(self) -> list[int]:
        """Process ids of SuperLink and gateway."""
        return [self.group.children[name].process.pid for name in ("superlink", "gateway")]


@contextlib.contextmanager
def running(path: Path, sites: int) -> Iterator[Running]:
    """Start a centre with ``sites`` enrolled sites, and stop it when the block exits."""
    home, address = Home(path), f"127.0.0.1:{free_port()}"
    config = ServerConfig(
        addresses=(address,),
        enrolment=EnrolmentConfig(approval="automatic"),
        gateway=GatewayConfig(listen=(address,)),
    )
    init_home(home, config, roster_authority=None)
    centre = Registrar(home)
    enrolled = [join(centre, f"site-{number + 1}") for number in range(sites)]
    with Group() as group, contextlib.ExitStack() as stack:
        supervisor.start(group, home, say=lambda line: print(line, file=sys.stderr))
        control = stack.enter_context(home.connect())
        for line in centre.apply():
            if os.environ.get("VERBOSE"):
                print(line, file=sys.stderr)
        nodes = {node.name: node.node_id for node in control.nodes()}
        for site in enrolled:
            site.node_id = nodes[site.site]
        yield Running(home, address, control, group, enrolled)
    centre.close()


def join(centre: Registrar, name: str) -> Site:
    """Enrol a site as ``fl server site invite`` and ``fl site join`` do, without the network."""
    token = join_tokens.invite(centre.enrolment, name)
    keys = Keys(
        transport=ec.generate_private_key(ec.SECP256R1()),
        node=ec.generate_private_key(ec.SECP384R1()),
        identity=Ed25519PrivateKey.generate(),
    )
    reply = enrolment.join(centre.enrolment, token.certificate, request_of(token, keys))
    assert reply.state == "approved", reply
    key = keys.transport.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    certificates = reply.certificates
    chain, authorities = certificates.transport_chain, certificates.authorities
    return Site(name, keys.node, keys.public.node, key, chain, authorities, identity=keys.identity)


@contextlib.contextmanager
def ignore_disconnect() -> Iterator[None]:
    """Ignore a call that failed with its connection, as ``edge.connection.channel`` does; the channel reconnects."""
    try:
        yield
    except grpc.aio.AioRpcError as err:
        if err.code() not in (grpc.StatusCode.CANCELLED, grpc.StatusCode.UNAVAILABLE):
            raise
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or task.cancelling():  # not by gRPC
            raise
