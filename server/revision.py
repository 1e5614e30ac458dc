"""The store's schema revision, for ``fl server up``, which would otherwise keep SQLAlchemy in memory for it."""

from __future__ import annotations

from pathlib import Path

from fl.system.files import Lock

REVISION = "0019"
"""The latest schema revision in ``server/store/migrations/versions``."""


def revision_lock(directory: Path, revision: str) -> Lock:
    """Return the lock by which the centre that holds a state directory declares its revision."""
    return Lock(directory / f"revision-{revision}.lock")
