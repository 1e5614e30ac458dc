"""The bundle, the input file and the reply of a conformance task."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import json
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, Context, Message, RecordDict

from edge.runner.conformance import app
from edge.runner.task import clientapp
from fl.flower.wire import bundles, messages
from fl.flower.wire.task import Task
from fl.link import task_file

REFERENCE = "fedfleet_conformance:app"
PROJECT = f"""\
[project]
name = "conformance"
version = "1.0.0"
[tool.flwr.app]
publisher = "fedfleet"
[tool.flwr.app.components]
serverapp = "{REFERENCE}"
clientapp = "{REFERENCE}"
"""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """What one task tries."""

    path: Path | None = None
    """The dataset whose files it opens."""
    mount: Path | None = None
    """The only data that its pod mounts; ``None`` mounts all volumes."""
    mounts_data: bool = True
    trains: bool = False
    uses_gpu: bool = False
    requires_gpu: bool = False
    """Whether training on the CPU instead is a failure."""


@functools.cache
def bundle() -> tuple[bytes, str]:
    """Return the app's bundle and its digest."""
    source = Path(app.__file__).read_bytes()
    content = bundles.pack({"pyproject.toml": PROJECT.encode(), "fedfleet_conformance.py": source})
    return content, hashlib.sha256(content).hexdigest()


def write_input(path: Path, question: Question) -> None:
    """Write a task's input file."""
    messages.ensure_identity()
    record = ConfigRecord(
        {"path": str(question.path or ""), "trains": question.trains, "requires_gpu": question.requires_gpu}
    )
    message = Message(RecordDict({app.RECORD: record}), dst_node_id=0, message_type="query")
    parts = messages.split_message(message)
    _, digest = bundle()
    task = Task(
        task_id=0,
        run_id=0,
        node_id=0,
        is_client=True,
        digest=digest,
        message=parts.head.SerializeToString(),
    )
    context = Context(run_id=0, node_id=0, node_config={}, state=RecordDict(), run_config={})
    with contextlib.closing(task_file.Writer(path)) as writer:
        for object_id, piece in parts.objects.items():
            writer.add(clientapp.OBJECT + object_id, piece.deflate())
        clientapp.write_input(writer, task, messages.context_to_bytes(context))
        writer.finish()


def read_findings(path: Path) -> dict[str, Any]:
    """Return the findings in a task's output file."""
    reply = clientapp.read_reply(path)
    message = messages.assemble_message(messages.id_of(reply.tree), dict(reply.pieces))
    return dict(json.loads(str(message.content[app.RECORD]["findings"])))
