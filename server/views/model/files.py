"""Finds a registered model's file, and reads its header once for each version of the file."""

from __future__ import annotations

import functools
import os
from pathlib import Path
from typing import NamedTuple

from fl.arrays import ArrayFile
from fl.errors import ConfigError, JournalError
from fl.journal.checkpoint import model_path
from fl.metrics.operating_point import OperatingPoint, of_header
from fl.tasks.weights.frozen import base_of, local_names
from server.home import Home


class FileFacts(NamedTuple):
    """The fields of ``ModelRow`` that come from the file."""

    path: str
    base: str = ""
    local_tensors: int = 0
    operating_point: OperatingPoint | None = None


def find(home: Home, number: int, run: str, round_number: int) -> Path:
    """Return the unresolved path of the registry's copy if there is one, else that of the checkpoint."""
    saved, checkpoint = _candidates(home, number, run, round_number)
    return saved if os.path.isfile(saved) else checkpoint


def describe(path: Path) -> FileFacts:
    """Return the facts about a file, or only its path if it was removed."""
    try:
        status = path.stat()
        return _read(path, (status.st_ino, status.st_size, status.st_ctime_ns))
    except (OSError, JournalError, ConfigError):
        return FileFacts(str(path.resolve()))


@functools.lru_cache(maxsize=256)  # building the paths takes longer than looking for the files
def _candidates(home: Home, number: int, run: str, round_number: int) -> tuple[Path, Path]:
    return home.models / f"{number}.safetensors", model_path(home.runs / run, round_number)


@functools.lru_cache(maxsize=256)
def _read(path: Path, _version: tuple[int, int, int]) -> FileFacts:
    with ArrayFile(path) as file:
        names = [name for name, _ in file.layout.entries]
        point = of_header(file.metadata)
    base = base_of(names)
    digest = base.digest if base and base.size_bytes else ""
    return FileFacts(str(path.resolve()), digest, len(local_names(names)), point)
