"""The site owner's policy: ``policy.toml`` in the state directory, enforced by the link and the runner.

Only the owner edits the file. The centre cannot change it, and learns only what was refused and why. The file is
reloaded when it changes. If a key is pinned in ``keys/policy.pub``, the site refuses all work unless
``policy.toml.sig`` is a valid signature of the file by that key.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from fl.config import check_range, load, read_toml, time_windows
from fl.config.toml import read_text
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.metrics.thresholds import bounds_of
from fl.privacy.policy import PrivacyPolicy
from fl.queries.policy import DataPolicy
from fl.secagg.policy import TRUNCATED_HINT, SitePolicy, is_blank
from fl.secagg.storage import read_public_key

FILE, SIGNATURE, PINNED = "policy.toml", ".sig", Path("keys", "policy.pub")
UNUSABLE = "this site's policy file cannot be used: fl site status tells its owner why"
"""The only text that the centre receives about an invalid policy file."""
MIB = 1024 * 1024
FIRST_POLICY = """\
# What this site's owner allows. Everything that is not named here is allowed. Every key: docs/reference/site.md
# Check it with: fl site policy check

[apps]
# allow = ["<SHA-256 of an app>"]                # unset: any app; a refusal names the digest

[hours]
# time_zone = "Europe/Berlin"
# work = ["Mon-Fri 18:00-07:00", "Sat,Sun 00:00-24:00"]
# transfer = ["daily 22:00-06:00"]

[limits]
# upload_mbit_per_s = 10
# download_mbit_per_s = 50
# mib_per_day = 4096
# gpu_minutes_per_day = 240

[data]
# min_rows = 50                                  # questions about fewer are not answered
# secagg_only = true                             # nor any in clear

[vote]
# accuracy = { at_least = 0.85 }                 # what a model must reach here for this site's yes

[privacy]
# epsilon = 8.0                                  # what all runs together may tell about one record

[secagg]
# required = true                                # nothing leaves in clear
# min_sites = 5                                  # smallest cohort of a sum
"""
"""The initial policy file. ``_check_complete`` compares existing files with this exact text to detect truncation."""

_CONTEXT = b"fedfleet site policy v1\0"
_DIGEST = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, kw_only=True)
class AppsPolicy:
    """The ``[apps]`` table: which code may run here."""

    allow: tuple[str, ...] | None = None
    """SHA-256 of each app that may run, 64 hexadecimal digits; unset allows any, an empty list none."""

    def __post_init__(self) -> None:
        for number, digest in enumerate(self.allow or ()):
            if not _DIGEST.fullmatch(digest):
                raise ConfigError(
                    f"apps.allow[{number}] is {digest[:80]!r}, must be a SHA-256 in lower-case hexadecimal",
                    hint="the error for a refused app shows its digest",
                )


@dataclass(frozen=True, slots=True, kw_only=True)
class HoursPolicy:
    """The ``[hours]`` table: the training and transfer windows."""

    time_zone: str = "UTC"
    """Default time zone of the windows. Daily budgets reset at midnight in this zone."""

    work: tuple[str, ...] = ()
    """Windows in which tasks may start, such as `Mon-Fri 18:00-07:00`; empty means always."""

    transfer: tuple[str, ...] = ()
    """Windows in which models and updates may be sent, such as `Sat 01:00-05:00 Europe/Berlin`; empty means always."""

    def __post_init__(self) -> None:
        time_windows.find_zone(self.time_zone)
        for name in ("work", "transfer"):
            _ = self.windows(name)

    def windows(self, name: str) -> list[time_windows.Window]:
        """Parse the ``work`` or ``transfer`` windows."""
        try:
            return [time_windows.parse(text, self.time_zone) for text in getattr(self, name)]
        except ConfigError as err:
            raise ConfigError(f"hours.{name}: {err.message}", hint=err.hint) from err


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitsPolicy:
    """The ``[limits]`` table: bandwidth limits and daily budgets."""

    upload_mbit_per_s: float | None = None
    """Maximum upload rate in Mbit/s; unset means no limit."""

    download_mbit_per_s: float | None = None
    """Maximum download rate in Mbit/s; unset means no limit."""

    mib_per_day: float | None = None
    """Daily traffic budget for models and updates, both directions together, in MiB; unset means no limit."""

    gpu_minutes_per_day: float | None = None
    """Minutes per day for which tasks may hold the GPU; unset means no limit."""

    def __post_init__(self) -> None:
        check_range("limits.upload_mbit_per_s", self.upload_mbit_per_s, at_least=0.01)
        check_range("limits.download_mbit_per_s", self.download_mbit_per_s, at_least=0.01)
        check_range("limits.mib_per_day", self.mib_per_day, at_least=0)
        check_range("limits.gpu_minutes_per_day", self.gpu_minutes_per_day, at_least=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """A policy file. Anything that it does not restrict is allowed."""

    apps: AppsPolicy = field(default_factory=AppsPolicy)
    """Which code may run here."""

    hours: HoursPolicy = field(default_factory=HoursPolicy)
    """When tasks may start, and when models and updates may be transferred."""

    limits: LimitsPolicy = field(default_factory=LimitsPolicy)
    """Limits on bandwidth, daily traffic and GPU time."""

    data: DataPolicy = field(default_factory=DataPolicy)
    """Restrictions on federated analytics queries."""

    privacy: PrivacyPolicy = field(default_factory=PrivacyPolicy)
    """The differential privacy budget over all runs."""

    secagg: SitePolicy = field(default_factory=SitePolicy)
    """Minimum thresholds for secure aggregation, and whether unmasked results may leave the site."""

    vote: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Metric bounds that a model must meet here for this site to vote yes: ``accuracy = { at_least = 0.85 }``."""

    def __post_init__(self) -> None:
        bounds_of(self.vote, "vote")

    @classmethod
    def from_file(cls, path: Path) -> Policy:
        """Load and validate a policy file. Without a file and a pinned key, return a policy that allows everything.

        Raises:
            ConfigError: On an unknown key or a value out of its range.
            RefusedError: If a key is pinned and the signature is missing or invalid.
        """
        pinned = path.parent / PINNED
        if pinned.exists():
            check_signature(path, Ed25519PublicKey.from_public_bytes(read_public_key(str(pinned))))
        elif not path.exists():
            return cls()
        try:
            found = load(cls, read_toml(path))
            if not pinned.exists():  # a signed file cannot be truncated
                _check_complete(path)
            return found
        except ConfigError as err:
            err.public = UNUSABLE
            raise


