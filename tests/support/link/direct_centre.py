"""An in-memory centre with the direct route, whose frames a test scripts, and a stand-in for the runner."""

import asyncio
import functools
import inspect
import time

from flwr.proto import message_pb2

from edge.spool import datagrams
from edge.spool.inbox import Inbox
from fl.flower.wire import heads
from fl.flower.wire.messages import with_file, with_sizes
from fl.link import link_pb2 as link
from tests.support.link.fleet_centre import NODE_ID, FleetCentre, object_id
from tests.support.link.world import until, world
from tests.support.permits import permit_reply

RUN = 7


class DirectCentre(FleetCentre):
    """A ``FleetCentre`` with protocol 3. It records what the link sends, and settles nothing by itself."""

    def __init__(self):
        super().__init__()
        self.protocol = 3
        self.frames, self.stream = [], None
        self.files, self.uploads, self.file_calls = {}, {}, []
        self.upload_refusal = ""
        self.activity, self.unwanted, self.study = [], [], ""
        self.suspended = []
        self.resumable = []

    @property
    def opened(self):
        return [frame.open for frame in self.frames if frame.HasField("open")]

    @property
    def answers(self):
        return [frame.reply for frame in self.frames if frame.HasField("reply")]

    async def send(self, **fields):
        await until(lambda: self.stream is not None)
        self.stream.put_nowait(link.CentreFrame(**fields))

    async def deliver(self, *, model=b"", is_inline=False, run_id=RUN, kind="train", content=b"", **fields):
        """Send a new message, and return it."""
        created_at, group = time.time(), "1"
        if model:
            self.files[object_id(model)] = model
            group = with_file(with_sizes(group, len(model), len(model)), object_id(model))
        metadata = message_pb2.Metadata(
            run_id=run_id,
            message_id=object_id(repr(created_at).encode()),
            src_node_id=1,
            dst_node_id=NODE_ID,
            ttl=3600,
            created_at=created_at,
            message_type=kind,
            group_id=group,
        )
        if content:
            fields["objects"] = {metadata.message_id: f"Message {object_id(content)} 0\0".encode()}
        files = {object_id(model): model} if is_inline else {}
        head = message_pb2.Message(metadata=metadata).SerializeToString()
        message = link.Envelope(head=head, **{"files": files, **fields})
        await self.send(message=message)
        return message

    async def settle(self, message, outcome, reason="", **fields):
        await self.send(
            settlements=[link.Settlement(message_id=id_of(message), outcome=outcome, reason=reason, **fields)]
        )

    def end_stream(self):
        stream, self.stream = self.stream, None
        stream.put_nowait(None)

    async def error(self):
        """Wait for a reply, and return its error."""
        await until(lambda: self.answers)
        return message_pb2.Message.FromString(self.answers[-1].head).error

    async def Hello(self, request, context):
        reply = await super().Hello(request, context)
        reply.protocol, reply.ledger_marks = min(request.protocol, self.protocol), "{}"
        return reply

    async def Call(self, request, context):
        answer = await super().Call(request, context)
        answer.study = answer.study or self.study
        return answer

    async def Activity(self, request, context):
        self.activity.append(request)
        unwanted = [work.run_id for work in request.kept if work.run_id in self.unwanted]
        return link.ActivityReply(unwanted=unwanted, suspended=self.suspended, resumable=self.resumable)

    async def Exchange(self, request_iterator, context):
        async def read():
            async for frame in request_iterator:
                self.frames.append(frame)

        self.frames.append(await anext(request_iterator))
        stream = self.stream = asyncio.Queue()
        reading = asyncio.create_task(read())
        try:
            while (frame := await stream.get()) is not None:
                yield frame
        finally:
            reading.cancel()
            if self.stream is stream:
                self.stream = None

    async def GetFile(self, request, context):
        self.file_calls.append("get")
        if (content := self.files.get(request.digest)) is None:
            yield link.FilePiece(state=link.FileState(status=403, refusal="no such file"))
        else:
            yield link.FilePiece(state=link.FileState(size_bytes=len(content)), data=content[request.offset :])

    async def FindFile(self, request, context):
        self.file_calls.append("find")
        return link.FileState(status=200, is_whole=request.digest in self.uploads)

    async def PutFile(self, request_iterator, context):
        self.file_calls.append("put")
        pieces = [piece async for piece in request_iterator]
        if self.upload_refusal:
            return link.FileState(status=403, refusal=self.upload_refusal)
        self.uploads[pieces[0].ask.digest] = b"".join(piece.data for piece in pieces)
        return link.FileState(status=200, is_whole=True)


def scenario(**keys):
    """Run an asynchronous test, whose first argument is a world with a ``DirectCentre``."""

    def decorate(test):
        @functools.wraps(test)
        def run(tmp_path, **arguments):
            async def main():
                async with world(tmp_path, centre=DirectCentre(), **keys) as it:
                    await test(it, **arguments)

            asyncio.run(main())

        first, *rest = inspect.signature(test).parameters.values()
        run.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *rest])
        return run

    return decorate


def id_of(message):
    return heads.pending_message(message.head).message_id


async def arrived(home, message):
    """Wait until a message is in the inbox."""
    await until(lambda: Inbox(home).has_message(id_of(message)))


async def answer(home, message, update=b"", *, notify=True, is_permitted=True):
    """Answer a message as the runner does, and return the path of the reply's attachment."""
    await arrived(home, message)
    head = message_pb2.Message.FromString(message.head)
    head.metadata.reply_to_message_id, head.metadata.message_id = id_of(message), object_id(message.head)
    head.metadata.src_node_id, head.metadata.dst_node_id = NODE_ID, 1
    head.metadata.group_id = with_file("1", object_id(update) if update else "")
    path = home.files / "up" / f"{head.metadata.message_id}.{object_id(update)}"
    if update:
        path.write_bytes(update)
    if is_permitted:
        permit_reply(home, id_of(message), head.metadata.message_id)
    Inbox(home).answer(id_of(message), link.Envelope(head=head.SerializeToString()))
    if notify:
        datagrams.send(home.link_socket, {"reply": id_of(message)})
    return path
