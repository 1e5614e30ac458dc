"""Loads the site owner's ``policy.toml``, in the same way for every entry point.

Only the owner edits the file. The centre cannot change it, and learns only what was refused and why.

``version = 2`` makes the policy hold for every request. A file without a version, or no file, keeps the meaning that it
had before there were versions; ``fl site policy upgrade`` converts it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, Self

from fl.config import load, type_hints
from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError, FLError
from fl.metrics.thresholds import bounds_of
from fl.policy import _history, _tolerance
from fl.policy._tolerance import BAD_SIGNATURE, Tolerance, at_site, checking
from fl.policy.analyses import AnalysisLimits, AnalysisPolicy
from fl.policy.data import DataPolicy
from fl.policy.privacy import PrivacyPolicy
from fl.policy.signatures import PINNED, check_signature, pinned_key, signature, signature_path
from fl.policy.site_tables import ApprovalsPolicy, AppsPolicy, HoursPolicy, LimitsPolicy, ServingPolicy
from fl.policy.templates import END_LINE, check_complete, is_blank
from fl.secagg.policy import SitePolicy
from fl.system.files import write_atomic

FILE = "policy.toml"
UNUSABLE = "this site's policy file cannot be used: fl site status tells its owner why"
"""The only text that the centre receives about an invalid policy file."""

VERSION = 2
"""The version that ``fl site policy upgrade`` writes by default. Rules depend on the properties of ``Policy``."""

VERSIONS = (1, 2, 3)
"""The policy versions that this release enforces. A file without ``version``, or no file, has version 1."""

_NOISE_KEYS = {"privacy": "required", "secagg": "privacy_required"}
"""By table, the key that requires differential privacy. Each is an alias of the other."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """A policy file. Without a version, it allows anything that it does not restrict, but see serving and analyses."""

    version: int = 1
    """`2` applies the policy to every request, and confines tasks to the data that the owner has declared. With `3`,
    the owner also decides how rows are selected and recoded, and the site refuses all work if the file is lost. Write
    it above the first table, or run `fl site policy upgrade`."""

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
        version_of({"version": self.version})

    @property
    def is_strict(self) -> bool:
        """Whether the rules of version 2 apply, as they also do in later versions."""
        return self.version >= 2

    @property
    def controls_selections(self) -> bool:
        """Whether the rules of version 3 apply: the owner decides how rows are selected and recoded."""
        return self.version >= 3

    @property
    def needs_noise(self) -> bool:
        """Whether work without differential privacy is refused: if it is required or, from version 2, has a budget."""
        return self.requires_noise or self.privacy.needs_noise(self.version)

    @property
    def requires_noise(self) -> bool:
        """Whether differential privacy is required, under either of the two keys."""
        return self.privacy.required or self.secagg.privacy_required

    @property
    def _holds_small_changes(self) -> bool:
        """Where noise is required, nothing exact is answered, and a hold would itself depend on single records."""
        return self.approvals.hold_small_changes and self.data.min_cell > 1 and not self.needs_noise

    @property
    def _allows_intervals(self) -> bool:
        """Whether the sums for intervals need no approval. An owner who limits any result must agree to new ones."""
        data = self.data
        if data.intervals is not None:
            return data.intervals
        has_limits = data.has_limits or data.questions_per_day is not None or bool(self.protection_key)
        return not (self.is_strict or has_limits)

    @property
    def analysis_limits(self) -> AnalysisLimits:
        """The allowed kinds of analysis, and the limits whose defaults depend on the other tables."""
        return self.analyses.in_force(self.version, self.data, self.secagg)

    @property
    def protection_key(self) -> str:
        """The first key that demands a protection which custom code could bypass; empty if there is none."""
        demands = {
            "privacy.required": self.requires_noise,
            "privacy.epsilon": self.privacy.epsilon is not None,
            "privacy.epsilon_per_run": self.privacy.epsilon_per_run is not None,
            "secagg.required": self.secagg.required,
        }
        return next((key for key, is_set in demands.items() if is_set), "")

    @property
    def allows_any_code(self) -> bool:
        """Whether custom code runs without being listed, signed or approved."""
        return self.apps.allow is None and not (self.is_strict and self.protection_key)

    def with_aliases(self) -> Self:
        """Return the policy in which ``[privacy]`` and ``[secagg]`` each demand noise if the other does."""
        privacy = replace(self.privacy, required=self.requires_noise)
        return replace(self, privacy=privacy, secagg=replace(self.secagg, privacy_required=self.needs_noise))

    @classmethod
    def from_tables(cls, tables: Mapping[str, Any], *, tolerates: Tolerance = at_site, source: object = FILE) -> Self:
        """Validate a parsed policy file. A fault that the caller ``tolerates`` is a warning about ``source``.

        Raises:
            ConfigError: On an unknown key, a value out of its range, or a version 2 key without ``version = 2``.
        """
        _check_versions(tables, tolerates, source)
        try:
            found = load(cls, tables)
        except ConfigError:
            valid = {}
            for name, table in tables.items():
                if name in _NOISE_KEYS and isinstance(table, Mapping) and table.get(_NOISE_KEYS[name]):
                    valid[name] = {_NOISE_KEYS[name]: True}  # an ignored table still binds its alias
                with checking(name if name in ("version", *TABLES) else _tolerance.UNKNOWN_TABLE, tolerates, source):
                    load(cls, {name: table})
                    valid[name] = table
            found = load(cls, valid)
        with checking(_tolerance.ALIAS_CONFLICT, tolerates, source):
            found.with_aliases()
        return found

    @classmethod
    def from_text(cls, text: str, path: Path, *, tolerates: Tolerance = at_site, is_signed: bool = False) -> Self:
        """As ``from_tables``, for the text of the file at ``path``, which must be complete."""
        found = cls.from_tables(parse_toml(text, str(path)), tolerates=tolerates, source=path)
        if not is_signed:  # a signed file cannot be truncated
            check_complete(text, path)
        elif is_blank(text):
            with checking(_tolerance.SIGNED_BLANK, tolerates, path):
                check_complete(text, path)
        return found

    @classmethod
    def from_file(cls, path: Path, *, tolerates: Tolerance = at_site) -> Self:
        """Load and validate a policy file. Without a file and a pinned key, return a policy that allows everything.

        Raises:
            ConfigError: If it is truncated, has an unknown key or a value out of its range, or is missing at a site
                that has had version 3.
            RefusedError: If a key is pinned and the signature is missing or invalid.
        """
        is_signed = _is_signed(path, tolerates)
        if not (is_signed or path.exists()):
            _check_not_lost(path)
            return cls()
        try:
            return cls.from_text(read_text(path), path, tolerates=tolerates, is_signed=is_signed)
        except ConfigError as err:
            err.public = UNUSABLE
            raise


TABLES = tuple(table.name for table in fields(Policy) if table.name != "version")
"""The valid tables."""


def version_of(tables: Mapping[str, Any]) -> int:
    """Return the version of a parsed policy file.

    Raises:
        ConfigError: If this release does not know it, and might therefore enforce less than the owner expects.
    """
    version = tables.get("version", 1)
    if type(version) is not int or version not in VERSIONS:
        raise ConfigError(
            f"the policy's version is {version!r:.40}, must be 1, 2 or 3",
            hint="correct it, or upgrade fedfleet at the site and in its task pods",
            code="invalid_value",
            key="version",
        )
    return version


def sign(path: Path, key: object) -> Path:
    """Sign a policy file, and return the path of the signature file.

    Args:
        path: The policy file.
        key: The owner's private key, Ed25519.

    Raises:
        ConfigError: If the file is invalid or truncated; a site takes the signature as proof that it is complete.
    """
    text = read_text(path)
    Policy.from_text(text, path, is_signed=is_blank(text))  # a blank file gets the warning that the site will give
    write_atomic(signature_path(path), signature(path.read_bytes(), key))
    return signature_path(path)


def _check_not_lost(path: Path) -> None:
    """Refuse to work without a policy file at a site that has had version 3."""
    if _history.is_required(path):
        err = ConfigError(
            f"{path} is missing, and this site has had a version 3 policy",
            hint=f"restore the file or its ConfigMap, or allow everything with {_history.OPEN}",
            code="policy_missing",
        )
        err.public = UNUSABLE
        raise err


def _keys_after(version: int) -> Iterator[tuple[str, str, int]]:
    """Yield the table, name and first version of each key that would have no effect in a policy of this version."""
    for name, table in type_hints(Policy).items():
        for key in fields(table) if is_dataclass(table) else ():
            if (since := key.metadata.get("since", 1)) > version:
                yield name, key.name, since


def _check_versions(tables: Mapping[str, Any], tolerates: Tolerance, source: object) -> None:
    """Refuse a misplaced or unknown version, and a key of a later one."""
    present = {(name, key) for name, table in tables.items() if isinstance(table, Mapping) for key in table}
    for name in TABLES:
        if name != "vote" and (name, "version") in present:
            key, hint = f"{name}.version", "move version above the first table"
            with checking(name, tolerates, source):
                raise ConfigError(f"unknown key {key}", hint=hint, code="unknown_key", key=key)
    version = 1
    with checking("version", tolerates, source):
        version = version_of(tables)
    for table, name, since in _keys_after(version):
        if (table, name) in present:
            key, hint = f"{table}.{name}", "fl site policy upgrade" + f" --policy-version {since}" * (since > VERSION)
            with checking(key, tolerates, source):
                raise ConfigError(f"{key} needs version = {since}", hint=hint, code="needs_version", key=key)


def _is_signed(path: Path, tolerates: Tolerance) -> bool:
    """Verify the file's signature if a key is pinned, and return whether it is valid."""
    # A task reads a link to the site's file, and the key and the signature are next to that file.
    if tolerates(BAD_SIGNATURE) and path.is_symlink() and not os.path.exists(path.parent / PINNED):
        path = path.parent / path.readlink()
    with checking(BAD_SIGNATURE, tolerates, path):
        if pinned := pinned_key(path):
            check_signature(path, pinned)
            return True
    return False


def _copy_for_pod(path: Path) -> bytes:
    """Return the file for a task pod. A pod cannot verify a signature, so a signed file is marked as complete."""
    with contextlib.suppress(FLError):
        text = read_text(path)
        if _is_signed(path, _tolerance.in_task) and text == read_text(path) and not is_blank(text):
            return f"{text}\n{END_LINE}\n".encode()
    return path.read_bytes()
