"""Lists, reads and unpacks the wheel files of a wheelhouse. None of a wheel's code runs.

Error messages leave the site, so they name a wheel's distribution and version but no path.
"""

from __future__ import annotations

import contextlib
import dataclasses
import email.parser
import platform
import zipfile
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

from packaging.specifiers import SpecifierSet
from packaging.tags import sys_tags
from packaging.utils import canonicalize_name, parse_wheel_filename
from packaging.version import Version

from fl.flower.apps.environment import Distribution

MAX_FILES = 100_000
MAX_METADATA_BYTES = 4 << 20
BLOCK_BYTES = 4096
"""The disk space that each file takes at least."""
MODULE_SUFFIXES = (".py", ".pyc", ".so")
STRAY_DIRECTORIES = ("benchmarks", "docs", "examples", "test", "tests")
"""Many wheels include these at their top level by mistake. They are left out, so that they cause no conflicts."""


class SupplyError(Exception):
    """The wheelhouse cannot supply a requirement. The message is safe for the centre."""


@dataclasses.dataclass(frozen=True, slots=True)
class WheelFile:
    """A wheel that this platform supports, as described by its file name."""

    path: Path
    name: str
    version: Version

    def __str__(self) -> str:
        return f"{self.name} {self.version}"


@dataclasses.dataclass(frozen=True, slots=True)
class Wheel:
    """A wheel's metadata and table of contents."""

    file: WheelFile
    distribution: Distribution
    members: dict[str, zipfile.ZipInfo]
    """The files to install, by their path in the installation directory."""

    @property
    def size_bytes(self) -> int:
        """The disk space of the unpacked files."""
        return sum(member.file_size + BLOCK_BYTES for member in self.members.values())

    def unpack(self, directory: Path, beat: Callable[[], None]) -> None:
        """Write the files. ``zipfile`` verifies their checksums, and reads no more than their stated sizes.

        Raises:
            SupplyError: If the wheel is damaged.
            OSError: If a file cannot be read or written.
        """
        with _open(self.file) as archive:
            for path, member in self.members.items():
                target = directory / path
                target.parent.mkdir(parents=True, exist_ok=True)
                with archive.open(member) as source, target.open("wb") as file:
                    while block := source.read(1 << 20):
                        file.write(block)
                        beat()
                if member.external_attr >> 16 & 0o100:
                    target.chmod(0o700)


def list_wheels(directory: Path) -> dict[str, list[WheelFile]]:
    """Return the wheels for this platform by normalised name, the preferred first: newest, but releases before others.

    Raises:
        OSError: If the directory cannot be read.
    """
    rank = {tag: -position for position, tag in enumerate(sys_tags())}
    found = []
    for path in sorted(directory.iterdir()):
        with contextlib.suppress(ValueError):  # any other file, such as a source distribution, is ignored
            name, version, build, tags = parse_wheel_filename(path.name)
            if ranks := [rank[tag] for tag in tags if tag in rank]:
                found.append(((not version.is_prerelease, version, max(ranks), build), WheelFile(path, name, version)))
    wheels: dict[str, list[WheelFile]] = {}
    for _, file in sorted(found, key=lambda entry: entry[0], reverse=True):
        wheels.setdefault(file.name, []).append(file)
    return wheels


def read_wheel(file: WheelFile) -> Wheel:
    """Read a wheel's metadata and table of contents.

    Raises:
        SupplyError: If it is unreadable or invalid, or needs another version of Python.
    """
    try:
        with _open(file) as archive:
            if len(archive.infolist()) > MAX_FILES:
                raise ValueError(f"it has more than {MAX_FILES:,} files")
            members = {path: member for member in archive.infolist() if (path := _destination(member.filename))}
            infos = {top for path in members if (top := path.partition("/")[0]).endswith((".dist-info", ".egg-info"))}
            if len(infos) != 1 or (path := f"{infos.pop()}/METADATA") not in members:
                raise ValueError("it must have exactly one .dist-info directory, with METADATA")
            with archive.open(members[path]) as source:
                metadata = email.parser.HeaderParser().parsestr(source.read(MAX_METADATA_BYTES).decode(errors="ignore"))
            stated = canonicalize_name(metadata.get("Name", "")), Version(metadata.get("Version", ""))
            if stated != (file.name, file.version):
                raise ValueError("its metadata contradicts its file name")
            python = SpecifierSet(metadata.get("Requires-Python", ""))
    except OSError as err:
        raise SupplyError(f"the wheel of {file} cannot be read: {err.strerror}") from err
    if not python.contains(platform.python_version().rstrip("+"), prereleases=True):
        raise SupplyError(f"the wheel of {file} needs Python {python}")
    return Wheel(file, Distribution(str(file.version), tuple(metadata.get_all("Requires-Dist", ()))), members)


@contextlib.contextmanager
def _open(file: WheelFile) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(file.path) as archive:
            yield archive
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as err:
        raise SupplyError(f"the wheel of {file} is invalid: {err}") from err


def _destination(name: str) -> str:
    """Return where a wheel's file is installed; empty for a directory, script, header, data file or ``.pth`` file."""
    parts = name.removesuffix("/").split("/")
    if {"", ".", ".."} & set(parts):
        raise ValueError("it has a path outside its directory")
    if parts[0].endswith(".data"):
        parts = parts[2:] if parts[1:2] in (["purelib"], ["platlib"]) else []
    if not parts or name.endswith("/") or "__pycache__" in parts:
        return ""
    return "" if parts[0] in STRAY_DIRECTORIES or parts[0].endswith(".pth") else "/".join(parts)
