"""Loads the site owner's ``policy.toml``, in the same way for every entry point.

Only the owner edits the file. The centre cannot change it, and learns only what was refused and why. A missing file,
table or key is the closed side: only a written key opens something.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Self

from fl.config import load
from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError, FLError
from fl.metrics.thresholds import bounds_of
from fl.policy import loss, upgrade
from fl.policy.analyses import AnalysisPolicy
from fl.policy.data import DataPolicy
from fl.policy.privacy import PrivacyPolicy
from fl.policy.signatures import PINNED, check_signature, pinned_key, signature, signature_path
from fl.policy.site_tables import ApprovalsPolicy, AppsPolicy, HoursPolicy, LimitsPolicy, ServingPolicy
from fl.policy.templates import END_LINE, check_complete
from fl.secagg.policy import SitePolicy
from fl.system.files import write_atomic

FILE = "policy.toml"
UNUSABLE = "this site's policy file cannot be used: fl site status tells its owner why"
"""The only text that the centre receives about an invalid policy file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """A policy file. Every default is the closed side."""

    version: int = upgrade.FORMAT
    """The file's format. Write `version = 3` above the first table; a file without it has format 1."""

    apps: AppsPolicy = field(default_factory=AppsPolicy)
    """Which code may run here."""

    approvals: ApprovalsPolicy = field(default_factory=ApprovalsPolicy)
    """Which studies wait for the owner's decision."""

    hours: HoursPolicy = field(default_factory=HoursPolicy)
    """When tasks may start, and when models and updates may be transferred."""

    limits: LimitsPolicy = field(default_factory=LimitsPolicy)
    """Limits on bandwidth, daily traffic and GPU time."""

    data: DataPolicy = field(default_factory=DataPolicy)
    """Minimum counts, usable columns, and limits on queries."""

    analyses: AnalysisPolicy = field(default_factory=AnalysisPolicy)
    """Which regression models, survival analyses and boosted trees may be fitted, and their limits."""

    privacy: PrivacyPolicy = field(default_factory=PrivacyPolicy)
    """The differential privacy budget over all runs."""

    secagg: SitePolicy = field(default_factory=SitePolicy)
    """Minimum thresholds for secure aggregation, and whether unmasked results may leave the site."""

    serving: ServingPolicy = field(default_factory=ServingPolicy)
    """Which released models this site serves, and whose signatures it accepts."""

    vote: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Metric bounds that a model must meet here for this site to vote yes: ``accuracy = { at_least = 0.85 }``."""

    def __post_init__(self) -> None:
        bounds_of(self.vote, "vote")

    @property
    def needs_noise(self) -> bool:
        """Whether work without differential privacy is refused, because noise is required or has a budget."""
        return self.requires_noise or self.privacy.needs_noise

    @property
    def requires_noise(self) -> bool:
        """Whether differential privacy is required, under either of the two keys."""
        return self.privacy.required or self.secagg.privacy_required

    @property
    def holds_small_changes(self) -> bool:
        """Where noise is required, nothing exact is answered, and a hold would itself depend on single records."""
        return self.approvals.hold_small_changes and self.data.min_cell > 1 and not self.needs_noise

    @property
    def shows_row_numbers(self) -> bool:
        """Whether a text that leaves the site may name an invalid row. Required noise must hide that there is one."""
        return self.data.row_numbers and not self.needs_noise

    def with_aliases(self) -> Self:
        """Return the policy in which ``[privacy]`` and ``[secagg]`` each demand noise if the other does."""
        privacy = replace(self.privacy, required=self.requires_noise)
        return replace(self, privacy=privacy, secagg=replace(self.secagg, privacy_required=self.needs_noise))

    @classmethod
    def from_tables(cls, tables: Mapping[str, Any]) -> Self:
        """Validate a parsed policy file of any format.

        Raises:
            ConfigError: On an unknown key or format, or a value out of its range.
        """
        _check_place_of_version(tables)
        policy = load(cls, upgrade.translated(tables))
        policy.with_aliases()  # the two tables may contradict each other
        return policy

    @classmethod
    def from_text(cls, text: str, path: Path, *, is_signed: bool = False) -> Self:
        """As ``from_tables``, for the text of the file at ``path``, which must be complete."""
        policy = cls.from_tables(parse_toml(text, str(path)))
        if not is_signed:  # a signed file cannot be truncated
            check_complete(text, path)
        return policy

    @classmethod
    def from_file(cls, path: Path) -> Self:
        """Load and validate a policy file. A site that has never had one, and has pinned no key, has the defaults.

        Raises:
            ConfigError: If the file is truncated or lost, or has an unknown key or a value out of its range.
            RefusedError: If a key is pinned and the signature is missing or invalid.
        """
        is_signed = _is_signed(path)
        try:
            if is_signed or path.exists():
                return cls.from_text(read_text(path), path, is_signed=is_signed)
            loss.check_not_lost(path)
        except ConfigError as err:
            err.public = UNUSABLE
            raise
        return cls()


TABLES = tuple(table.name for table in fields(Policy) if table.name != "version")
"""The valid tables."""


def sign(path: Path, key: object) -> Path:
    """Sign a policy file, and return the path of the signature file.

    Args:
        path: The policy file.
        key: The owner's private key, Ed25519.

    Raises:
        ConfigError: If the file is invalid or truncated; a site takes the signature as proof that it is complete.
    """
    Policy.from_text(read_text(path), path)
    write_atomic(signature_path(path), signature(path.read_bytes(), key))
    return signature_path(path)


def copy_for_pod(path: Path) -> bytes:
    """Return the file for a task pod. A pod cannot verify a signature, so a signed file is marked as complete."""
    with contextlib.suppress(FLError):
        text = read_text(path)
        if _is_signed(path) and text == read_text(path):
            return f"{text}\n{END_LINE}\n".encode()
    return path.read_bytes()


def _check_place_of_version(tables: Mapping[str, Any]) -> None:
    for name in TABLES:
        if name != "vote" and isinstance(tables.get(name), Mapping) and "version" in tables[name]:
            key = f"{name}.version"
            raise ConfigError(
                f"unknown key {key}", hint="move version above the first table", code="unknown_key", key=key
            )


def _is_signed(path: Path) -> bool:
    """Return whether a key is pinned. Raises ``RefusedError`` if the file then has no valid signature."""
    # A task reads a link to the site's file, and the key and the signature are next to that file.
    if path.is_symlink() and not (path.parent / PINNED).exists():
        path = path.parent / path.readlink()
    pinned = pinned_key(path)
    if pinned:
        check_signature(path, pinned)
    return pinned is not None
