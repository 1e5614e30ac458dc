"""``data-mounts.json``: what ``fl site run`` has found out about the data in its container.

The link reads this file instead of the data, because a share whose server is down blocks every call.
"""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

from edge.home import Home
from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.system.files import write_atomic

FILE = "data-mounts.json"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MountRecord:
    """The result of the latest check, and what later containers need from it."""

    problem: str = ""
    """The cause and the fix, for the owner only; empty if all datasets can be used."""
    missing_since_s: float | None = None
    """The Unix time since which data has been missing, across restarts."""
    parts: tuple[Path, ...] = ()
    """The datasets, and the mounts below them, that have had files."""

    def waits_for(self, *, private: bool) -> str:
        """Describe what the site is waiting for, if anything. The ``private`` form has paths."""
        if not self.problem:
            return ""
        awaited = "its data to be mounted" if self.missing_since_s else "its data to be mounted read-only"
        return f"{awaited}: {self.problem}" if private else awaited


def path_of(home: Home) -> Path:
    """Return the file's path."""
    return home.path / FILE


def read(home: Home) -> MountRecord:
    """Return the record; an empty one if the file is missing or damaged."""
    try:
        return load(MountRecord, json.loads(path_of(home).read_bytes()))
    except (OSError, ValueError, ConfigError):
        return MountRecord()


def write(home: Home, record: MountRecord) -> None:
    """Store the record; raises ``StorageError``."""
    write_atomic(path_of(home), json.dumps(to_dict(record)), mode=0o600)
