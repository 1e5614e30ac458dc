"""The files through which the link has ``fl site run`` end and erase the work of a revoked site.

=================== =============================================== ===========================================
file                created by                                      removed by
=================== =============================================== ===========================================
``revoked``         the link, when the centre states the revocation ``fl site run``, once it has erased the work
``revoked.erased``  ``fl site run``, by renaming the other          the link, when the centre admits it again
=================== =============================================== ===========================================

Both are empty, so that a full disk prevents nothing. An erasure that a kill interrupts is repeated at the next start.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from edge.home import Home
from edge.spool import standby
from fl.system.files import sync_directory
from fl.system.files.file_errors import writing


def note_revoked(home: Home) -> None:
    """Request the erasure, unless it is done; raises ``StorageError``."""
    if is_pending(home) or _erased(home).exists():
        return
    with writing(_pending(home)):
        _pending(home).touch(0o600)
        sync_directory(home.path)
    standby.notify(home)


def is_pending(home: Home) -> bool:
    """Return whether the site is revoked, and its work is not erased yet."""
    return _pending(home).exists()


def note_erased(home: Home) -> None:
    """Record the end of the erasure; raises ``StorageError``."""
    with writing(_pending(home)):
        _pending(home).replace(_erased(home))


def note_admitted(home: Home) -> None:
    """Let a later revocation erase again."""
    with contextlib.suppress(OSError):
        _erased(home).unlink()


def _pending(home: Home) -> Path:
    return home.path / "revoked"


def _erased(home: Home) -> Path:
    return home.path / "revoked.erased"
