"""Remembers which policy versions a site has had, so that a lost file is not mistaken for a site without a policy.

Each version leaves a marker file next to ``policy.toml``. Only ``fl site policy open`` removes the markers.
"""

from __future__ import annotations

import os
from pathlib import Path

from fl.errors import StorageError
from fl.policy._tolerance import warn
from fl.system.files import write_atomic

MARKERS = {2: ".had-policy-v2", 3: ".had-policy-v3"}
OPEN = "fl site policy open --reason TEXT"


def remember(path: Path, version: int) -> None:
    """Record that the policy at ``path`` is in force with this version."""
    if version in MARKERS and not os.path.exists(marker := path.with_name(MARKERS[version])):
        try:
            write_atomic(marker, f"This site has had a version {version} policy.\n", mode=0o644)
        except StorageError as err:
            warn(f"the site would not notice the loss of {path}: {err.message}")


def highest_version(path: Path) -> int:
    """Return the highest version that the policy at ``path`` has had, or 0. A task's path is a link to the site's."""
    paths = [path, path.parent / path.readlink()] if path.is_symlink() else [path]
    found = (version for version, name in MARKERS.items() for one in paths if os.path.exists(one.parent / name))
    return max(found, default=0)


def is_required(path: Path) -> bool:
    """Return whether the site refuses all work without this file."""
    return highest_version(path) >= 3
