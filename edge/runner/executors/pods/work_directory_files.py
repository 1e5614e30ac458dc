"""Copies a run's work directory between the runner and a task pod, which has no volume that lasts.

The runner stores one archive and never unpacks it. A pod downloads the archive unless it has that version, and uploads
a new one after a task that has changed its files. The stored file's name holds the version, which the pod chooses.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import shutil
import tarfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from edge.runner.executors.warm.limits import MIB
from fl.errors import RefusedError
from fl.system.files.file_errors import writing
from fl.system.files.trees import remove_tree
from fl.tasks.runtime import work_directory
from fl.tasks.runtime.file_changes import metadata_digest

NAME = "work"
"""The archive's name in the endpoint's paths, and its key in an order and in an outcome."""

_VERSION = re.compile(r"[0-9a-f]{16}")


def offer(received: Path, inputs: dict[str, Path], limit_mib: int) -> dict[str, Any] | None:
    """Add a task's archive to its job's inputs, and return the entry for its order."""
    link = work_directory.link_beside(received)
    if not link.is_symlink():
        return None
    directory = link.readlink().parent
    version = ""
    for archive in directory.glob("content.*.tar"):
        inputs[NAME] = archive
        version = archive.name.split(".")[1]
    return {"id": directory.name, "version": version, "limit_mib": limit_mib}


def keep(upload: Path, version: object, received: Path, limit_mib: int) -> None:
    """Replace the stored archive with a pod's.

    Raises:
        RefusedError: If it is too large.
        StorageError: If it cannot be stored.
    """
    directory = work_directory.link_beside(received).readlink().parent
    if upload.stat().st_size > limit_mib * MIB:
        raise RefusedError(work_directory.too_large(limit_mib))
    if not (isinstance(version, str) and _VERSION.fullmatch(version) and directory.is_dir()):
        return  # the link has just erased the directory
    with writing(directory):
        for earlier in directory.glob("content.*.tar"):
            earlier.unlink()
        shutil.move(upload, directory / f"content.{version}.tar")


class PodCopy:
    """In a pod: the work directory of the latest run that needed one.

    Args:
        scratch: The pod's scratch directory.
    """

    def __init__(self, scratch: Path) -> None:
        self._root = scratch.absolute() / "run-files"
        self._archive = scratch / "run-files.tar"
        self._run = ""
        self._identity: tuple[str, str] | None = None
        """The directory's id, and the version that the runner has."""
        self._stamp: str | None = None
        """A digest of the files of that version."""

    def receive(
        self,
        entry: Mapping[str, Any] | None,
        run: str,
        received: Path,
        data: Path | None,
        fetch: Callable[[str, Path], None],
        release: Callable[[str], None],
    ) -> None:
        """Link an order's work directory beside its input file. ``release`` ends a run's loaded process."""
        work_directory.link_beside(received).unlink(missing_ok=True)
        if entry is None:
            return
        if self._identity != (entry["id"], entry["version"]):
            for name in filter(None, {self._run, run}):
                release(name)
            self.delete(self._run)
            if entry["version"]:
                self._download(fetch)
            self._run = run
            self._identity = entry["id"], entry["version"]
            self._stamp = metadata_digest(self._root)
        if work_directory.renew(self._root, data):
            release(run)
        work_directory.link_beside(received).symlink_to(self._root)

    def send(self, entry: Mapping[str, Any], upload: Callable[[str, Path], None]) -> str:
        """Upload the files if they have changed, and return their new version; otherwise an empty string.

        Raises:
            RefusedError: If they are too large.
        """
        stamp = metadata_digest(self._root)
        if stamp is not None and stamp == self._stamp:
            return ""
        try:
            with tarfile.open(self._archive, "w", format=tarfile.GNU_FORMAT) as archive:
                archive.add(self._root, arcname=".")
            if self._archive.stat().st_size > entry["limit_mib"] * MIB:
                self.delete(self._run)
                raise RefusedError(work_directory.too_large(entry["limit_mib"]))
            upload(NAME, self._archive)
        finally:
            self._archive.unlink(missing_ok=True)
        version = secrets.token_hex(8)
        self._identity = entry["id"], version
        self._stamp = stamp
        return version

    def delete(self, run: str) -> None:
        """Delete the files if they are this run's."""
        if run == self._run:
            self._identity = None
            with contextlib.suppress(FileNotFoundError):
                remove_tree(self._root)

    def _download(self, fetch: Callable[[str, Path], None]) -> None:
        try:
            fetch(NAME, self._archive)
            with tarfile.open(self._archive, "r:") as archive:
                # The same code wrote it in an equal pod, and it may have links to the data.
                archive.extraction_filter = lambda member, _: member
                archive.extractall(self._root)  # noqa: S202
        except tarfile.TarError:  # damaged by a power failure at the site, so the task starts without files
            self.delete(self._run)
        finally:
            self._archive.unlink(missing_ok=True)
