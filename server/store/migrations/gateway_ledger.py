"""The gateway of releases up to 0.5.0 recorded the messages that passed through SuperLink in an SQLite file."""

from __future__ import annotations

import contextlib
from pathlib import Path

FILES = ("ledger.db", "ledger.db-wal", "ledger.db-shm")
"""A backup leaves them out, because it can precede the first start of this release's gateway."""


def remove(directory: Path) -> None:
    """Delete the ledger from the gateway's directory. After a failure, the next start tries again."""
    for name in FILES:
        with contextlib.suppress(OSError):
            (directory / name).unlink()
