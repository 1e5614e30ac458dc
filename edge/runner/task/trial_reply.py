"""Replaces a trial's reply with one that the runner writes, because custom code can bypass the worker."""

from __future__ import annotations

import contextlib
from pathlib import Path

from edge.runner.task import clientapp
from fl.flower import records
from fl.flower.wire import messages
from fl.flower.wire.task import Task
from fl.link import task_file
from fl.protocol import trial
from fl.protocol.port import Request
from fl.protocol.trial import Finding


def read_finding(path: Path, task: Task, request: Request) -> Finding:
    """Return the finding in a task's output file, whatever the file has."""
    with contextlib.suppress(Exception):  # the task wrote it, so it may be anything
        clientapp.check_reply(task, path)
        stored = clientapp.read_reply(path)
        if stored.failure:
            return Finding.TRAINING_FAILED
        if path.stat().st_size <= clientapp.MAX_FAILURE_REPLY_BYTES + len(stored.context or b""):
            message = messages.assemble_message(messages.id_of(stored.tree), dict(stored.pieces))
            reply = records.decode_reply("", request, message.content)
            if not (reply.failure and reply.failure.code == "malformed"):
                return trial.finding_of(reply)
    return Finding.STOPPED


def write_finding(path: Path, task: Task, request: Request, finding: Finding) -> None:
    """Write a reply with nothing else. It has no context, so that the run's next task gets the earlier one."""
    task_file.attachment_path(path).unlink(missing_ok=True)
    reply = messages.empty_reply(task.message)
    reply.content = records.encode_reply(trial.reply_with(finding, "", request))
    reply.metadata.group_id = messages.with_file(reply.metadata.group_id, "")
    clientapp.write_reply(path, reply, None)
