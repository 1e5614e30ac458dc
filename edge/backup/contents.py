"""Which entries of a site's state directory a backup holds. A test fails for an entry that is in neither table.

A backup is a compressed tar archive: ``METADATA``, the files under their paths in the state directory, and ``END``.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Iterable
from pathlib import PurePath

from fl.worker.update_slot import PREFIX

FORMAT = 1
METADATA, END = "site-backup.json", "site-backup.end"

INCLUDED = (
    "site.toml",
    "policy.toml*",
    "initial-policy.toml",
    "policy-upgrade.json",
    "public-seeds.json",
    ".had-policy*",
    "datasets.toml*",
    "removed-datasets.toml",
    "paused",
    "usage.json",
    "*.pub",
    "keys",
    "certificates",
    "secrets",
    "console",
    "notify",
    "approvals",
    "data-versions",
    "site-state",
    "bases",
    "app-state",
    "serving",
    "models",
    "egress",
    "secagg",
)

EXCLUDED = {
    "sessions, kept updates and unsent replies": (
        "inbox",
        "outbox",
        "permits",
        "files",
        "kept-replies",
        "flower",
        "studies",
        "secagg/privacy-answers",
        "site-state/*/private-answer",
        f"site-state/*/{PREFIX}",
        "app-state/*/state-*",
        "app-state/*/reply-*",
    ),
    "written by tasks, so they may hold records": ("work", "runs", "runner"),
    "created again at each start": (
        "keys/executor.secret",
        "keys/local.key",
        "certificates/local.*",
        "serving/server.json",
        "serving/status.token",
        "serving/overview.json",
        "*/.reserve",
        "secagg/.*.checkpoint",
    ),
    "describe the running site or its machine": (
        "status.json",
        "crashes.json",
        "devices.json",
        "data-mounts.json",
        "pod-usage.json",
        "round-times.json",
        "refused-images.json",
        "tasks-not-isolated",
        "last-pause",
        "revoked*",
        "conformance*",
        "*.standby",
        "*.sock",
        "*.log",
        "*.log.[0-9]*",
        "serving-access.jsonl*",
    ),
    "unfinished operations and their remains": (
        "joining",
        "restoring",
        "before-restore",
        "lock",
        "*.lock",
        "*.part",
        ".*.link",
        "models/*.staging",
    ),
}
"""Patterns by reason. A ``*`` also matches ``/``, and a directory's exclusion covers all that it contains."""

_VERBATIM = ("secrets", "bases", "console")
"""The directories in which others choose the names, so that a name such as ``*.lock`` has no meaning."""


def matches(path: PurePath, patterns: Iterable[str]) -> bool:
    """Return whether a relative path, or a directory above it, matches a pattern."""
    names = [str(one) for one in (path, *path.parents[:-1])]
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns for name in names)


def is_excluded(path: PurePath) -> bool:
    """Return whether a relative path is left out on purpose."""
    if path.parts[0] in _VERBATIM:
        return matches(path, ["*.part"])
    return any(matches(path, patterns) for patterns in EXCLUDED.values())


def is_included(path: PurePath) -> bool:
    """Return whether a backup holds a relative path."""
    return matches(PurePath(path.parts[0]), INCLUDED) and not is_excluded(path)
