"""A base model that a run sends to its sites (``run.send_base``).

The submission packs the files of ``task.base`` into one archive, uploads it, and replaces the option with a *reference*
to the archive's digest. Each request has the archive's ``Description``, so that an owner can review the base before the
site downloads it. Whatever builds the model first replaces the reference with a verified local path.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

SINGLE_FILE = "model.safetensors"
"""The name in the archive of a base that is one file. The reference then ends with it."""


_REFERENCE = re.compile(r"sent:sha256:([0-9a-f]{64})(?:/model\.safetensors)?")

_admitted: Path | None = None


def reference(digest: str, *, is_file: bool = False) -> str:
    """Return the value of ``task.base`` that stands for an archive."""
    return f"sent:sha256:{digest}/{SINGLE_FILE}" if is_file else f"sent:sha256:{digest}"


def is_reference(value: object) -> bool:
    """Return whether an option's value is a reference."""
    return bool(digest_of({"base": value}))


def digest_of(table: Mapping[str, Any]) -> str:
    """Return the digest of the archive that a ``[task]`` table refers to; empty if there is none."""
    match = _REFERENCE.fullmatch(str(table.get("base")))
    return match[1] if match else ""


def with_folder(table: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return a ``[task]`` table whose reference is replaced by a path in the unpacked archive."""
    file_name = str(table["base"]).partition("/")[2]
    return {**table, "base": str(folder / file_name)}


def link_beside(task_input: Path) -> Path:
    """Return the symbolic link through which a task finds its base, given its input file or attachment."""
    return task_input.with_suffix(".base")


@contextlib.contextmanager
def admitting(folder: Path | None) -> Iterator[None]:
    """Exempt the folder that the runner has provided for this request from ``data.model_dirs``."""
    global _admitted
    _admitted = folder
    try:
        yield
    finally:
        _admitted = None


def is_admitted(base: Path) -> bool:
    """Return whether ``task.base`` is that folder, or still a reference because the request builds no model."""
    return base == _admitted or is_reference(base)


def relocated(table: dict[str, Any], bases: Path) -> dict[str, Any]:
    """Return the options that a task has saved, possibly in a pod, with the site's own copy of their sent base."""
    match = re.search(r"/bases/([0-9a-f]{64}(?:/model\.safetensors)?)$", str(table.get("base")))
    if match and (bases / match[1]).exists():
        return {**table, "base": str(bases.absolute() / match[1])}
    return table
