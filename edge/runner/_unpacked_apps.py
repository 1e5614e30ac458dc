"""Limits the unpacked apps of a runner, which never restarts if it uses task pods."""

from __future__ import annotations

import shutil
from pathlib import Path

from edge.runner import clientapp

MAX_APPS = 32


class UnpackedApps:
    """The most recently used apps in a directory. A deleted app is unpacked again for its next task."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._digests: list[str] = []
        """The least recently used first."""

    def unpack(self, bundle: bytes, digest: str) -> clientapp.App:
        """Unpack an app as ``clientapp.unpack`` does, and delete the oldest beyond the limit."""
        app = clientapp.unpack(bundle, digest, self._directory)
        if digest in self._digests:
            self._digests.remove(digest)
        self._digests.append(digest)
        if len(self._digests) > MAX_APPS:
            self._delete(self._digests.pop(0))
        return app

    def _delete(self, digest: str) -> None:
        # Renamed first, because the remains of a failed deletion would count as unpacked.
        discarded = self._directory / f".{digest}.old"
        try:
            (self._directory / digest).rename(discarded)
        except OSError:
            return
        shutil.rmtree(discarded, ignore_errors=True)
