"""An in-memory centre that implements link.proto, with injectable faults. A test scripts its frames.

Everything else is covered by tests/server/gateway and the tests marked ``federation``, which use the real components.
"""

import asyncio
import contextlib
import hashlib
import time

import grpc
from flwr.proto import fab_pb2, fleet_pb2, heartbeat_pb2, message_pb2, run_pb2

from fl.flower.wire.messages import with_file
from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.envelope import DIRECT_PROTOCOL, reason_in
from fl.protocol.handshake import REVISION

NODE_ID = 4711
RUN = 7
SOON_S = 30


def object_id(content):
    return hashlib.sha256(content).hexdigest()


class FleetCentre(link_pb2_grpc.LinkServicer):
    """A fake gateway for one site. It records what the link sends, and settles nothing by itself."""

    def __init__(self):
        self.revision = REVISION
        self.hellos, self.reports, self.calls = [], [], []
        self.protocol = DIRECT_PROTOCOL
        self.frames, self.stream = [], None
        self.files, self.uploads, self.file_calls = {}, {}, []
        self.upload_refusal = ""
        self.uploads_continue = asyncio.Event()
        self.uploads_continue.set()
        self.activity, self.unwanted, self.study = [], [], ""
        self.suspended = []
        self.resumable = []
        self.node_forgotten = asyncio.Event()
        """Ends the long polls with status 401."""
        self.fab = b"an app"
        self.fab_name = object_id(b"an app")
        self.denied = ""
        self.denial_metadata = ()
        self.hello_metadata = ()
        self.busy_at_hello = 0
        """Which hello fails, counted from 1."""
        self.state = "active"
        self.renew_after_s = 3600.0
        self.clock_offset_s = 0.0
        self.statuses = {}
        """Method to the status that it is answered with."""
        self.issue = None
        self.roster_version, self.roster = 0, b""
        self.renewals = 0

    # ---- what tests do ----

    @property
    def opened(self):
        return [frame.open for frame in self.frames if frame.HasField("open")]

    @property
    def answers(self):
        return [frame.reply for frame in self.frames if frame.HasField("reply")]

    async def send(self, **fields):
        await until(lambda: self.stream is not None)
        self.stream.put_nowait(link.CentreFrame(**fields))

    async def deliver(self, **options):
        """Send a new message, and return it. The options are those of ``message``."""
        message = self.message(**options)
        await self.send(message=message)
        return message

    def message(self, *, model=b"", is_inline=False, run_id=RUN, kind="train", content=b"", **fields):
        """Return a new message."""
        created_at, group = time.time(), "1"
        if model:
            self.files[object_id(model)] = model
            group = with_file(group, object_id(model))
            fields["transfer"] = link.Transfer(down_bytes=len(model), up_bytes=len(model))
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
        return link.Envelope(head=head, **{"files": files, **fields})

    async def settle(self, message, outcome, reason="", **fields):
        message_id = message_pb2.Message.FromString(message.head).metadata.message_id
        await self.send(settlements=[link.Settlement(message_id=message_id, outcome=outcome, reason=reason, **fields)])

    def end_stream(self):
        stream, self.stream = self.stream, None
        stream.put_nowait(None)

    async def error(self):
        """Wait for a reply, and return its error."""
        await until(lambda: self.answers)
        return message_pb2.Message.FromString(self.answers[-1].head).error

    async def reason(self):
        """Wait for a reply, and return its error's text with the facts in the envelope."""
        error = await self.error()
        return reason_in(self.answers[-1], error.reason)

    # ---- the protocol ----

    async def _let_in(self, context):
        if self.denied:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, self.denied, self.denial_metadata)

    async def Hello(self, request, context):
        self.hello_metadata = tuple(context.invocation_metadata())
        await self._let_in(context)
        self.hellos.append(request)
        if len(self.hellos) == self.busy_at_hello:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many calls of this site are open")
        return link.HelloReply(
            version="0.1.0",
            flower="1.41.0",
            protocol=self.protocol,
            ledger_marks="{}",
            revision=self.revision,
            clock_s=time.time() + self.clock_offset_s,
            site="site-1",
            state=self.state,
            renew_after_s=self.renew_after_s,
            roster_version=self.roster_version,
            hold_s=25,
        )

    async def Report(self, request, context):
        await self._let_in(context)
        self.reports.append(request.json)
        return link.ReportReply(
            state=self.state,
            renew_after_s=self.renew_after_s,
            roster_version=self.roster_version,
            clock_s=time.time() + self.clock_offset_s,
        )

    async def Renew(self, request, context):
        self.renewals += 1
        self.renew_after_s = 3600.0
        return self.issue(request.transport_csr)

    async def Trust(self, request, context):
        return link.TrustReply(roster=self.roster)

    async def Call(self, request, context):
        await self._let_in(context)
        self.calls.append(request)
        if status := self.statuses.get(request.method):
            return link.FleetAnswer(status=status, refusal="as the test wants it")
        body = await getattr(self, request.method.replace("-", "_"))(request)
        if self.node_forgotten.is_set():
            return link.FleetAnswer(status=401)
        return link.FleetAnswer(status=200, body=body.SerializeToString(), study=self.study)

    async def activate_node(self, request):
        return fleet_pb2.ActivateNodeResponse(node_id=NODE_ID)

    async def deactivate_node(self, request):
        return fleet_pb2.DeactivateNodeResponse()

    async def send_node_heartbeat(self, request):
        return heartbeat_pb2.SendNodeHeartbeatResponse(success=True)

    async def get_run(self, request):
        run_id = run_pb2.GetRunRequest.FromString(request.body).run_id
        return run_pb2.GetRunResponse(run=run_pb2.Run(run_id=run_id, fab_hash=self.fab_name))

    async def pull_messages(self, request):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(request.hold_s):
                await self.node_forgotten.wait()
        return fleet_pb2.PullMessagesResponse()

    async def Pull(self, request, context):
        await self._let_in(context)
        self.calls.append(request)
        assert request.method == "get-fab"
        body = fab_pb2.GetFabResponse(fab=fab_pb2.Fab(hash_str=self.fab_name, content=self.fab)).SerializeToString()
        head = link.AnswerHead(status=200, size_bytes=len(body))
        yield link.AnswerPiece(head=head, data=body[:1000])
        for start in range(1000, len(body), 100_000):
            yield link.AnswerPiece(data=body[start : start + 100_000])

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
        await self.uploads_continue.wait()
        if self.upload_refusal:
            return link.FileState(status=403, refusal=self.upload_refusal)
        self.uploads[pieces[0].ask.digest] = b"".join(piece.data for piece in pieces)
        return link.FileState(status=200, is_whole=True)


async def until(is_true, seconds=SOON_S):
    """Wait for a condition."""
    async with asyncio.timeout(seconds):
        while not is_true():
            await asyncio.sleep(0.02)
