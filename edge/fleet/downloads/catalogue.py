"""The files that a build needs, and the lock file beside its bundle file.

The lock file has the address and digest that each pinned version had when it was first used.
"""

from __future__ import annotations

import contextlib
import functools
import json
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from edge.fleet.downloads.cache import Cache, Remote, exclusive
from edge.fleet.downloads.client import Client, parse, shown
from fl import console
from fl.config import load, to_dict
from fl.errors import BusyError, ConfigError, InputError
from fl.system.files import open_atomic, storage_error, write_atomic
from fl.system.text import counted

_LOCK_FORMAT = 1


class Catalogue:
    """Collects files, and then downloads them."""

    def __init__(self, client: Client, lock: Path) -> None:
        self.client = client
        self.cache = Cache(client)
        self.paths: dict[str, Path] = {}
        """The place in the cache of everything that a build with the lock file requests, by address."""
        self._lock = lock
        self._pending: list[Remote] = []
        self._new_entries: dict[str, Remote] = {}
        self._checksum_documents: dict[str, bytes] = {}

    @functools.cached_property
    def _locked_entries(self) -> dict[str, Remote]:
        return _read_lock_file(self._lock)

    def pin(self, key: str, look_up: Callable[[], Remote]) -> Remote:
        """Return an entry of the lock file. Only if it has none, ask the publisher."""
        if key in self._locked_entries:
            return self._locked_entries[key]
        if key not in self._new_entries:
            with console.busy(f"looking up {key}"):
                self._new_entries[key] = look_up()
        return self._new_entries[key]

    def checksums(self, url: str, headers: Mapping[str, str] | None = None) -> bytes:
        """Return a document in which a publisher states digests."""
        if not self.client.is_authentic(url):
            raise InputError(
                f"{shown(self.client.locate(url))} is not HTTPS, so its checksums cannot be trusted",
                hint=f"use an HTTPS mirror, or the {self._lock.name} that fl fleet bundle mirror wrote",
            )
        if url not in self._checksum_documents:
            self._checksum_documents[url] = self.client.read(url, headers)
        return self._checksum_documents[url]

    def add(self, remote: Remote) -> Path:
        """Add a file, and return where it is after ``download``."""
        if remote not in self._pending:
            self._pending.append(remote)
        self.paths[remote.url] = self.cache.path(remote)
        return self.cache.path(remote)

    def read(self, remote: Remote, headers: Mapping[str, str] | None = None) -> bytes:
        """Add a small file, and return its content at once."""
        self.cache.fetch(remote, headers)
        self.paths[remote.url] = self.cache.path(remote)
        return self.cache.path(remote).read_bytes()

    @contextlib.contextmanager
    def parsing(self, url: str, expected: str) -> Iterator[None]:
        """Report a document of another form, such as a proxy's login page."""
        try:
            yield
        except (ValueError, LookupError, TypeError, AttributeError) as err:
            raise InputError(
                f"{shown(self.client.locate(url))} does not have {expected}",
                hint="check the version, and what the mirror or proxy returns; or name the file in the bundle file",
            ) from err

    def download(self) -> None:
        """Download and verify what the cache lacks, and then update the lock file."""
        cached = 0
        for number, remote in enumerate(self._pending, 1):
            if self.cache.fetch(remote):
                size = console.human_bytes(self.cache.path(remote).stat().st_size)
                console.say(f"[{number}/{len(self._pending)}] downloaded {remote.name}, {size}")
            else:
                cached += 1
        if cached:
            console.say(f"took {counted(cached, 'download')} from the cache")
        self.save_lock()

    def save_lock(self) -> None:
        """Add the new entries to the lock file."""
        if self._new_entries:
            _add_to_lock_file(self._lock, self._new_entries)
            console.say(f"recorded {counted(len(self._new_entries), 'checksum')} in {self._lock}")

    def export(self, mirror: Path) -> None:
        """Copy the downloaded files to ``mirror/HOST/PATH``."""
        for address, path in self.paths.items():
            url = parse(address, "the address of a download")
            parts = [url.netloc.decode(), *url.path.split("/")]
            if ".." in parts:
                raise InputError(f"{shown(url)} has no place in a mirror, because its path contains ..")
            target = mirror.joinpath(*parts)
            try:
                target.parent.mkdir(parents=True, exist_ok=True)
            except OSError as err:
                raise storage_error(target, err) from err
            with open_atomic(target) as copy, path.open("rb") as original:
                shutil.copyfileobj(original, copy)


def _read_lock_file(path: Path) -> dict[str, Remote]:
    """Return the entries, or none if the file does not exist."""
    try:
        document = json.loads(path.read_bytes())
        if document["format"] != _LOCK_FORMAT:
            raise ValueError(f"it has format {document['format']}, this fl reads {_LOCK_FORMAT}")
        return {key: load(Remote, entry) for key, entry in document["entries"].items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError, ConfigError) as err:
        hint = "restore it, or delete it to accept the publishers' current checksums"
        raise ConfigError(f"cannot read the lock file {path}: {err}", hint=hint) from err


def _add_to_lock_file(path: Path, entries: Mapping[str, Remote]) -> None:
    """Add entries. Existing ones are never changed or removed."""
    with exclusive(path.with_name(f".{path.name}.writing"), path.name):
        merged = _read_lock_file(path)
        for key, remote in entries.items():
            if merged.setdefault(key, remote) != remote:
                raise BusyError(f"another build recorded a different {key} in {path}", hint="repeat the command")
        document = {"format": _LOCK_FORMAT, "entries": {key: to_dict(remote) for key, remote in merged.items()}}
        write_atomic(path, json.dumps(document, indent=1, sort_keys=True) + "\n")
