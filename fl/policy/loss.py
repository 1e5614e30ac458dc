"""Tells a lost policy file from one that a site has never had, by a marker file next to ``policy.toml``.

A lost file may have had a privacy budget, so the defaults cannot replace it.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from fl.errors import ConfigError, StorageError
from fl.policy.upgrade import EARLIER_MARKERS
from fl.system.files import write_atomic

log = logging.getLogger(__name__)

MARKER = ".had-policy-v3"
MARKERS = (MARKER, *EARLIER_MARKERS)


def remember(path: Path) -> None:
    """Record that the site has the policy file ``path``, if that exists. After a failure, the next call tries again."""
    if path.exists() and not is_required(path):
        try:
            mark(path)
        except StorageError as err:
            log.warning("cannot record that the site has %s: %s", path, err.message)


def mark(path: Path) -> None:
    """Record that the site has had the policy file ``path``; raises ``StorageError``."""
    write_atomic(path.with_name(MARKER), "This site has had a policy file.\n", mode=0o644)


def is_required(path: Path) -> bool:
    """Return whether the site refuses all work without this file. A task's path is a link to the site's."""
    paths = [path, path.parent / path.readlink()] if path.is_symlink() else [path]
    return any(os.path.exists(one.parent / name) for one in paths for name in MARKERS)


def check_not_lost(path: Path) -> None:
    """Raise ``ConfigError`` if the site has had the file ``path``, which is missing."""
    if is_required(path):
        raise ConfigError(
            f"{path} is missing, and it may have had limits such as a privacy budget",
            hint="restore the file or its ConfigMap; fl site policy template prints a new one",
            code="policy_missing",
        )
