"""Scenarios with a running link and an in-memory centre, and a stand-in for the runner."""

import asyncio
import functools
import inspect

from flwr.proto import message_pb2

from edge.spool import datagrams
from edge.spool.inbox import Inbox
from fl.flower.wire import heads
from fl.flower.wire.messages import with_file
from fl.link import link_pb2 as link
from tests.support.link.fleet_centre import NODE_ID, object_id
from tests.support.link.world import until, world
from tests.support.permits import permit_reply


def scenario(**keys):
    """Run an asynchronous test, whose first argument is a world with a ``FleetCentre``."""

    def decorate(test):
        @functools.wraps(test)
        def run(tmp_path, **arguments):
            async def main():
                async with world(tmp_path, **keys) as it:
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
