"""Gives a node an unanswered message without a ServerApp, so that its site may transfer that message's files."""

import time

from flwr.proto import message_pb2

from fl.flower.wire import metadata
from fl.link import link_pb2 as link
from server.gateway.routing.mailboxes import DirectMessage


def queue_message(node, message_id, run_id, group_id=""):
    """Queue a message. Its ``group_id`` names its attachment, if it has one."""
    fields = {"message_id": message_id, "run_id": run_id, "group_id": group_id, "created_at": time.time(), "ttl": 3600}
    head = message_pb2.Message(metadata=fields).SerializeToString()
    node.mailbox.queue[message_id] = DirectMessage(metadata.parse(head), link.Envelope(head=head), len(head))
