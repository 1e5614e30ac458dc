"""An in-memory centre that transfers files with the gateway's own code, and counts the bytes."""

import functools
import hashlib

from flwr.proto import message_pb2

from fl.errors import RefusedError
from fl.flower.wire import metadata
from fl.flower.wire.messages import with_file
from fl.link import link_pb2 as link
from fl.link import stripes
from server.gateway import files
from server.gateway.counters import Counters
from server.gateway.nodes import Node
from server.gateway.routing.mailboxes import DirectMessage
from server.settings.gateway import GatewayConfig
from tests.support.link.fleet_centre import NODE_ID, RUN, FleetCentre


class FileCentre(FleetCentre):
    """A ``FleetCentre`` that serves and receives files as the gateway does.

    Args:
        directory: The directory for its files.
    """

    def __init__(self, directory):
        super().__init__()
        self.counters = Counters()
        self.files = files.Files(GatewayConfig(), directory, self.counters)
        self.node = Node("site-1", NODE_ID, b"")
        self.uploads = stripes.Uploads()

    def model_message(self, content, up_bytes=0, deadline_s=None, **fields):
        """Return a new message with an attached model, which the node may download. ``fields`` replace its metadata."""
        digest = hashlib.sha256(content).hexdigest()
        head = message_pb2.Message.FromString(self.message().head)
        group_id = with_file("1", digest)
        head.metadata.MergeFrom(message_pb2.Metadata(group_id=group_id, **fields))
        (self.files.directory / str(RUN)).mkdir(exist_ok=True)
        (self.files.directory / str(RUN) / digest).write_bytes(content)
        message = self._expect(head)
        message.transfer.CopyFrom(link.Transfer(down_bytes=len(content), up_bytes=up_bytes, deadline_s=deadline_s))
        return message

    def post_model(self, content):
        """Let the node download a model without sending its message; return the message's id and the digest."""
        head = metadata.parse(self.model_message(content).head)
        return head.message_id, head.attachment

    async def deliver_model(self, content=b"a model", **options):
        """Send a ``model_message``, and return it."""
        message = self.model_message(content, **options)
        await self.send(message=message)
        return message

    def expect(self, message_id):
        """Let the node answer a message."""
        self._expect(message_pb2.Message(metadata={"message_id": message_id, "run_id": RUN}))

    def _expect(self, head):
        message = link.Envelope(head=head.SerializeToString())
        self.node.mailbox.queue[head.metadata.message_id] = DirectMessage(metadata.parse(message.head), message, 0)
        return message

    def came(self, message_id, content):
        """Return whether this attachment of the reply to a message has been received."""
        digest = hashlib.sha256(content).hexdigest()
        path = self.files.directory / str(RUN) / f"{message_id}.{digest}"
        return path.exists() and path.read_bytes() == content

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
            return await self.uploads.receive(self.node.site, first.ask, data(), store)
        except RefusedError as err:
            return files.refused(err)
