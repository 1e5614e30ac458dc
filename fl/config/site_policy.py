"""Reads a site's ``policy.toml`` for the packages that each interpret one of its tables."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config import unknown
from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError

VERSION = "version"
VERSIONS = (1, 2)
"""The policy versions that this release enforces. A file without ``version``, or no file, has version 1."""

TABLES = ("secagg", "apps", "approvals", "hours", "limits", "data", "analyses", "privacy", "vote", "serving")
"""The valid tables; see ``edge.policy``."""

TRUNCATED_HINT = "restore the file, or delete it to allow everything"
"""The hint for a truncated policy file."""


def is_blank(text: str) -> bool:
    """Return whether a policy file has no key and no comment, as after a full disk or an interrupted copy."""
    return all(not line.strip() or (line.lstrip().startswith("[") and "#" not in line) for line in text.split("\n"))


def read_policy(path: Path) -> dict[str, Any]:
    """Parse a policy file.

    Raises:
        ConfigError: If it is missing or blank, or has an unknown table or version.
    """
    text = read_text(path)
    tables = parse_toml(text, str(path))
    version_of(tables)
    for table in tables:
        if table not in (VERSION, *TABLES):  # a misspelt table would otherwise disable its restrictions
            raise unknown("table", table, TABLES)
    if is_blank(text):
        raise ConfigError(
            f"{path} is empty, so the site's restrictions are unknown", hint=TRUNCATED_HINT, code="policy_empty"
        )
    return tables


def version_of(tables: Mapping[str, Any]) -> int:
    """Return the version of a parsed policy file.

    Raises:
        ConfigError: If this release does not know it, and might therefore enforce less than the owner expects.
    """
    version = tables.get(VERSION, 1)
    if type(version) is not int or version not in VERSIONS:
        raise ConfigError(
            f"the policy's version is {version!r:.40}, must be 1 or 2",
            hint="correct it, or upgrade fedfleet at the site and in its task pods",
            code="invalid_value",
            key="version",
        )
    return version
