"""Reads ``code.requirements``: a list, a ``pyproject.toml``, or a requirements file in pip's format."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from fl.config.toml import decode_text, read_toml
from fl.errors import ConfigError
from fl.system.files.file_errors import reading

MAX_REQUIREMENTS = 500
MAX_REQUIREMENT_CHARS = 500
MAX_FILE_BYTES = 4 << 20
MAX_FILES = 50

_COMMENT = re.compile(r"(^|\s)#.*")
_INCLUDE = re.compile(r"(?:-r\s*|--requirement[=\s]+)(.+)")
_OWN_PROJECT = re.compile(r"(?:-e\s*|--editable[=\s]+)?\./?")
_SOURCE_OPTION = re.compile(
    r"-[if]|--(index-url|extra-index-url|find-links|no-index|trusted-host|pre|prefer-binary|"
    r"only-binary|no-binary|require-hashes)\b"
)
"""pip's options that say where packages come from. At a site, the owner decides that."""
_AS_LIST = 'list them: requirements = ["monai>=1.4"]'


def resolve(declared: Sequence[str] | str, directory: Path) -> tuple[str, ...]:
    """Return the requirements, sorted, so that their order does not change the bundle's digest.

    Raises:
        ConfigError: If the file cannot be read, or a requirement is invalid or has a URL.
    """
    if not isinstance(declared, str):
        return validated(declared, "code.requirements")
    path = directory / declared
    if not path.is_file():
        raise ConfigError(f"code.requirements: no such file: {path}", hint=f"name a file, or {_AS_LIST}")
    entries = _of_pyproject(path) if path.suffix == ".toml" else list(_of_text_file(path, set()))
    return validated(entries, str(path))


def validated(entries: Sequence[object], source: str) -> tuple[str, ...]:
    """Return a list of requirements in normal form. Errors as for ``resolve``."""
    if len(entries) > MAX_REQUIREMENTS:
        raise ConfigError(
            f"{source} has {len(entries):,} requirements, and the limit is {MAX_REQUIREMENTS}",
            hint="list only the libraries that the task imports",
        )
    found = {_normalised(entry, f"{source}, entry {number}") for number, entry in enumerate(entries, 1)}
    return tuple(sorted(found))


def _normalised(entry: object, location: str) -> str:
    """The messages do not quote the entry, because a URL may contain a password."""
    from packaging.requirements import InvalidRequirement, Requirement

    hint = "write a name and versions, such as monai>=1.4; the owners supply its wheel"
    if not isinstance(entry, str) or len(entry) > MAX_REQUIREMENT_CHARS:
        raise ConfigError(f"{location}: not a text of up to {MAX_REQUIREMENT_CHARS} characters", hint=hint)
    try:
        requirement = Requirement(entry)
    except (InvalidRequirement, RecursionError):
        raise ConfigError(f"{location}: not a library's name with optional versions", hint=hint) from None
    if requirement.url:
        raise ConfigError(f"{location}: {requirement.name} has a URL, but sites download nothing", hint=hint)
    if requirement.name.endswith(".whl"):
        raise ConfigError(f"{location}: {requirement.name} is a file", hint=hint)
    if requirement.name.endswith(".txt") or requirement.name == "pyproject.toml":
        raise ConfigError(f"{location}: {requirement.name} is a file", hint=f'requirements = "{requirement.name}"')
    return str(requirement)


def _of_pyproject(path: Path) -> list[Any]:
    tables = read_toml(path)
    entries = _value(tables, "project.dependencies")
    if isinstance(entries, list):
        return entries
    if names := _value(tables, "tool.setuptools.dynamic.dependencies.file"):
        names = names if isinstance(names, list) else [names]
        return [entry for name in names for entry in _of_text_file(path.parent / str(name), set())]
    raise ConfigError(f"{path} has no list project.dependencies", hint=f"add it, or {_AS_LIST}")


def _value(tables: Any, dotted_key: str) -> Any:
    for key in dotted_key.split("."):
        tables = tables.get(key) if isinstance(tables, dict) else None
    return tables


def _of_text_file(path: Path, seen: set[Path]) -> Iterator[str]:
    if path.resolve() in seen:
        return
    seen.add(path.resolve())
    if len(seen) > MAX_FILES:
        raise ConfigError(f"{path}: the requirements are in more than {MAX_FILES} files", hint=_AS_LIST)
    lines = list(_logical_lines(_read_text(path)))
    if len(lines) > MAX_REQUIREMENTS:
        raise ConfigError(f"{path} has more than {MAX_REQUIREMENTS} requirements", hint=_AS_LIST)
    for number, line in lines:
        if included := _INCLUDE.fullmatch(line):
            if "://" in included[1]:
                raise ConfigError(f"{path}, line {number}: cannot include a URL", hint="download the file")
            yield from _of_text_file(path.parent / included[1].strip("\"'"), seen)
        elif not _SOURCE_OPTION.match(line) and not _OWN_PROJECT.fullmatch(line):
            without_hashes = line.partition("--hash")[0].strip()
            yield _normalised(without_hashes, f"{path}, line {number}")


def _read_text(path: Path) -> str:
    with reading(path), path.open("rb") as file:
        content = file.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(f"{path} has more than {MAX_FILE_BYTES >> 20} MiB", hint=_AS_LIST)
    return decode_text(content, path)


def _logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each entry with the number of its first line, without comments and with continued lines joined."""
    parts: list[str] = []
    for number, line in enumerate([*text.splitlines(), ""], 1):
        content = _COMMENT.sub("", line).rstrip()
        parts.append(content.removesuffix("\\"))
        if content.endswith("\\"):
            continue
        if entry := "".join(parts).strip():
            yield number - len(parts) + 1, entry
        parts = []
