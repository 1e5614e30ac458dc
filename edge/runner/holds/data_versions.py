"""Stores the digests of the versions of each dataset that the site has answered from, under ``data-versions/``.

::

    .key                        the key of all digests
    DATASET/VERSION.answered    a version behind an exact answer, with the first answer as its modification time
    DATASET/VERSION.seen        the latest version, until it is answered from
    DATASET/latest.json         a cache: that version's files, and its comparisons with the others

Only the owner deletes an answered version. A version is compared with those of all datasets, because the same people
may return under another name or path.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import shutil
from collections.abc import Callable, Collection
from pathlib import Path

from edge.home import Home
from edge.runner.state.site_state import UNNAMED_DATASET
from fl.data.versions import comparison, digests
from fl.errors import RefusedError
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import writing

DIRECTORY = "data-versions"
KEY_BYTES = 32


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StoredVersions:
    """The digests of one dataset, which may have been removed since."""

    dataset: str
    """Empty at a site that declares none."""
    path: Path
    versions: int
    size_bytes: int
    used_s: float


def stored(home: Home) -> list[StoredVersions]:
    """Return the datasets that have digests."""
    found = []
    for path in sorted((home.path / DIRECTORY).glob("*/")):
        with contextlib.suppress(OSError):  # the runner is writing
            sizes = [file.stat().st_size for file in path.iterdir() if file.suffix in (".answered", ".seen")]
            dataset = "" if path.name == UNNAMED_DATASET else path.name
            used_s = path.stat().st_mtime
            found.append(
                StoredVersions(dataset=dataset, path=path, versions=len(sizes), size_bytes=sum(sizes), used_s=used_s)
            )
    return found


def forget(home: Home, dataset: str) -> None:
    """Erase a dataset's digests, and with the last ones the key; raises ``StorageError``."""
    datasets = stored(home)
    for versions in datasets:
        if versions.dataset == dataset:
            path = versions.path if len(datasets) > 1 else versions.path.parent
            with writing(path):
                shutil.rmtree(path)


@dataclasses.dataclass(slots=True, kw_only=True)
class _Latest:
    stamp: str = ""
    version: str = ""
    files: list[str] = dataclasses.field(default_factory=list)
    is_small: dict[str, bool] = dataclasses.field(default_factory=dict)
    """By the other version and ``min_cell``. The stamp covers the other settings."""


class History:
    """One dataset's latest version among the answered ones. Every method may raise ``StorageError``."""

    def __init__(self, home: Home, dataset: str) -> None:
        self._root = home.path / DIRECTORY
        self._directory = self._root / (dataset or UNNAMED_DATASET)
        self.key = self._read_key()
        self.latest = _Latest()
        with contextlib.suppress(OSError, ValueError, TypeError):
            self.latest = _Latest(**json.loads((self._directory / "latest.json").read_bytes()))
        if not self._latest_path().exists():
            self.latest = _Latest()

    def add(self, file: Path, stamp: str, files: list[str]) -> None:
        """Make a task's digests the latest version; raises ``RefusedError`` if they are unusable."""
        self.latest = _Latest(stamp=stamp, version=digests.version_of(self._load(file)), files=files)
        with writing(self._directory):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            for unanswered in self._directory.glob("*.seen"):
                unanswered.unlink()
            if not self._latest_path().exists():
                shutil.move(file, self._latest_path())
        self._save()

    def expire(self) -> None:
        """Have the next task read the files again."""
        self.latest.stamp = ""
        self._save()

    def similar_answer_s(self, min_cell: int, offered: Collection[str], beat: Callable[[], None]) -> float | None:
        """Return the Unix time of an answer from data that differs from the latest for only a few people.

        Raises:
            RefusedError: If a version is damaged.
        """
        for path in sorted(self._root.glob("*/*.answered")):
            if path.stem == self.latest.version:
                continue
            name = f"{path.stem} {min_cell}"
            if name not in self.latest.is_small:
                self.latest.is_small[name] = comparison.is_small_change(
                    self._load(path), self._load(self._latest_path()), min_cell, offered=offered, beat=beat
                )
                self._save()
            if self.latest.is_small[name]:
                with contextlib.suppress(FileNotFoundError):  # the owner has just erased it
                    return path.stat().st_mtime
        return None

    def note_answer(self) -> None:
        """Keep the latest version for good. It is on disk before the answer leaves."""
        path = self._latest_path()
        if path.suffix == ".seen":
            with writing(path):
                os.utime(path)
                path.rename(path.with_suffix(".answered"))
                for directory in (self._directory, self._root, self._root.parent):
                    sync_directory(directory)

    def _latest_path(self) -> Path:
        answered = self._directory / f"{self.latest.version}.answered"
        return answered if answered.exists() else answered.with_suffix(".seen")

    def _save(self) -> None:
        content = json.dumps(dataclasses.asdict(self.latest))
        write_atomic(self._directory / "latest.json", content, mode=0o600, sync=False)

    def _read_key(self) -> bytes:
        """A lost key is replaced, and ``_load`` then refuses the versions that it belonged to."""
        path = self._root / ".key"
        with writing(path):
            self._root.mkdir(mode=0o700, exist_ok=True)
            if not path.exists() or path.stat().st_size != KEY_BYTES:
                write_atomic(path, os.urandom(KEY_BYTES), mode=0o600)
            return path.read_bytes()

    def _load(self, path: Path) -> list[digests.TableDigests]:
        try:
            return digests.load(path, self.key)
        except (OSError, ValueError) as err:
            raise RefusedError(
                "the site cannot compare its data with earlier versions, because their digests or key are damaged",
                hint=f"its owner must restore {DIRECTORY}/ from a backup, or erase it: fl site state delete-digests",
                code="data_versions_damaged",
            ) from err
