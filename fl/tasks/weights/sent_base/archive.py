"""Packs, describes and unpacks a base in constant memory.

The archive is an uncompressed GNU tar file with sorted names and no times or owners. Its digest therefore depends only
on the files' names and contents, and can be computed from the unpacked files too.
"""

from __future__ import annotations

import dataclasses
import hashlib
import tarfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from fl.tasks.weights.sent_base import SINGLE_FILE
from fl.tasks.weights.sent_base.description import (
    MAX_FILES,
    MAX_SETTINGS_BYTES,
    SETTINGS,
    Description,
    File,
    check_names,
    check_settings,
    invalid,
    is_allowed,
)

READ_BYTES = 4 << 20


@dataclasses.dataclass(frozen=True, slots=True)
class Member:
    """Where the content of one of a base's files is."""

    path: Path
    size_bytes: int
    offset: int = 0

    def chunks(self) -> Iterator[bytes]:
        """Yield the content."""
        left_bytes = self.size_bytes
        with self.path.open("rb") as file:
            file.seek(self.offset)
            while left_bytes:
                chunk = file.read(min(left_bytes, READ_BYTES))
                if not chunk:
                    raise invalid("has a truncated file")
                left_bytes -= len(chunk)
                yield chunk


def select(source: Path) -> dict[str, Member]:
    """Return what is sent of a folder, or of a single safetensors file."""
    if source.is_file():
        return {SINGLE_FILE: Member(source, source.stat().st_size)}
    paths = [path for path in source.iterdir() if is_allowed(path.name) and not path.is_dir()]
    return {path.name: Member(path, path.stat().st_size) for path in paths}


def members_of(archive: Path) -> dict[str, Member]:
    """List an untrusted archive; raises ``ConfigError`` if it has anything except the allowed files."""
    members = {}
    archive_bytes = archive.stat().st_size
    # ``tarfile.open`` would read extended headers of any size into memory.
    with archive.open("rb") as file:
        for _ in range(MAX_FILES + 1):
            header = file.read(tarfile.BLOCKSIZE)
            if header == bytes(tarfile.BLOCKSIZE):
                break
            try:
                entry = tarfile.TarInfo.frombuf(header, "ascii", "replace")
            except tarfile.HeaderError:
                raise invalid("is not the archive of a base model") from None
            if entry.type != tarfile.REGTYPE or entry.name in members or not 0 <= entry.size <= archive_bytes:
                raise invalid(f"has the entry {entry.name[:100]!r}, which is repeated or is not a complete file")
            members[entry.name] = Member(archive, entry.size, file.tell())
            file.seek(file.tell() + entry.size + _padding_bytes(entry.size))
    check_names(members)
    return members


def templates_of(members: Mapping[str, Member]) -> dict[str, str]:
    """Check a base without reading its weights, and return its chat templates. Raises ``ConfigError``."""
    check_names(members)
    templates = {}
    for name in sorted(members.keys() & SETTINGS):
        if members[name].size_bytes > MAX_SETTINGS_BYTES:
            raise invalid(f"has a {name} of more than {MAX_SETTINGS_BYTES >> 20} MiB", "use a smaller one")
        if template := check_settings(name, b"".join(members[name].chunks()), members):
            templates[name] = template
    for name, member in members.items():
        # The JSON header follows its length. This finds a renamed pickle, and a pointer of Git LFS.
        if name.endswith(".safetensors") and next(member.chunks(), b"")[5:9] != b"\0\0\0{":
            raise invalid(f"has {name}, which is not a safetensors file", "download or save it again")
    return templates


def describe(members: Mapping[str, Member], write: Callable[[bytes], object] = lambda chunk: None) -> Description:
    """Check and hash a base, and pass each chunk of its archive to ``write``. Raises ``ConfigError``."""
    templates = templates_of(members)
    archive_hash = hashlib.sha256()

    def append(chunk: bytes) -> None:
        archive_hash.update(chunk)
        write(chunk)

    files = {}
    for name, member in sorted(members.items()):
        append(_header(name, member.size_bytes))
        file_hash = hashlib.sha256()
        for chunk in member.chunks():
            file_hash.update(chunk)
            append(chunk)
        append(bytes(_padding_bytes(member.size_bytes)))
        files[name] = File(size_bytes=member.size_bytes, sha256=file_hash.hexdigest())
    append(bytes(2 * tarfile.BLOCKSIZE))
    return Description(digest=archive_hash.hexdigest(), files=files, templates=templates)


def unpack(archive: Path, folder: Path, beat: Callable[[], None] = lambda: None) -> None:
    """Write an archive's files into an empty folder, and call ``beat`` after each chunk."""
    for name, member in members_of(archive).items():
        with (folder / name).open("xb") as file:
            for chunk in member.chunks():
                file.write(chunk)
                beat()


def _header(name: str, size_bytes: int) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size = size_bytes
    return entry.tobuf(tarfile.GNU_FORMAT)


def _padding_bytes(size_bytes: int) -> int:
    return -size_bytes % tarfile.BLOCKSIZE
