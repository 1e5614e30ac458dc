"""The real gateway without a SuperLink, and scripted peers for both of its ends."""

import contextlib
import hashlib
import itertools
import json
import queue
import socket
import struct
import threading
import time

import grpc
from cryptography.hazmat.primitives.asymmetric import ec
from flwr.proto import message_pb2

from fl.flower.wire import access
from fl.flower.wire.messages import with_file
from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.envelope import DIRECT_PROTOCOL
from fl.protocol.handshake import REVISION
from fl.system.machine.portable import socket_name
from fl.system.network import ports
from server.flower import certificates
from server.settings.gateway import GatewayConfig
from tests.support.centre import Authority, Registry, RunningGateway, channel, make_site

WAIT_S = 120
_numbers = itertools.count(100)
EXPECTS_RUN = "expects a run"


def digest_of(content):
    return hashlib.sha256(content).hexdigest()


class DirectCentre(contextlib.ExitStack):
    """A gateway in a thread. ``config`` are keys of ``GatewayConfig``; calls that need SuperLink get status 503."""

    def __init__(self, home, **config):
        super().__init__()
        self.home, self.authority, self.registry = home, Authority(), Registry()
        for name in ("ca", "gateway"):
            (home / name).mkdir(parents=True)
        ca, key = home / "ca" / "authorities.pem", ec.generate_private_key(ec.SECP256R1())
        ca.write_bytes(self.authority.pem)
        access.secret_file(ca).write_bytes(bytes(32))
        (home / "gateway" / "server.key").write_bytes(certificates.private_pem(key))
        (home / "gateway" / "server.crt").write_bytes(self.authority.issue(key))
        config = GatewayConfig(listen=(f"127.0.0.1:{ports.free_port()}",), **config)
        superlink_ca = certificates.create(home / "superlink-keys").ca
        self.gateway = RunningGateway(home, self.registry, f"127.0.0.1:{ports.free_port()}", superlink_ca, config)
        self.gateway.start()
        self.callback(lambda: self.gateway._thread.is_alive() and self.gateway.stop())
        self.socket = home / "gateway.sock"

    def add_site(self):
        """Admit a new site with a node ID, and return its keys."""
        number = next(_numbers)
        site = make_site(self.home / "sites" / str(number), f"site-{number}", self.authority, self.registry)
        site.node_id = number
        return site

    def link(self, site=None, **options):
        return self.enter_context(ScriptedLink(self.gateway.address, site or self.add_site(), **options))

    def serverapp(self, run_id=None):
        return self.enter_context(ScriptedServerApp(self.home, run_id or next(_numbers)))

    def restart(self):
        self.gateway.stop()
        self.gateway.start()


class ScriptedServerApp(contextlib.ExitStack):
    """A ServerApp's connection to the gateway's socket."""

    def __init__(self, home, run_id):
        super().__init__()
        self.run_id, self.directory, self._outcomes = run_id, home / "files" / str(run_id), []
        self.states = {}
        self.socket = self.enter_context(socket.socket(socket.AF_UNIX))
        self.socket.settimeout(WAIT_S)
        with socket_name(home / "gateway.sock") as name:
            self.socket.connect(name)
        self._reader = self.enter_context(self.socket.makefile("rb"))
        self.socket.sendall(json.dumps({"direct": run_id}).encode() + b"\n")

    def send(self, **fields):
        data = link.GridFrame(**fields).SerializeToString()
        self.socket.sendall(struct.pack(">I", len(data)) + data)

    def publish(self, content):
        """Put a file into the run's directory, and return its reference."""
        self.directory.mkdir(exist_ok=True)
        (self.directory / digest_of(content)).write_bytes(content)
        return link.FileRef(digest=digest_of(content), size_bytes=len(content))

    def submit(self, site, *, model=None, ttl=600.0, message_type="train", **fields):
        """Send a new message to a site, and return its envelope."""
        metadata = message_pb2.Metadata(
            run_id=self.run_id,
            message_id=digest_of(str(next(_numbers)).encode()),
            src_node_id=1,
            dst_node_id=site.node_id,
            group_id=with_file("1", self.publish(model).digest if model else ""),
            created_at=time.time(),
            ttl=ttl,
            message_type=message_type,
        )
        message = link.Envelope(head=message_pb2.Message(metadata=metadata).SerializeToString(), **fields)
        self.send(messages=[message])
        return message

    def frame(self):
        """Return the next frame that has more than states; ``None`` if the gateway has closed the connection."""
        while (frame := self._read_frame()) == link.GatewayFrame():
            pass
        return frame

    def _read_frame(self):
        if not (length := self._reader.read(4)):
            return None
        frame = link.GatewayFrame.FromString(self._reader.read(struct.unpack(">I", length)[0]))
        self.states.update(frame.states)
        frame.ClearField("states")
        return frame

    def await_state(self, message, state):
        """Wait until a message has a state."""
        while self.states.get(id_of(message)) != state:
            frame = self._read_frame()
            self._outcomes += [*frame.replies, *frame.undeliverable]

    def outcome(self):
        """Return the next reply or failure."""
        while not self._outcomes:
            frame = self.frame()
            self._outcomes += [*frame.replies, *frame.undeliverable]
        return self._outcomes.pop(0)


