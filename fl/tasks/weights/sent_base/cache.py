"""A directory of unpacked bases, each in a folder that is named after its digest."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from fl.errors import ConfigError
from fl.system.files.file_errors import writing
from fl.tasks.runtime.file_changes import WatchedFiles
from fl.tasks.weights.sent_base import archive
from fl.tasks.weights.sent_base.description import Description, invalid


class Cache:
    """Hashes a folder at its first use in this process, and again if a task has changed it.

    An interrupted ``add`` needs no recovery, because its folder fails that check.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory.absolute()
        self._verified: dict[str, tuple[Description, WatchedFiles]] = {}

    def find(self, digest: str, beat: Callable[[], None] = lambda: None) -> Description | None:
        """Describe a base if it is here and intact; otherwise remove what is left of it."""
        if digest in self._verified:
            description, files = self._verified[digest]
            if files.changed() is None:
                return description
            del self._verified[digest]
        try:
            return self._verify(digest, beat)
        except (OSError, ConfigError):
            self.remove(digest)
            return None

    def add(self, digest: str, fill: Callable[[Path], None], beat: Callable[[], None] = lambda: None) -> Description:
        """Store and describe the base that ``fill`` writes into an empty folder.

        Raises:
            ConfigError: If the files are invalid or have another digest.
            StorageError: If they cannot be written.
        """
        folder = self.directory / digest
        self.remove(digest)
        try:
            with writing(folder):
                folder.mkdir(mode=0o700, parents=True)
                fill(folder)
                return self._verify(digest, beat)
        except BaseException:
            self.remove(digest)
            raise

    def remove(self, digest: str) -> None:
        """Delete a base, if it is here."""
        self._verified.pop(digest, None)
        shutil.rmtree(self.directory / digest, ignore_errors=True)

    def _verify(self, digest: str, beat: Callable[[], None]) -> Description:
        folder = self.directory / digest
        files = WatchedFiles(folder)
        description = archive.describe(archive.select(folder), lambda _: beat())
        if description.digest != digest or set(os.listdir(folder)) != description.files.keys():
            raise invalid(f"does not match its digest {digest[:16]}")
        self._verified[digest] = description, files
        return description
