"""The ClientApp of the conformance test. It is sent in a bundle, like any other app."""

from __future__ import annotations

import dataclasses
import importlib.util
import json
import os
import stat
from typing import Any

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp

RECORD = "conformance"
MAX_ENTRIES = 10_000
"""How many of a dataset's files and directories are tried."""

app = ClientApp()


@app.query()
def query(message: Message, context: Context) -> Message:
    """Try what the message asks for, and reply with the findings."""
    question = message.content[RECORD]
    findings: dict[str, Any] = {}
    if question["path"]:
        findings["dataset"] = try_opening(str(question["path"]))
    if question["trains"]:
        findings["training"] = _try_training(requires_gpu=bool(question["requires_gpu"]))
    record = ConfigRecord({"findings": json.dumps(findings)})
    return Message(RecordDict({RECORD: record}), reply_to=message)


def try_opening(root: str) -> dict[str, Any]:
    """Open a dataset's files without reading them. The result has no names or counts, which could describe people."""
    has_readable_file = False
    error = ""
    pending = [root]
    for _ in range(MAX_ENTRIES):
        if not pending:
            break
        path = pending.pop()
        try:
            if os.path.isdir(path):
                pending += _list(path, MAX_ENTRIES - len(pending))
            else:
                os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
                has_readable_file = True
        except OSError as err:
            place = "" if path == root else " for an entry inside it"
            error = error or f"{err.strerror}{_describe_permissions(path)}{place}"
    return {"has_readable_file": has_readable_file, "error": error, "user": os.getuid(), "group": os.getgid()}


def _list(directory: str, limit: int) -> list[str]:
    paths: list[str] = []
    with os.scandir(directory) as entries:
        for entry in entries:
            if len(paths) >= limit:
                break
            if not entry.name.startswith(".") and entry.name != "lost+found":
                paths.append(entry.path)
    return paths


def _describe_permissions(path: str) -> str:
    try:
        status = os.stat(path)
    except OSError:
        return ""
    return f" (owner {status.st_uid}:{status.st_gid}, mode {stat.S_IMODE(status.st_mode):o})"


def _try_training(*, requires_gpu: bool) -> list[dict[str, Any]]:
    """Return the results of the image's self-test; none if the image is only for analyses."""
    if not requires_gpu and importlib.util.find_spec("torch") is None:
        return []
    from edge.status import selftest

    return [dataclasses.asdict(check) for check in selftest.run(require_gpu=requires_gpu)]
