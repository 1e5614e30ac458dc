"""An app that uses only Flower's public API. Its two halves synchronise through files, so no check depends on speed."""

import hashlib
import time

from flwr.app import ArrayRecord

TIMEOUT_S = 120


def wait_for(condition):
    deadline, pause_s = time.monotonic() + TIMEOUT_S, 0.02
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.5)  # each poll costs SuperLink CPU time
    return found


def describe(content):
    """Return the records with their order, types and exact values, as plain data."""

    def entry(record, value):
        if isinstance(record, ArrayRecord):
            return [value.dtype, list(value.shape), value.stype, hashlib.sha256(value.data).hexdigest()]
        return repr(value)

    return [
        [name, type(record).__name__, [[key, entry(record, value)] for key, value in record.items()]]
        for name, record in content.items()
    ]


def metadata_of(message):
    names = ("run_id", "message_id", "src_node_id", "dst_node_id", "reply_to_message_id", "group_id", "message_type")
    return {name: getattr(message.metadata, name) for name in (*names, "created_at", "ttl")}
