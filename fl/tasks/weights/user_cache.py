"""The user's cache of converted weights and unpacked bases, in which an unused entry expires."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from pathlib import Path

from fl.system.installation.cache import cache_directory

RETAINED_S = 90 * 86_400.0
_ENTRY = re.compile(r".*-[0-9a-f]{32}\.safetensors|[0-9a-f]{64}|tmp\w{8}")
"""A conversion, a base, or the temporary directory of a killed process. Other files are left alone."""


def directory(name: str) -> Path:
    """Return a directory of the cache, which need not exist."""
    return cache_directory().resolve() / name


def note_use(entry: Path) -> None:
    """Postpone the expiry of an entry, which need not exist yet, and delete the expired ones beside it."""
    with contextlib.suppress(OSError):
        if entry.stat().st_mtime < time.time() - 86_400:  # rarely, because a process that uses it may watch for changes
            os.utime(entry)
    for other in entry.parent.glob("*"):
        with contextlib.suppress(OSError):  # the cache may be read-only, or another process was faster
            is_expired = other != entry and other.lstat().st_mtime < time.time() - RETAINED_S
            if not (is_expired and _ENTRY.fullmatch(other.name)):
                continue
            if other.is_dir():
                shutil.rmtree(other)
            else:
                other.unlink()
