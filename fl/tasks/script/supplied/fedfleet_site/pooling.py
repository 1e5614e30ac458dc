"""Gets the values of a call of ``pooled`` from the site. ``fl.tasks.script.pooling`` is the other end.

Each call has a connection of its own. The records go to the site's process only if the run has no values yet.
"""

from __future__ import annotations

import os
from typing import Any

from . import api
from .connection import Connection, Outgoing

_names: set[str] = set()


def values_of(call: api.PooledCall) -> api.Pooled:
    """Return the run's values, or the site's own if it trains alone."""
    if api.run.has_loop:
        raise api.UsageError("pooled_late", call.name)
    if call.name in _names:
        raise api.UsageError("pooled_name", call.name)
    _names.add(call.name)
    request: dict[str, Any] = {"kind": "pooled", "name": call.name, "call": call.description(), "labels": call.labels()}
    request["is_empty"] = not call.num_rows
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        request["checksum"] = _checksum(call)
    connection = Connection()
    try:
        connection.send(request)
        answer, _ = connection.receive()
        if answer["kind"] == "send":
            _send_records(connection, call)
            answer, _ = connection.receive()
    finally:
        connection.socket.close()
    if answer["kind"] == "own":
        return call.own_values()
    _check_same(call, answer["call"])
    return call.result(answer["values"], answer["errors"])


def _send_records(connection: Connection, call: api.PooledCall) -> None:
    arrays = {f"values/{source}": call.columns_of(source) for source in call.sources()}
    arrays["people"] = call.people()
    outgoing = {name: Outgoing.of(api.block_of(array)) for name, array in arrays.items()}
    connection.send({"kind": "records", "has_groups": call.groups is not None}, outgoing)


def _checksum(call: api.PooledCall) -> list[int]:
    """Return numbers that depend on the records, but not on their order."""
    return [int(call.columns_of(source).view("uint64").sum()) for source in call.sources()]


def _check_same(call: api.PooledCall, stored: dict[str, Any]) -> None:
    """Refuse values that were computed for another call. An array without rows need not describe its columns."""
    own = call.description()
    statistics = [[argument["statistic"] for argument in it["arrays"]] for it in (own, stored)]
    if statistics[0] != statistics[1] or own["q"] != stored["q"]:
        raise api.UsageError("pooled_other", call.name)
    for statistic, argument, expected in zip(statistics[0], own["arrays"], stored["arrays"]):
        has_shape = call.num_rows or (argument["shape"] and all(argument["shape"]))
        has_names = call.num_rows or argument["digest"]
        if has_shape and argument["shape"] != expected["shape"]:
            raise api.UsageError("pooled_other", f"{call.name}, {statistic}")
        if has_names and argument["digest"] != expected["digest"]:
            raise api.UsageError("pooled_other", f"{call.name}, {statistic}")
