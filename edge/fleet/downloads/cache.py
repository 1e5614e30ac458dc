"""The download cache: files named by their digest, which is verified at every use. Builds can share it."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import re
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from edge.fleet.downloads.client import Client, shown
from fl import console
from fl.errors import BusyError, ConfigError, InputError, StorageError
from fl.system.files import Lock, write_atomic
from fl.system.installation.cache import cache_directory

POLL_S = 0.1


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Remote:
    """A file to download."""

    name: str
    """Its name in the bundle and in messages."""

    url: str
    """The publisher's address, also if a mirror is used."""

    digest: str
    """``sha256:HEX``, or ``sha3_384:HEX`` for a snap."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"sha256:[0-9a-f]{64}|sha3_384:[0-9a-f]{96}", self.digest):
            raise ConfigError(f"the digest of {self.name} is {self.digest[:120]!r}, must be sha256:HEX or sha3_384:HEX")


class Cache:
    """The directory ``downloads`` in ``FEDFLEET_CACHE``."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._directory = cache_directory() / "downloads"

    def path(self, remote: Remote) -> Path:
        """Return where ``fetch`` puts a file."""
        return self._directory / remote.digest.replace(":", "-")

    def fetch(self, remote: Remote, headers: Mapping[str, str] | None = None) -> bool:
        """Ensure that the cache has a file, and return whether it was downloaded."""
        path = self.path(remote)
        with self._writing(remote.name), exclusive(path.with_suffix(".lock"), remote.name):
            if path.is_file() and _digest(path, like=remote.digest) == remote.digest:
                return False
            part = path.with_suffix(".part")
            # The second attempt starts afresh, because the first may have continued a file that has since changed.
            for _ in range(2):
                self._download(remote, part, headers or {})
                digest = _digest(part, like=remote.digest)
                if digest == remote.digest:
                    part.replace(path)
                    return True
                part.unlink()
        raise InputError(
            f"{shown(self._client.locate(remote.url))} has the digest {digest}, but {remote.digest} is expected",
            hint="check the mirror or proxy; if the publisher replaced the file, "
            "correct its sha256 in the bundle file, or delete its entry in the lock file",
        )

    def document_path(self, url: str) -> Path:
        """Return the place of a document that has no digest."""
        return self._directory / f"document-{hashlib.sha256(url.encode()).hexdigest()}"

    def write(self, path: Path, content: bytes) -> None:
        """Store a document."""
        with self._writing(path.name):
            write_atomic(path, content)

    def _download(self, remote: Remote, part: Path, headers: Mapping[str, str]) -> None:
        with console.busy(f"downloading {remote.name}") as update:

            def progress(received_bytes: int, total_bytes: int | None) -> None:
                text = f"downloading {remote.name}: {console.human_bytes(received_bytes)}"
                if total_bytes is not None:
                    text += f" of {console.human_bytes(total_bytes)}"
                update(text, received_bytes, total_bytes)

            self._client.download(remote.url, part, headers, progress)

    @contextlib.contextmanager
    def _writing(self, name: str) -> Iterator[None]:
        hint = "free some disk space or set FEDFLEET_CACHE; the same command resumes"
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            yield
        except OSError as err:
            raise StorageError(f"cannot write {name} to {self._directory}: {err.strerror}", hint=hint) from err
        except StorageError as err:
            raise StorageError(err.message, hint=hint) from err


@contextlib.contextmanager
def exclusive(path: Path, name: str) -> Iterator[None]:
    """Hold a file lock, after waiting for any other build that has it."""
    lock = Lock(path)
    has_waited = False
    while True:
        with contextlib.suppress(BusyError):
            lock.acquire()
            break
        if not has_waited:
            console.say(f"waiting for another build that writes {name}")
            has_waited = True
        time.sleep(POLL_S)
    try:
        yield
    finally:
        lock.release()


def _digest(path: Path, *, like: str) -> str:
    algorithm = like.partition(":")[0]
    with path.open("rb") as file:
        return f"{algorithm}:{hashlib.file_digest(file, algorithm).hexdigest()}"
