"""What the commands that change the owner's files and decisions share: the owner's key, and the refusal of links."""

from __future__ import annotations

import os
from pathlib import Path

from fl.errors import ConfigError
from fl.secagg.identity import Identity
from fl.secagg.storage import read_identity


def read_owner(path: Path, password_file: Path | None) -> Identity:
    """Load the owner's private key.

    Raises:
        ConfigError: If the key cannot be used, or would be read from a terminal, on which reading never ends.
    """
    if path == Path("/dev/stdin") and os.isatty(0):
        hint = "add < FILE, and give Compose's exec -T, or kubectl's only -i, because a terminal prints the key"
        raise ConfigError("--key /dev/stdin is a terminal", hint=hint)
    password = password_file.read_bytes().rstrip(b"\n") if password_file else None
    return read_identity(path, "owner", password)


def refuse_link(path: Path, *, otherwise: str = "") -> None:
    """Raise ``ConfigError`` if a file is managed elsewhere. ``otherwise`` is a further way out, for the hint."""
    if not path.is_symlink():
        return
    hint = "on Kubernetes, change the ConfigMap, the chart's values or the fleet file"
    if otherwise:
        hint += f"; {otherwise}"
    raise ConfigError(f"{path} is a symbolic link to {path.readlink()}, so it is managed elsewhere", hint=hint)
