"""Derives a task and its ``Context`` from SuperLink's description of a run, as the SuperNode does.

The SuperNode verifies a FAB's signature only with ``--trusted-entities``, which a site never passes. The runner checks
the FAB's digest and the owner's policy instead.
"""

from __future__ import annotations

import secrets

from flwr.app import Context, RecordDict
from flwr.common.config import get_fused_config_from_fab, parse_config_args
from flwr.common.serde import run_from_proto
from flwr.proto.message_pb2 import Context as ContextProto
from flwr.proto.message_pb2 import Message as MessageProto
from flwr.proto.recorddict_pb2 import RecordDict as RecordDictProto
from flwr.proto.run_pb2 import GetRunResponse
from flwr.supercore.constant import TaskType
from google.protobuf.message import DecodeError

from fl.flower.wire import messages
from fl.flower.wire.task import Task


def task_for(head: bytes, run: bytes) -> Task:
    """Return a new task for a message.

    Args:
        head: The message without its content.
        run: The body of the ``get-run`` response; empty if it is missing.
    """
    metadata, found = MessageProto.FromString(head).metadata, GetRunResponse.FromString(run).run
    return Task(
        task_id=secrets.randbits(63) + 1,
        run_id=metadata.run_id,
        node_id=metadata.dst_node_id,
        is_client=found.primary_task_type != TaskType.AGENT_APP,
        digest=found.fab_hash,
        message=MessageProto(metadata=metadata, content=RecordDictProto()).SerializeToString(),
    )


def first_context(task: Task, run: bytes, bundle: bytes, node_config: str) -> bytes:
    """Return the serialised context of a run's first task.

    Args:
        task: The task.
        run: The body of the ``get-run`` response.
        bundle: The run's FAB, whose configuration the run's overrides are applied to.
        node_config: The site's node config, in the syntax of the SuperNode's ``--node-config``.

    Raises:
        ValueError: If the FAB or the overrides are invalid.
    """
    parsed = parse_config_args([node_config])
    try:
        found = run_from_proto(GetRunResponse.FromString(run).run)
        run_config = get_fused_config_from_fab(bundle, found)
    except Exception as err:  # the centre may send anything, and Flower's parsers raise various errors
        raise ValueError(str(err)[:300]) from err
    context = Context(task.run_id, task.node_id, parsed, RecordDict(), run_config, series_id=found.series_id)
    return messages.context_to_bytes(context)


def with_only_record(context: bytes, name: str) -> bytes:
    """Return a context whose state has only one record, so that deserialising it is cheap.

    Raises:
        ValueError: If the bytes are not a context.
    """
    try:
        items = ContextProto.FromString(context).state.items
    except DecodeError:
        raise ValueError("not a serialised context") from None
    return bytes(ContextProto(state=RecordDictProto(items=[i for i in items if i.key == name])).SerializeToString())
