"""Build ``pull-messages`` responses as SuperLink sends them to a node."""

import hashlib

from flwr.proto import fleet_pb2, message_pb2


def tree(name, *children):
    return message_pb2.ObjectTree(object_id=hashlib.sha256(name.encode()).hexdigest(), children=children)


def mail_for(node_id, *records, message_id="m1"):
    content = tree(f"content of {message_id}", *records)
    metadata = message_pb2.Metadata(run_id=7, message_id=message_id, dst_node_id=node_id, created_at=1e9, ttl=60.0)
    return fleet_pb2.PullMessagesResponse(
        messages_list=[message_pb2.Message(metadata=metadata)],
        message_object_trees=[message_pb2.ObjectTree(object_id=message_id, children=[content])],
    ).SerializeToString()
