"""The format of a backup, and reading one in constant memory.

A backup is a gzipped tar file. Its metadata and the store come first, so that both can be read without the rest.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gzip
import json
import tarfile
import tempfile
import zlib
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, get_args

from fl.errors import ConfigError
from fl.system.files import archives
from fl.system.files.file_errors import reading, writing
from server.home import Home
from server.store import Store
from server.store.database import REVISION
from server.store.migrations import backups

FORMAT = 2
"""Format 2 adds ``runs/``. A backup without journals has format 1."""
METADATA = "backup.json"
STORE = "store.db"
_HINT = "restore a file that fl server backup wrote"
_CHUNK_BYTES = 1 << 20

Journals = Literal["none", "unfinished", "all"]
JOURNALS: tuple[Journals, ...] = get_args(Journals)
"""From the narrowest selection to the widest."""


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """A journal that existed when the backup was written."""

    name: str
    status: str
    rounds: int
    is_included: bool = False


def read(file: Path) -> Mapping[str, Any]:
    """Return a backup's metadata.

    Raises:
        ConfigError: If the file is not a backup, or was written by a newer fedfleet.
    """
    with _opened(file) as tar:
        member = next((member for member in archives.members(tar) if member.name == METADATA), None)
        try:
            source = tar.extractfile(member) if member else None
            facts: dict[str, Any] = json.load(source) if source else {}
            is_newer = int(facts["format"]) > FORMAT or str(facts["step"]) > REVISION
            facts["at_s"] = int(facts["at_s"])
        except (KeyError, TypeError, ValueError) as err:
            raise ConfigError(
                f"{file} is not a backup of a centre", hint="create one with fl server backup FILE"
            ) from err
    if is_newer:
        raise ConfigError(f"{file} was written by fedfleet {facts['fedfleet']}", hint="install that version or later")
    return backups.completed(facts)


def starts_like_backup(file: Path) -> bool:
    """Return whether any file begins with a backup's metadata, without reading further."""
    try:
        with gzip.open(file) as content:
            return content.read(len(METADATA) + 1) == METADATA.encode() + b"\0"
    except (OSError, EOFError, zlib.error):
        return False


def verify(file: Path) -> set[str]:
    """Read a whole backup, and return the names of the runs that have files in it.

    Raises:
        ConfigError: If it is truncated or damaged.
    """
    with _opened(file) as tar:
        runs = {member.name.split("/")[1] for member in archives.members(tar) if member.name.startswith("runs/")}
        _read_checksum(tar)
    return runs


def is_complete(file: Path) -> bool:
    """Return whether a file restores every run and model of its time. This reads all of it."""
    try:
        facts = read(file)
        return facts["selection"] == "all" and {entry["name"] for entry in facts["journals"]} <= verify(file)
    except ConfigError:
        return False


def unpack(file: Path, directory: Path) -> None:
    """Unpack a whole backup.

    Raises:
        ConfigError: If it is truncated or damaged, or a member is outside the directory.
        OSError: If the directory cannot be written.
    """
    with _opened(file) as tar:
        archives.extract(tar, directory.resolve(), file, hint=_HINT)
        _read_checksum(tar)
    _require_store(directory, file)


@contextlib.contextmanager
def inspected(file: Path, *, extras: Container[str] = ()) -> Iterator[tuple[Home, Store]]:
    """Yield a temporary state directory with a backup's store, migrated, and the named top-level paths."""
    with tempfile.TemporaryDirectory() as folder:
        home = Home(Path(folder).resolve())
        with writing(home.path), _opened(file) as tar:
            for member in archives.members(tar):
                if member.name == STORE or member.name.partition("/")[0] in extras:
                    archives.extract_member(tar, member, home.path, file, hint=_HINT)
                if member.name == STORE and not extras:
                    break
        _require_store(home.path, file)
        with contextlib.closing(Store(home.store, directories=())) as store:
            yield home, store


def _read_checksum(tar: tarfile.TarFile) -> None:
    """Read past the last member, because gzip verifies its checksum only at the end of the file."""
    while tar.fileobj.read(_CHUNK_BYTES):
        pass


def _require_store(directory: Path, file: Path) -> None:
    if not (directory / STORE).is_file():
        raise ConfigError(f"{file} has no {STORE}", hint=_HINT)


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[tarfile.TarFile]:
    if not file.exists():
        raise ConfigError(f"no such file: {file}")
    with reading(file, ConfigError):
        raw = file.open("rb")
    try:
        with raw, tarfile.open(fileobj=raw) as tar:
            yield tar
    except (tarfile.TarError, EOFError, zlib.error, gzip.BadGzipFile) as err:
        cause = str(err).partition("\n")[0].rstrip(":")
        raise ConfigError(
            f"{file} is not a backup of a centre, or is incomplete: {cause}", hint="use another backup"
        ) from err
