"""An in-memory centre that transfers files with the gateway's own code, and counts the bytes."""

import functools
import hashlib

from flwr.proto import message_pb2

from fl.errors import RefusedError
from fl.flower.wire.messages import with_file, with_sizes
from fl.link import _stripes
from fl.link import link_pb2 as link
from server.gateway import files
from server.gateway.counters import Counters
from server.gateway.nodes import Node
from server.gateway.superlink.ledger import Delivery
from server.settings.gateway import GatewayConfig
from tests.support.link.fleet_centre import NODE_ID, FleetCentre

RUN = 7


class FileCentre(FleetCentre):
    """A ``FleetCentre`` that also serves and receives files.

    Args:
        directory: The directory for its files.
    """

    def __init__(self, directory):
        super().__init__()
        self.counters = Counters()
        self.files = files.Files(GatewayConfig(), directory, self.counters)
        self.node = Node("site-1", NODE_ID, b"")
        self.uploads = _stripes.Uploads()
        self.order = []
        """The received requests in order: ``file``, or the name of a call."""

    def post_model(self, content, up_bytes=0):
        """Queue a message with an attached model; return its id and the model's digest."""
        digest = hashlib.sha256(content).hexdigest()
        message_id = self.post([b"small", digest.encode()])
        message, _ = self.mail[-1]
        message.metadata.group_id = with_file(with_sizes("1", len(content), up_bytes), digest)
        (self.files.directory / str(RUN)).mkdir(exist_ok=True)
        (self.files.directory / str(RUN) / digest).write_bytes(content)
        self.expect(message_id, message)
        return message_id, digest

    def expect(self, message_id, message=None):
        """Let the node answer a message."""
        head = (message or message_pb2.Message()).SerializeToString()
        self.node.deliveries[message_id] = Delivery(message_id, NODE_ID, RUN, 1e12, head, None)

    def came(self, message_id, content):
        """Return whether this attachment of the reply to a message has been received."""
        digest = hashlib.sha256(content).hexdigest()
        path = self.files.directory / str(RUN) / f"{message_id}.{digest}"
        return path.exists() and path.read_bytes() == content

    async def Call(self, request, context):
        self.order.append(request.method)
        return await super().Call(request, context)

    async def GetFile(self, request, context):
        try:
            async for piece in self.files.stream_download(self.node, request):
                yield piece
        except RefusedError as err:
            yield link.FilePiece(state=files.refused(err))

    async def FindFile(self, request, context):
        try:
            return self.files.find(self.node, request)
        except RefusedError as err:
            return files.refused(err)

    async def PutFile(self, request_iterator, context):
        first = await anext(request_iterator)

        async def data():
            yield first.data
            async for piece in request_iterator:
                yield piece.data

        try:
            store = functools.partial(self.files.receive_upload, self.node, first.ask)
            state = await self.uploads.receive(self.node.site, first.ask, data(), store)
        except RefusedError as err:
            return files.refused(err)
        self.order.append("file")
        return state
