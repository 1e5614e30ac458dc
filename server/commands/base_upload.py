"""Uploads the base model of a run with ``run.send_base``; see ``fl.tasks.weights.sent_base``."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import console
from fl.config.names import printable
from fl.system.text import join_names

if TYPE_CHECKING:
    from server.client import Client


def with_uploaded_base(
    client: Client, tables: Mapping[str, Any], *, project: str | None, dry_run: bool = False
) -> dict[str, Any]:
    """Return a run file's tables with a reference in place of the absolute path in ``task.base``, if it is sent.

    Raises:
        InputError: If the base cannot be packed, or the centre does not accept it.
    """
    from fl.tasks.weights import sent_base
    from fl.tasks.weights.sent_base import local

    if not tables.get("run", {}).get("send_base") or sent_base.digest_of(tables["task"]):
        return dict(tables)
    source = Path(local.with_source(tables["task"], Path.cwd())["base"])
    with local.packed(source) as (archive, description):
        size = console.human_bytes(description.size_bytes)
        console.say(f"base model: {', '.join(description.files)} ({size}, sha256 {description.digest})")
        if source.is_dir() and (omitted := set(os.listdir(source)) - description.files.keys()):
            console.say(printable(f"note: not sent from task.base: {join_names(sorted(omitted), 10)}"))
        client.upload_file(archive, project=project, dry_run=dry_run, label="task.base")
    reference = sent_base.reference(description.digest, is_file=source.is_file())
    return {**tables, "task": {**tables["task"], "base": reference}}