def _check_complete(path: Path) -> None:
    """Reject a policy file that is blank or a truncated copy of the initial file.

    This happens after a full disk or an interrupted copy. A file of other comments is valid and allows everything.
    """
    text = read_text(path)
    is_truncated = FIRST_POLICY.startswith(text.strip()) and text.strip() != FIRST_POLICY.strip()
    if is_truncated or is_blank(text):
        raise ConfigError(
            f"{path} is {'truncated' if text.strip() else 'empty'}, so the site's restrictions are unknown",
            hint=TRUNCATED_HINT,
        )


def check_app(policy: Policy, digest: str) -> None:
    """Refuse an app that the owner has not allowed.

    Args:
        policy: The owner's policy.
        digest: SHA-256 of the app's bundle (Flower's ``fab_hash``), in hexadecimal.

    Raises:
        RefusedError: Naming the digest and the key.
    """
    if policy.apps.allow is not None and digest not in policy.apps.allow:
        raise RefusedError(f"the app {digest or 'without a digest'} is not in apps.allow of this site's policy")


def check_work_hours(policy: Policy, now: datetime.datetime) -> None:
    """Refuse to start a task outside the owner's hours.

    Raises:
        NotNowError: With the start of the next window.
    """
    _check_hours(policy, "work", now)


def check_transfer_hours(policy: Policy, now: datetime.datetime) -> None:
    """Refuse to start a transfer outside the owner's transfer windows.

    Raises:
        NotNowError: With the start of the next window.
    """
    _check_hours(policy, "transfer", now)


def allows_work_s(policy: Policy, after: datetime.datetime) -> float | None:
    """Return the Unix time at which work and transfer windows are next both open, or ``None`` if never."""
    opens = time_windows.all_open((policy.hours.windows("work"), policy.hours.windows("transfer")), after)
    return None if opens is None else opens.timestamp()


def _check_hours(policy: Policy, name: str, now: datetime.datetime) -> None:
    allowed = policy.hours.windows(name)
    if not time_windows.is_open(allowed, now):
        raise NotNowError(
            f"outside hours.{name} of this site's policy; the next starts {time_windows.opens_next(allowed, now)}",
            until_s=allows_work_s(policy, now),
        )


def sign(path: Path, key: object) -> Path:
    """Sign a policy file, and return the path of the signature file.

    Args:
        path: The policy file.
        key: The owner's private key, Ed25519.

    Raises:
        ConfigError: If the file is invalid.
    """
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from fl.system.files import write_atomic

    assert isinstance(key, Ed25519PrivateKey)
    load(Policy, read_toml(path))
    signature_path = path.with_name(path.name + SIGNATURE)
    write_atomic(signature_path, key.sign(_CONTEXT + path.read_bytes()).hex() + "\n")
    return signature_path


def check_signature(path: Path, key: Ed25519PublicKey) -> None:
    """Verify the owner's signature of a policy file.

    Raises:
        RefusedError: If the signature is missing or invalid.
    """
    signature_path = path.with_name(path.name + SIGNATURE)
    hint = f"the owner signs it: fl site policy sign {path} --key FILE"
    try:
        key.verify(bytes.fromhex(signature_path.read_text(encoding="ascii").strip()), _CONTEXT + path.read_bytes())
    except FileNotFoundError as err:
        raise RefusedError(f"no such file: {err.filename}, and this site requires a signed policy", hint=hint) from err
    except (InvalidSignature, ValueError) as err:
        raise RefusedError(f"{signature_path} is not a signature of {path.name} by the pinned key", hint=hint) from err
