"""SuperLink's state in its database, used as SuperLink's handlers use it."""

from flwr.app import Message, RecordDict
from flwr.app.message import remove_content_from_message
from flwr.app.message_type import MessageType
from flwr.server.superlink.linkstate.linkstate_factory import LinkStateFactory
from flwr.supercore.constant import NOOP_FEDERATION_ID, TaskType
from flwr.supercore.inflatable.inflatable_object import get_object_tree, no_object_id_recompute
from flwr.supercore.object_store.object_store_factory import ObjectStoreFactory
from flwr.superlink.federation.noop_federation_manager import NoOpFederationManager

from fl.flower.wire.messages import ensure_identity


def state_in(path):
    return LinkStateFactory(str(path), NoOpFederationManager(), ObjectStoreFactory(str(path))).state()


class SuperLink:
    """A run, and a node that receives messages."""

    def __init__(self, path):
        self.path = path
        self.state = state_in(path)
        self.run = self.state.create_run(None, None, "", {}, NOOP_FEDERATION_ID, None, "", TaskType.SERVER_APP)
        self.node = self.state.create_node("", "", b"key", 30.0)
        assert self.state.activate_node(self.node, 30.0)

    def store(self, message):
        message.metadata.__dict__["_run_id"] = self.run
        with no_object_id_recompute():
            message.metadata.__dict__["_message_id"] = message.object_id
            session = self.state.start_session(self.run)
            head, tree = remove_content_from_message(message), get_object_tree(message)
            stored, _ = self.state.store_message_and_object_tree(head, tree, session)
        assert stored
        return message

    def send(self, **more):
        ensure_identity()
        message = Message(RecordDict(), self.node, MessageType.QUERY, **more)
        message.metadata.__dict__["_src_node_id"] = 1
        return self.store(message).metadata.message_id

    def answer(self, message):
        message = Message(RecordDict(), reply_to=message)
        message.metadata.__dict__["_src_node_id"] = self.node
        return self.store(message)

    def given(self):
        """Pull the node's next message, as a poll would."""
        return self.state.get_message_ins(self.node, limit=1)

    def replies(self, message_id):
        return self.state.get_message_res({message_id}, self.run)
