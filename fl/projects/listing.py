"""Expands the entries of ``code.files``."""

from __future__ import annotations

import fnmatch
import os
import posixpath
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from fl.errors import ConfigError
from fl.projects import limits

_GENERATED = (("pyvenv.cfg",), ("conda-meta",), ("events.jsonl", "config.json"), ("federation.json", "server"))
"""The entries by which to recognise an environment, a journal, and the state directory of ``fl up``."""


def expand(entries: Iterable[str], directory: Path) -> set[str]:
    """Return the relative paths of the files that the entries name.

    Raises:
        ConfigError: If an entry matches nothing or a link out of the directory, or there are too many files.
    """
    paths: set[str] = set()
    for entry in entries:
        paths |= _expand_entry(entry, directory)
    return paths


def matches(directory: Path, parts: Sequence[str]) -> Iterator[Path]:
    """Yield the files that the parts of a pattern match. A matching directory stands for the files in it.

    A wildcard skips hidden names and generated directories, which may hold secrets or earlier copies of the project.
    """
    part, *rest = parts
    if part == "**":
        yield from matches(directory, rest or ["*"])
        for child in _children(directory) if rest else ():
            if child.is_dir() and not child.is_symlink():
                yield from matches(child, parts)
        return
    if os.path.lexists(directory / part):
        chosen = [directory / part]
    else:
        chosen = [child for child in _children(directory) if fnmatch.fnmatchcase(child.name, part)]
    for child in chosen:
        is_unnamed_link = child.is_symlink() and child.name != part
        if child.is_dir() and (rest or not is_unnamed_link):
            yield from matches(child, rest or ["*"])
        elif not rest:
            yield child


def _expand_entry(entry: str, directory: Path) -> set[str]:
    pattern = posixpath.normpath(entry)
    paths = set()
    for file in matches(directory, pattern.split("/")):
        path = file.relative_to(directory).as_posix()
        if not file.is_file():
            raise ConfigError(f"code.files: {path!r} is not a regular file", hint="list only the files to send")
        if path != pattern and not file.resolve().is_relative_to(directory.resolve()):
            raise ConfigError(
                f"code.files: {path!r} is a link to a file outside the project", hint="to send it, list it by name"
            )
        paths.add(path)
        if len(paths) > limits.MAX_FILES:
            limits.check_size(dict.fromkeys(paths, 0))
    if not paths:
        raise ConfigError(f"code.files: {entry!r} matches no file in {directory}", hint="correct it, or leave it out")
    return paths


def _children(directory: Path) -> Iterator[Path]:
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.startswith(".") or entry.name == "__pycache__" or entry.name.endswith(".egg-info"):
                continue
            if not (entry.is_dir() and _is_generated(Path(entry))):
                yield Path(entry)


def _is_generated(directory: Path) -> bool:
    return any(all(os.path.exists(directory / name) for name in names) for names in _GENERATED)
