"""A tiny base model for ``run.send_base``."""

import numpy as np
from safetensors.numpy import save

from fl.tasks.weights.sent_base import archive

FILES = {
    "model.safetensors": save({"weight": np.ones(3, np.float16)}),
    "config.json": b"{}",
    "chat_template.jinja": b"{{ messages }}\x1b[2J",
}


def write_base(folder):
    folder.mkdir()
    for name, content in FILES.items():
        (folder / name).write_bytes(content)
    return folder


def pack(folder, directory):
    """Store a folder's archive under its digest, and return its description."""
    chunks = []
    description = archive.describe(archive.select(folder), chunks.append)
    directory.mkdir(parents=True, exist_ok=True)
    (directory / description.digest).write_bytes(b"".join(chunks))
    return description
