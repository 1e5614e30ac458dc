"""Tells the owner that the policy file allows less than before an upgrade, until they have edited or replaced it.

``policy-upgrade.json`` records the file that the upgrade found. ``edge.upgrade.policy`` writes it once, and a new site
writes one when it joins that marks no upgrade. A site without the record still awaits that step.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Mapping
from typing import Any

from edge.home import Home
from fl.config import read_toml
from fl.errors import FLError
from fl.policy import reloading, upgrade
from fl.policy.loader import Policy
from fl.system.files import write_atomic

NOTICE = (
    "since the upgrade, what this site's policy does not state is closed, so some work waits for you; "
    "see fl site policy check; this notice ends when you edit or replace the policy"
)
WAITS = "since its upgrade, this site's policy does not allow this request; its owner can run fl site policy check"
"""The reason that a run gets."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What the upgrade found."""

    is_upgraded: bool = False
    """False at a site that has only known the closed defaults."""
    sha256: str = ""
    """The digest of the policy file that is in force after the upgrade."""
    had_file: bool = True
    """False if that file is the preset which a site without a policy gets."""


def write(home: Home, record: Record) -> None:
    """Store the record; raises ``StorageError``."""
    write_atomic(home.policy_upgrade, json.dumps(dataclasses.asdict(record)), mode=0o644)


def read(home: Home) -> Record:
    """Return the record. Without one, the upgrade is still to come, and will find today's file."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        fields = json.loads(home.policy_upgrade.read_bytes())
        return Record(**fields)
    return Record(is_upgraded=True, sha256=digest(home), had_file=home.policy.exists())


def digest(home: Home) -> str:
    """Return the SHA-256 of the policy file; empty if it is missing or unreadable."""
    try:
        return hashlib.sha256(home.policy.read_bytes()).hexdigest()
    except OSError:
        return ""


def former_tables(home: Home) -> Mapping[str, Any] | None:
    """Return the tables whose silence once meant permission; ``None`` at a site where it never did.

    Raises:
        FLError: If the policy file is invalid.
    """
    record = read(home)
    if not (record.is_upgraded and home.chain.exists()):
        return None
    reloading.peek(home.policy)
    is_unedited = digest(home) == record.sha256
    if not home.policy.exists() or (is_unedited and not record.had_file):
        return {}
    return read_toml(home.policy)


def is_unacknowledged(home: Home) -> bool:
    """Whether the notice is due. An invalid file has its own warning."""
    if home.policy.exists() and digest(home) != read(home).sha256:
        return False
    try:
        tables = former_tables(home)
    except FLError:
        return False
    return tables is not None and bool(upgrade.allowed_by_silence(tables))


def former_policy(home: Home, *, restricts_columns: bool) -> Policy | None:
    """Return what the file meant before the upgrade, as long as the notice is due."""
    tables = former_tables(home) if is_unacknowledged(home) else None
    if tables is None:
        return None
    return Policy.from_tables(upgrade.as_in_0_5(tables, restricts_columns=restricts_columns))
