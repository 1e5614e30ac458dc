"""Compares and places an export that is not ONNX: a file such as Keras's, or a directory such as a PEFT adapter."""

from __future__ import annotations

import dataclasses
import hashlib
import re
import shutil
import tempfile
import zipfile
from pathlib import Path

from fl.metrics.operating_point import OperatingPoint
from fl.system.files.digests import file_digest
from fl.system.files.file_errors import writing

_VOLATILE = re.compile(rb'"(date_saved|shared_object_id)": ("[^"]*"|\d+)')
"""Keras records the time, and the addresses of its objects."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Saved:
    """A file or directory that a script has written. It does not contain the model's ``operating_point``."""

    path: Path
    size_bytes: int
    operating_point: OperatingPoint | None


def digests(path: Path) -> dict[str, str]:
    """Return a digest of each part, which is the same if the same model is saved again."""
    found = {}
    for file in _files(path):
        name = file.relative_to(path.parent).as_posix()
        if not zipfile.is_zipfile(file):
            found[name] = file_digest(file)
            continue
        with zipfile.ZipFile(file) as archive:
            for member in archive.namelist():
                content = archive.read(member)
                content = _VOLATILE.sub(b"", content) if member.endswith(".json") else content
                found[f"{name}/{member}"] = hashlib.sha256(content).hexdigest()
    return found


def place(path: Path, out: Path, point: OperatingPoint | None) -> Saved:
    """Move an export to ``out`` atomically, or raise a ``StorageError``."""
    with writing(out), tempfile.TemporaryDirectory(prefix=f".{out.name}.", dir=out.parent) as directory:
        Path(shutil.move(path, directory)).replace(out)
    return Saved(path=out, size_bytes=sum(file.stat().st_size for file in _files(out)), operating_point=point)


def _files(path: Path) -> list[Path]:
    return sorted(file for file in path.rglob("*") if file.is_file()) if path.is_dir() else [path]