def id_of(envelope):
    return message_pb2.Message.FromString(envelope.head).metadata.message_id


def reply_to(message, content=b"a reply", *, update=None, head=None, **fields):
    """Build a reply that names ``update`` as its attachment. ``head`` overrides fields of its metadata."""
    original = message_pb2.Message.FromString(message.head).metadata
    metadata = {
        "run_id": original.run_id,
        "message_id": digest_of(content),
        "src_node_id": original.dst_node_id,
        "dst_node_id": original.src_node_id,
        "reply_to_message_id": original.message_id,
        "group_id": with_file("1", digest_of(update) if update else ""),
        "message_type": original.message_type,
    }
    serialised = message_pb2.Message(metadata=metadata | (head or {})).SerializeToString()
    return link.Envelope(head=serialised, **{"objects": {digest_of(content): content}} | fields)


class ScriptedLink(contextlib.ExitStack):
    """A link's connection. It says Hello and opens the stream."""

    def __init__(
        self, address, site, *, protocol=DIRECT_PROTOCOL, opens=True, revision=REVISION, version="", **options
    ):
        super().__init__()
        self.site, self.node_id = site, site.node_id
        connection = self.enter_context(channel(address, site.authorities_file, site.key_file, site.chain_file))
        self.stub = link_pb2_grpc.LinkStub(connection)
        hello = link.HelloRequest(protocol=protocol, clock_s=time.time(), revision=revision, version=version)
        self.hello = self.stub.Hello(hello, timeout=WAIT_S)
        if opens:
            self.open(**options)

    def open(self, held=(), *, signature=None, inline_bytes=0, first=None):
        """Open a new stream, and wait until the gateway confirms it."""
        self._outgoing, self._events = queue.SimpleQueue(), queue.SimpleQueue()
        opening = link.OpenExchange(signature=signature or self.site.signature(), held=held)
        self._outgoing.put(first or link.SiteFrame(open=opening, inline_bytes=inline_bytes))
        self.stream = self.stub.Exchange(iter(self._outgoing.get, None))
        self.callback(self._outgoing.put, None)
        self._split(next(self.stream), self._events)
        threading.Thread(target=self._read, args=(self.stream, self._events), daemon=True).start()

    def _read(self, stream, events):
        with contextlib.suppress(grpc.RpcError):
            for frame in stream:
                self._split(frame, events)
        events.put(stream.code())

    def _split(self, frame, events):
        if frame.expects_run:
            events.put(EXPECTS_RUN)
        for event in (*frame.settlements, *frame.ended_runs, *([frame.message] if frame.HasField("message") else [])):
            events.put(event)

    def next(self):
        """Return the next settlement, ended run or message, or the status with which the stream has ended."""
        return self._events.get(timeout=WAIT_S)

    def send(self, reply=None, **fields):
        self._outgoing.put(link.SiteFrame(reply=reply, **fields))

    def report(self, message, state, *, kept=(), **fields):
        """Report a message's state, and return the centre's answer."""
        request = link.RequestState(message_id=id_of(message), state=state, **fields)
        return self.stub.Activity(link.ActivityReport(requests=[request], kept=kept), timeout=WAIT_S)

    def download(self, message, digest, **fields):
        """Return the status and the content."""
        pieces = list(
            self.stub.GetFile(link.FileAsk(message_id=id_of(message), digest=digest, **fields), timeout=WAIT_S)
        )
        return pieces[0].state.status, b"".join(piece.data for piece in pieces)

    def upload(self, message, content, sent_bytes=None):
        ask = link.FileAsk(message_id=id_of(message), digest=digest_of(content), size_bytes=len(content))
        return self.stub.PutFile(iter([link.FilePiece(ask=ask, data=content[:sent_bytes])]), timeout=WAIT_S)


def settled(message, outcome, **fields):
    return link.Settlement(message_id=id_of(message), outcome=outcome, **fields)


def delivered(app, site, **fields):
    """Submit a message, and return it once the site has it."""
    message = app.submit(site, **fields)
    assert site.next() == message
    return message
