"""A scripted site: makes a SuperNode's calls through the gateway, one at a time under the test's control."""

from __future__ import annotations

import contextlib
import threading
import time

import grpc
from flwr.proto import fab_pb2, fleet_pb2, heartbeat_pb2, node_pb2, run_pb2

from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.envelope import DIRECT_PROTOCOL
from fl.protocol.handshake import REVISION


class Refused(Exception):
    """The gateway refused a Fleet API call."""


def hello(protocol=DIRECT_PROTOCOL, **fields):
    """Return the handshake of a current link."""
    return link.HelloRequest(**{"protocol": protocol, "revision": REVISION, "clock_s": time.time(), **fields})


class Player:
    """One site's node, over a gRPC channel."""

    def __init__(self, site, channel, stub=None):
        self.site, self.stub, self.node_id = site, stub or link_pb2_grpc.LinkStub(channel), site.node_id
        self.node = node_pb2.Node(node_id=site.node_id)
        self.greeting = hello()

    def greeted(self):
        self.stub.Hello(self.greeting, timeout=60)
        return self

    def call(self, method, request, *, hold_s=0.0, headers=None, signature=None, timeout=60):
        body = request if isinstance(request, bytes) else request.SerializeToString()
        signed = signature or self.site.signature()
        call = link.FleetCall(method=method, body=body, signature=signed, hold_s=hold_s, headers=headers or {})
        try:
            return ok(self.stub.Call(call, timeout=timeout)).body
        except grpc.RpcError as err:
            if "no handshake" not in err.details():
                raise
        return ok(self.greeted().stub.Call(call, timeout=timeout)).body  # as a link does after the gateway's restart

    def activate(self, **options):
        request = fleet_pb2.ActivateNodeRequest(public_key=self.site.node_public_key, heartbeat_interval=30)
        return fleet_pb2.ActivateNodeResponse.FromString(self.call("activate-node", request, **options)).node_id

    def heartbeat(self):
        request = heartbeat_pb2.SendNodeHeartbeatRequest(node=self.node, heartbeat_interval=30)
        body = self.call("send-node-heartbeat", request)
        return heartbeat_pb2.SendNodeHeartbeatResponse.FromString(body).success

    def pull(self, hold_s=20.0):
        """Poll once, and return the messages."""
        body = self.call("pull-messages", fleet_pb2.PullMessagesRequest(node=self.node), hold_s=hold_s)
        return list(fleet_pb2.PullMessagesResponse.FromString(body).messages_list)

    def stream(self, method, request):
        body = request if isinstance(request, bytes) else request.SerializeToString()
        call = link.FleetCall(method=method, body=body, signature=self.site.signature())
        pieces = iter(self.stub.Pull(call, timeout=120))
        first = next(pieces)
        ok(first.head)
        return b"".join([first.data, *(piece.data for piece in pieces)])

    def fab(self, run_id):
        run = run_pb2.GetRunResponse.FromString(
            self.call("get-run", run_pb2.GetRunRequest(node=self.node, run_id=run_id))
        ).run
        request = fab_pb2.GetFabRequest(node=self.node, hash_str=run.fab_hash, run_id=run_id)
        return fab_pb2.GetFabResponse.FromString(self.stream("get-fab", request)).fab


def ok(answer):
    if answer.status != 200:
        raise Refused(answer.status, answer.refusal)
    return answer


@contextlib.contextmanager
def beating(player):
    """Send heartbeats for the duration of the block."""
    ended = threading.Event()

    def beat():
        while not ended.wait(1.0):
            with contextlib.suppress(grpc.RpcError, Refused):
                player.heartbeat()

    thread = threading.Thread(target=beat)
    thread.start()
    try:
        yield player
    finally:
        ended.set()
        thread.join()


@contextlib.contextmanager
def player(centre, name):
    """A site's node through the gateway."""
    with centre.channel(name) as channel, beating(Player(centre.sites[name], channel).greeted()) as made:
        yield made
