"""The file format of a reply that may be sent again, for ``app_state`` and ``stored_reply``."""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
from pathlib import Path

from edge.runner.state.app_state_store import Content
from edge.runner.task import clientapp
from fl.config import load, to_dict
from fl.flower.wire import messages
from fl.link import task_file
from fl.protocol.release import Release


def encode(answered: Path, reply: clientapp.SerialisedReply, release: Release | None) -> Content:
    """Return a task file with a reply's objects. A repetition costs no privacy budget, so its ε is left out."""
    described = to_dict(dataclasses.replace(release, epsilon=None, epsilon_total=None)) if release else None
    about = json.dumps({"id": messages.id_of(reply.tree), "release": described, "file": reply.file}).encode()
    entries = itertools.chain([("about", about)], reply.pieces)  # read as they are written: they may hold a model
    size_bytes = sum(map(len, task_file.encode("about", about))) + clientapp.objects_size(answered)
    return Content(size_bytes, (piece for name, data in entries for piece in task_file.encode(name, data)))


def read(path: Path) -> clientapp.StoredReply | None:
    """Read what ``encode`` returned; ``None`` if the file is missing or damaged."""
    try:
        objects = dict(task_file.read(path))
        about = json.loads(objects.pop("about"))
        if any(hashlib.sha256(data).hexdigest() != object_id for object_id, data in objects.items()):
            return None
        release = load(Release, about["release"]) if about["release"] else None
        content = messages.assemble_message(about["id"], objects).content
        return clientapp.StoredReply(content, release, file=about.get("file", ""))
    except Exception:  # the task wrote these objects, and Flower's parsers raise various errors
        return None
