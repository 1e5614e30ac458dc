"""Copy Flower records without serialising them, so that simulated nodes and the ServerApp share no mutable state.

The mutable parts are copied: a record's dictionary, its lists, an ``Array``'s fields and a message's metadata. An
array's data is immutable ``bytes``, so a model of any size is passed by reference.
"""

from __future__ import annotations

import copy
from typing import Any

from flwr.app import Array, ArrayRecord, Context, Error, Message, RecordDict

from fl.flower.wire.simulation import entries, make_message


def copy_records(records: RecordDict) -> RecordDict:
    """Return a copy that shares no mutable state, at the cost of a few dictionary copies."""
    owned = records.copy()
    for name, record in records.items():
        copied = record.copy()
        held = entries(copied)
        if isinstance(record, ArrayRecord):
            held.update({key: _own_array(array) for key, array in held.items()})
        else:
            held.update({key: list(value) for key, value in held.items() if isinstance(value, list)})
        entries(owned)[name] = copied
    return owned


def copy_message(message: Message) -> Message:
    """Return an independent copy of a message, including its metadata and error."""
    metadata = copy.copy(message.metadata)
    if message.has_error():
        return make_message(metadata, error=Error(message.error.code, message.error.reason))
    return make_message(metadata, content=copy_records(message.content))


def copy_context(context: Context) -> Context:
    """Return an independent copy of a context."""
    return Context(
        context.run_id,
        context.node_id,
        dict(context.node_config),
        copy_records(context.state),
        dict(context.run_config),
        context.series_id,
    )


def _own_array(array: Any) -> Array:
    # Bypass the argument validation in ``Array.__init__``. bytes(…) does not copy a bytes object.
    owned = Array.__new__(Array)
    owned.dtype, owned.shape, owned.stype, owned.data = array.dtype, array.shape, array.stype, bytes(array.data)
    return owned
