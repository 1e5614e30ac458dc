"""The paths of the files that users upload to a project, such as pretrained weights: ``models/uploads/PROJECT/SHA256``.

A file has no row in the store. It gets its name only once its digest is verified, and never changes afterwards.
"""

from __future__ import annotations

import re
from pathlib import Path

from fl.config import names
from fl.errors import InputError

DIRECTORY = "uploads"
DIGEST = re.compile("[0-9a-f]{64}")


def path_of(models: Path, project: str, digest: str) -> Path:
    """Return the path of a project's file, which need not exist. ``models`` is ``Home.models``.

    Raises:
        InputError: If the project's name or the digest is invalid.
    """
    if not DIGEST.fullmatch(digest):
        raise InputError(f"{digest[:80]!r} is not a SHA-256 in lower-case hexadecimal")
    return models / DIRECTORY / names.PROJECT.check(project) / digest


def project_of(models: Path, path: Path) -> str | None:
    """Return the project whose uploads contain a resolved path; ``None`` for any other path."""
    return path.parent.name if path.parent.parent == models.resolve() / DIRECTORY else None
