"""The ServerApp's two peers, SuperLink's Grid and the gateway's socket, in front of sites that answer at once."""

import contextlib
import json
import socket
import struct
import threading
from types import SimpleNamespace

from fl.flower.grid.direct_grid import DirectGrid
from fl.flower.grid.gateway_client import GatewayClient
from fl.flower.grid.object_files import ObjectFiles, open_objects
from fl.flower.wire import messages, objects
from fl.link import link_pb2 as link
from fl.link.envelope import set_reason
from fl.system.machine.portable import socket_name

RUN = 1


class Peers:
    """Use it as a context manager, which gives this process the run's identity. ``grid`` is the ``DirectGrid``.

    Args:
        directory: For the socket and the files.
        online: The sites' names, by node id.
        answer: Returns the reply to a message.
    """

    def __init__(self, directory, online, answer):
        self.run, self.online, self.answer = SimpleNamespace(run_id=RUN), online, answer
        self.directory, self.path = directory / "files" / str(RUN), directory / "gateway.sock"
        self.directory.mkdir(parents=True)
        self.received, self.prefetched, self.transfers = [], [], []
        self.app_states = {}
        """What the replies of each node say about its state."""
        self._stack = contextlib.ExitStack()

    def __enter__(self):
        listener = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        with socket_name(self.path) as name:
            listener.bind(name)
        listener.listen()
        self._stack.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
        self._stack.enter_context(messages.identity(RUN, 1))
        self.grid = self._stack.enter_context(contextlib.closing(DirectGrid(self, GatewayClient(self.path))))
        return self

    def __exit__(self, *_):
        self._stack.close()

    def get_nodes(self):
        return [SimpleNamespace(name=name, node_id=node) for node, name in self.online.items()]

    def pull_messages(self, ids):
        assert not ids, "SuperLink has no messages"
        return []

    def _accept(self, listener):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(listener.accept()[0],), daemon=True).start()

    def _serve(self, connection):
        with connection, connection.makefile("rb") as stream, contextlib.suppress(ConnectionError):
            (topic,) = json.loads(stream.readline())
            if topic != "direct":
                support = {"directory": str(self.directory.parent), "usable": list(self.online), "most_bytes": 1 << 40}
                connection.sendall(json.dumps({topic: support if topic == "files" else {}}).encode() + b"\n")
                return
            while prefix := stream.read(4):
                frame = link.GridFrame.FromString(stream.read(*struct.unpack(">I", prefix)))
                data = link.GatewayFrame(replies=map(self._reply_to, frame.messages)).SerializeToString()
                connection.sendall(struct.pack(">I", len(data)) + data)

    def _reply_to(self, envelope):
        metadata = objects.parse_head(envelope.head).metadata
        digest = envelope.object_file.digest
        with open_objects(envelope, self.directory / digest if digest else None, 1 << 30) as read:
            message = objects.with_content(metadata, objects.inflate_content(metadata.message_id, read, 1 << 30))
        if digest := envelope.prefetch.digest:
            self.prefetched.append((digest, (self.directory / digest).stat().st_size == envelope.prefetch.size_bytes))
        self.received.append(message)
        self.transfers.append(envelope.transfer)
        reply = self.answer(message)
        messages.set_id(reply, reply.object_id)
        packed = ObjectFiles().pack(reply, self.directory, {})[0]
        if reply.has_error():
            set_reason(packed, messages.reason_of(reply.error))
        if stated := self.app_states.get(metadata.dst_node_id):
            packed.app_state.CopyFrom(stated)
        return packed
