"""Writes the model directory and the rollout state so that a rollback succeeds on a full volume."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
from collections.abc import Callable, Collection
from pathlib import Path

from fl.errors import ConfigError, StorageError
from fl.serving import directory
from fl.serving.drift import BINS_FILE
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import writing

RESERVE, RESERVE_BYTES = ".reserve", 128 * 1024
STAGING = ".staging"


def keep_reserve(root: Path) -> None:
    """Create a directory and, if there is room, a file in it whose space ``using_reserve`` can free."""
    with contextlib.suppress(OSError, StorageError):
        if not (root / RESERVE).exists():
            root.mkdir(parents=True, exist_ok=True)
            # Random bytes, because a compressing file system stores no zeros.
            write_atomic(root / RESERVE, secrets.token_bytes(RESERVE_BYTES), sync=False)


def using_reserve(root: Path, write: Callable[[], None]) -> None:
    """Make a small write. If it fails, delete the reserve and try again.

    Raises:
        StorageError: If it fails again.
    """
    try:
        write()
    except StorageError:
        with contextlib.suppress(OSError):
            (root / RESERVE).unlink()
        write()


def make_directory(path: Path, mode: int = 0o755) -> None:
    """Create a directory and its parents durably.

    Raises:
        StorageError: If the volume is full or not writable.
    """
    if path.is_dir():
        return
    make_directory(path.parent, mode)
    with writing(path):
        path.mkdir(mode=mode, exist_ok=True)
        sync_directory(path.parent)


class ModelVolume:
    """The writer's side of ``fl.serving.directory``. Methods that write raise ``StorageError``."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def staging(self, alias: str, number: int) -> Path:
        """Return the directory for an incomplete version, which servers ignore."""
        return self.root / STAGING / f"{alias}@{number}"

    def stage(self, alias: str, number: int, file: Path) -> Path:
        """Move a file onto this volume and sync it. The source stays if that fails."""
        staged = self.staging(alias, number) / directory.MODEL_FILE
        make_directory(staged.parent)
        try:
            try:
                file.replace(staged)
            except OSError as err:
                if err.errno != errno.EXDEV:
                    raise
                shutil.copyfile(file, staged)
            staged.chmod(0o644)  # on Kubernetes, servers may run as another user
            with staged.open("rb") as opened:
                os.fsync(opened.fileno())
            if file != staged:
                file.unlink(missing_ok=True)
        except OSError as err:
            if file != staged and file.exists():
                staged.unlink(missing_ok=True)
            raise self._error(err) from err
        return staged

    def commit(self, alias: str, number: int, staged: Path) -> None:
        """Rename a staged file to its place."""
        path = directory.model_path(self.root, alias, number)
        make_directory(path.parent)
        try:
            staged.replace(path)
            sync_directory(path.parent)
        except OSError as err:
            raise self._error(err) from err

    def is_missing(self, alias: str, number: int) -> bool:
        """Return whether a version's file is certainly gone, as after the volume was replaced."""
        try:
            directory.model_path(self.root, alias, number).stat()
        except OSError as err:
            return isinstance(err, FileNotFoundError)
        return False

    def state(self, alias: str) -> directory.State | None:
        """Return the published state, or ``None`` if it is damaged."""
        try:
            return directory.read_state(self.root, alias)
        except ConfigError:
            return None

    def publish(self, alias: str, state: directory.State) -> None:
        """Make servers serve these versions. Without any, the model is removed from them."""
        if self.state(alias) == state:
            return
        if state.versions:
            using_reserve(self.root, lambda: directory.write_state(self.root, alias, state))
            return
        try:
            (self.root / alias / directory.STATE_FILE).unlink(missing_ok=True)
        except OSError as err:
            raise self._error(err) from err

    def publish_bins(self, alias: str, text: str) -> None:
        """Give servers the bin edges for drift, if the model has a directory."""
        path = self.root / alias / BINS_FILE
        with contextlib.suppress(OSError):
            if path.read_bytes() == text.encode():
                return
        if path.parent.is_dir():
            write_atomic(path, text, sync=False)

    def prune(self, alias: str, retained: Collection[int]) -> None:
        """Delete the versions that are neither kept nor published, and the leftovers of interrupted writes."""
        if (published := self.state(alias)) is None:
            return
        numbers = {str(number) for number in (*retained, *(version.number for version in published.versions))}
        with contextlib.suppress(OSError):
            for path in list((self.root / alias).iterdir()):
                if path.name.isdigit() and path.name not in numbers:
                    shutil.rmtree(path, ignore_errors=True)
                elif path.match(".*.part") or (path.name == BINS_FILE and not numbers):
                    path.unlink()
            if not numbers:
                (self.root / alias).rmdir()

    def prune_staging(self, is_wanted: Callable[[str, int], bool]) -> None:
        """Delete the incomplete versions that will not be installed."""
        for path in list(self.root.glob(f"{STAGING}/*")):
            alias, _, number = path.name.rpartition("@")
            if not (number.isdecimal() and is_wanted(alias, int(number))):
                shutil.rmtree(path, ignore_errors=True)

    def _error(self, err: OSError) -> StorageError:
        return StorageError(
            f"cannot write to the model directory {self.root}: {err.strerror or err}",
            hint="free space on that volume, or enlarge it",
            public="the model volume is full or is not writable",
        )
