"""The link's side of a site's inbox, with the interface of ``tests.support.supernode.Node``."""

import hashlib

from flwr.common.serde import run_to_proto
from flwr.proto.run_pb2 import GetRunResponse

from edge.home import Home
from edge.spool.datagrams import send
from edge.spool.inbox import Inbox
from fl.flower.wire import messages
from fl.flower.wire.task import ids_of, replied_id
from fl.link import envelope
from tests.support.supernode import message_for, run_for
from tests.support.waiting import wait_until


class DirectNode:
    """Puts messages into the inbox and takes replies from the outbox, as the link does."""

    def __init__(self, home):
        self.home = Home(home)
        self.inbox = Inbox(self.home)

    def pack(self, fab, content=None, run_id=None, kind="train", created_at=None, overrides=None):
        """Store the run, the app and any object file, and return the message's envelope."""
        run = run_for(fab, run_id, overrides)
        parts = messages.split_message(message_for(run.run_id, content, kind, created_at))
        self.inbox.store_run(run.run_id, GetRunResponse(run=run_to_proto(run)).SerializeToString())
        if not self.inbox.has_app(run.fab_hash):
            self.inbox.store_app(run.fab_hash, fab)
        self.home.files.mkdir(exist_ok=True)
        objects = ((object_id, piece.deflate()) for object_id, piece in parts.objects.items())
        return envelope.pack(parts.head.SerializeToString(), objects, lambda digest: self.home.files / (digest or "x"))[
            0
        ]

    def put(self, message):
        """Put an envelope into the inbox; return its message's id."""
        self.inbox.put(message)
        message_id, _ = ids_of(message.head)
        send(self.home.runner_socket, {"inbox": message_id})
        return message_id

    def deliver(self, *arguments, **options):
        return self.put(self.pack(*arguments, **options))

    def has_reply(self):
        return bool(self.inbox.replies())

    def take(self, timeout_s=60):
        """Wait for a reply, settle it, and return it."""
        wait_until(self.has_reply, timeout_s, "no reply came")
        reply = self.inbox.replies()[0]
        reply_id, _ = ids_of(reply.head)
        objects = dict(envelope.unpack(reply, self.home.files / "up" / f"{reply_id}.{reply.object_file.digest}"))
        assert all(hashlib.sha256(content).hexdigest() == object_id for object_id, content in objects.items())
        self.inbox.settle(replied_id(reply.head))
        return messages.assemble_message(reply_id, objects)

    def ask(self, fab, content=None, timeout_s=60, **options):
        self.deliver(fab, content, **options)
        return self.take(timeout_s)
