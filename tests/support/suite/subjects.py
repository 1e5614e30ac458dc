"""Divide the parts ``slow`` and ``federations`` into the groups of ``subjects.toml``."""

from __future__ import annotations

import tomllib
from pathlib import Path, PurePath

_TABLE: dict[str, dict[str, list[str]]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
FAMILIES = tuple(_TABLE)
PATHS = {f"{family}-{subject}": paths for family in FAMILIES for subject, paths in _TABLE[family].items()}
"""The paths of each group, below ``tests`` and without ``.py``."""
POSTGRESQL = "slow-postgresql"
POSTGRESQL_DIRECTORY = "server"
"""Its slow tests that are parametrised with PostgreSQL form that group."""


def family_of(part: str) -> str:
    """Return ``slow`` or ``federations`` for one of their groups, and any other name unchanged."""
    return part.partition("-")[0]


def group_of(family: str, file: PurePath) -> str | None:
    """Return the group of a test file, whose path is relative to ``tests``."""
    for path in (file.with_suffix(""), *file.parents):
        for subject, paths in _TABLE[family].items():
            if path.as_posix() in paths:
                return f"{family}-{subject}"
    return None
