"""Rotates log files by size: those of every supervised process at the centre and at sites, and the logs of runs.

A full log is copied to ``NAME.1`` and truncated, like logrotate's ``copytruncate``. ``RotatingFileHandler`` renames the
file instead, which would not redirect the output of a child process that has inherited it. Writers open the file with
``O_APPEND``, so they continue at its new end.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import shutil
from pathlib import Path

from fl.errors import ConfigError

SIZE_ENV_VAR, RUN_SIZE_ENV_VAR = "FEDFLEET_LOG_MAX_MIB", "FEDFLEET_RUN_LOG_MAX_MIB"
BACKUPS_ENV_VAR = "FEDFLEET_LOG_BACKUPS"
MIB = 1024 * 1024
MAX_MIB, MAX_BACKUPS = 1024, 20


@dataclasses.dataclass(frozen=True, slots=True)
class Rotation:
    """The bounds of one log.

    Attributes:
        max_bytes: The size above which the file is rotated.
        backups: The number of rotated files that are kept.
    """

    max_bytes: int
    backups: int = 1

    @classmethod
    def from_environment(cls, size_variable: str, default_bytes: int) -> Rotation:
        """Read the size from ``size_variable``, and the number of backups from ``BACKUPS_ENV_VAR``.

        Raises:
            ConfigError: If a variable is invalid.
        """
        size_mib = _integer(size_variable, MAX_MIB)
        return cls(size_mib * MIB if size_mib else default_bytes, _integer(BACKUPS_ENV_VAR, MAX_BACKUPS) or 1)

    def apply(self, log: Path) -> None:
        """Rotate a log if it is too large. Never raises, because a log must not stop the process that it describes."""
        with contextlib.suppress(OSError):
            if log.stat().st_size > self.max_bytes:
                self._rotate(log)

    def _rotate(self, log: Path) -> None:
        for older in reversed(files(log)[1:]):
            number = int(older.suffix[1:])
            if number < self.backups:
                older.replace(backup_of(log, number + 1))
            elif number > 1:
                older.unlink()
        part = log.with_name(f"{log.name}.part")
        with log.open("r+b", buffering=0) as source:
            try:
                with open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as copy:
                    shutil.copyfileobj(source, copy)
                    copy.flush()
                    part.replace(backup_of(log))
                    copy.write(source.readall())  # replacing a large file takes long enough for more lines to arrive
                    copy.flush()
                    source.truncate(0)
            except OSError:  # the disk is full, and only truncating the log can help
                part.unlink(missing_ok=True)
                source.truncate(0)


def backup_of(log: Path, number: int = 1) -> Path:
    """Return the path of a rotated file; 1 is the newest."""
    return log.with_name(f"{log.name}.{number}")


def files(log: Path) -> list[Path]:
    """Return a log's path and those of its rotated files, newest first."""
    found = [log]
    # One number is unused during a rotation, and after one that failed.
    for number in itertools.count(1):
        if backup_of(log, number).exists():
            found.append(backup_of(log, number))
        elif not backup_of(log, number + 1).exists():
            break
    return found


def _integer(variable: str, maximum: int) -> int | None:
    if not (text := os.environ.get(variable, "").strip()):
        return None
    if not (text.isascii() and text.isdecimal() and len(text) < 10 and 1 <= int(text) <= maximum):
        raise ConfigError(f"{variable} is {text[:40]!r}, must be a whole number from 1 to {maximum}")
    return int(text)
