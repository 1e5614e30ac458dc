"""The link's side of a site's inbox."""

import hashlib

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.common.config import get_fused_config_from_fab
from flwr.common.serde import run_to_proto
from flwr.proto.run_pb2 import GetRunResponse
from flwr.supercore.run import Run

from edge.home import Home
from edge.spool.datagrams import send
from edge.spool.inbox import Inbox
from fl.flower.wire import messages
from fl.flower.wire.task import ids_of, replied_id
from fl.link import envelope
from tests.support.waiting import wait_until


def run_for(fab, run_id=None, overrides=None):
    """SuperLink's description of a run of this app."""
    digest = hashlib.sha256(fab).hexdigest()
    run = Run.create_empty(run_id or int(digest[:12], 16))  # a run has one app
    run.fab_id, run.fab_version, run.fab_hash = "tests/probe", "1.0.0", digest
    run.series_id, run.override_config = run.run_id, overrides or {}
    return run


def message_for(run_id, content=None, kind="train", created_at=None):
    """A message for node 7, with its id."""
    messages.ensure_identity()
    message = Message(content or RecordDict({"question": ConfigRecord({"x": 1})}), dst_node_id=7, message_type=kind)
    message.metadata.created_at = created_at or message.metadata.created_at
    message.metadata.__dict__["_run_id"] = run_id
    message.metadata.__dict__["_message_id"] = message.object_id
    return message


class Node:
    """Puts messages into the inbox and takes replies from the outbox, as the link does."""

    def __init__(self, home):
        self.home = Home(home)
        self.inbox = Inbox(self.home)
        self.node_config = None
        """Replaces the site's node config in each new run, as if an earlier task had left it in the context."""

    def pack(self, fab, content=None, run_id=None, kind="train", created_at=None, overrides=None):
        """Store the run, the app and any object file, and return the message's envelope."""
        run = run_for(fab, run_id, overrides)
        parts = messages.split_message(message_for(run.run_id, content, kind, created_at))
        self.inbox.store_run(run.run_id, GetRunResponse(run=run_to_proto(run)).SerializeToString())
        if not self.inbox.has_app(run.fab_hash):
            self.inbox.store_app(run.fab_hash, fab)
        if self.node_config is not None and self.inbox.context(run.run_id) is None:
            run_config = get_fused_config_from_fab(fab, run)
            context = Context(run.run_id, 7, self.node_config, RecordDict(), run_config, series_id=run.series_id)
            self.inbox.store_context(run.run_id, messages.context_to_bytes(context))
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
        message = messages.assemble_message(reply_id, objects)
        if message.has_error():
            return messages.with_reason(message, envelope.reason_in(reply, message.error.reason))
        return message

    def ask(self, fab, content=None, timeout_s=60, **options):
        self.deliver(fab, content, **options)
        return self.take(timeout_s)
