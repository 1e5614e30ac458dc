"""Reads and redacts the errors and warnings in a task's output file, reads its figures, and adds its times.

This works on the serialised reply, so that it covers run files and Flower apps alike.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Any, BinaryIO

from edge.runner.task import clientapp
from fl.disclosure import without_row_numbers
from fl.flower import records
from fl.flower.node import STAGE_RECORD
from fl.flower.wire import messages
from fl.flower.wire.task import Task
from fl.link import task_file
from fl.protocol import time_parts
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.texts import PROBLEMS, redacted, texts_of

_FAILURE_KEYS = {"reply": "failure_reason", STAGE_RECORD: "failure"}
"""The records in which a run file's task and the mods reply, each with the key of its failure."""
NOT_FROM_RECORDS = (
    *("columns", "min_cell", "output-control", "row-rule", "max_clip", "buffers", "requirements"),
    *("device", "precision", "micro_batch_size", "out_of_memory", "peak_memory_bytes", "wall_s", "cpu_s", "energy_j"),
    time_parts.TRANSFER_S,
)
"""The keys of ``Reply.report`` that describe the run file, the policy or the machine. Any other key is logged."""
_LABELS = {
    records.NUM_EXAMPLES: "number of examples",
    "rows": "number of rows",
    "people": "number of people",
    "missing": "numbers of missing values",
    "is_idle": "update is zero",
    "samples_per_s": "examples per second",
    time_parts.TIMES: "seconds",
}
_MAX_RECORD_BYTES = 64 << 20
_MAX_EXTENDED_BYTES = 4 << 20
_ANY_REQUEST = Request(phase="evaluate", round=0, attempt=0, seed=0)


def read(path: Path) -> list[str]:
    """Return the texts in the records of a reply."""
    return [text for reply in _replies(path).values() for text in texts_of(reply)]


def read_figures(path: Path) -> list[str]:
    """Return the counts, metrics and checksums that the centre can read in a reply, each as ``name = value``."""
    found, reply_id = list[tuple[str, object]](), messages.id_of(clientapp.read_reply(path).tree)
    # An app's own record may have the same name, and any content.
    with path.open("rb") as file, contextlib.suppress(ValueError, TypeError, AttributeError, RecursionError):
        objects = _Objects(file)
        record = dict[str, Any](messages.config_record(reply_id, objects, "reply") or {})
        separate = (messages.metric_record(reply_id, objects, name) for name in ("metrics", "sums"))
        metrics, sums = json.loads(record[records.BRIEF]) if records.BRIEF in record else separate
        found += [item for item in metrics.items() if item != (records.NUM_EXAMPLES, 0)]
        omitted = (*NOT_FROM_RECORDS, *PROBLEMS)  # the last are texts
        found += [item for item in json.loads(record.get("report", "{}")).items() if item[0] not in omitted]
        fingerprint, _ = records.read_data(record)
        found += [
            ("data checksum", fingerprint if {":", "~"} & set(fingerprint) else None),
            ("metric sums", dict(sums) or None),
        ]
    return [f"{_LABELS.get(name, name)} = {value}" for name, value in found if value is not None]


def redact(path: Path, task: Task) -> None:
    """Rewrite a reply if one of its texts has a row number.

    Raises:
        ValueError: If the reply cannot be deserialised. The text may leave the site.
        StorageError: If the write fails.
    """
    stored, replies = clientapp.read_reply(path), _replies(path)
    texts = [stored.failure, *(text for reply in replies.values() for text in texts_of(reply))]
    if all(text == without_row_numbers(text) for text in texts):
        return
    _rewrite(path, task, {name: redacted(reply) for name, reply in replies.items()})


def extend_report(path: Path, task: Task, keys: Mapping[str, Any]) -> None:
    """Add keys to a reply's report, unless the task has withheld its report, or a large update is inside the message.

    An evaluation or a masked update has no report of its own, and the time of its download depends on no record.

    Raises:
        ValueError: If the reply cannot be deserialised. The text may leave the site.
        StorageError: If the write fails.
    """
    if not keys or path.stat().st_size > _MAX_EXTENDED_BYTES:
        return
    reply = _replies(path).get("reply")
    if reply and isinstance(reply.report, dict) and ("wall_s" in reply.report or time_parts.TRANSFER_S in keys):
        _rewrite(path, task, {"reply": dataclasses.replace(reply, report={**reply.report, **keys})})


def _rewrite(path: Path, task: Task, replies: Mapping[str, Reply]) -> None:
    """Replace the texts and the report in each of a reply's records, or redact an error reply."""
    stored = clientapp.read_reply(path)
    try:
        original = messages.assemble_message(messages.id_of(stored.tree), dict(stored.pieces))
        context = messages.context_from_bytes(stored.context) if stored.context else None
    except Exception as err:  # the task wrote these objects, so they may be anything
        raise ValueError("it is malformed") from err
    if original.has_error():
        reason = dataclasses.replace(stored.reason, text=without_row_numbers(stored.failure))
        message = messages.error_reply(task.message, original.error.code, reason)
    else:
        message = messages.empty_reply(task.message)
        message.content, message.metadata.group_id = original.content, original.metadata.group_id
        for name, reply in replies.items():
            _encode(message.content.config_records[name], _FAILURE_KEYS[name], reply)
    clientapp.write_reply(path, message, context)


class _Objects(dict[str, bytes]):
    """Reads a reply's objects on demand, because they may include a model."""

    def __init__(self, file: BinaryIO) -> None:
        self._file, self._places = file, {name: (size, offset) for name, offset, size in task_file.index(file)}

    def __missing__(self, object_id: str) -> bytes:
        size, offset = self._places[clientapp.OBJECT + object_id]
        return os.pread(self._file.fileno(), size, offset) if size <= _MAX_RECORD_BYTES else b""


def _replies(path: Path) -> dict[str, Reply]:
    """Return the texts of each record, as a reply without a result."""
    found, reply_id = {}, messages.id_of(clientapp.read_reply(path).tree)
    with path.open("rb") as file:
        objects = _Objects(file)
        for name, failure_key in _FAILURE_KEYS.items():
            if record := messages.config_record(reply_id, objects, name):
                # An app's own record may have the same name, and any content.
                with contextlib.suppress(ValueError, TypeError, AttributeError, RecursionError):
                    reply = _decode(record, failure_key)
                    if all(isinstance(text, str) for text in texts_of(reply)):
                        found[name] = reply
    return found


def _decode(record: Mapping[str, Any], failure_key: str) -> Reply:
    _, warnings = records.read_data(record)
    failure = Failure(code="task_failed", reason=record[failure_key]) if failure_key in record else None
    report = json.loads(record.get("report", "{}"))
    return Reply(site="", request=_ANY_REQUEST, failure=failure, report=report, warnings=tuple(warnings))


def _encode(record: MutableMapping[str, Any], failure_key: str, reply: Reply) -> None:
    if reply.failure:
        record[failure_key] = reply.failure.reason
    if reply.report:
        record["report"] = json.dumps(reply.report)
    if reply.warnings:
        fingerprint, _ = records.read_data(record)
        record[records.DATA] = json.dumps([fingerprint, reply.warnings])
