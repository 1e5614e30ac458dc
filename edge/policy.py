"""The site owner's policy: ``policy.toml`` in the state directory, enforced by the link and the runner.

Only the owner edits the file. The centre cannot change it, and learns only what was refused and why. The file is
reloaded when it changes. If a key is pinned in ``keys/policy.pub``, the site refuses all work unless
``policy.toml.sig`` is a valid signature of the file by that key.

``version = 2`` makes the policy hold for every request. A file without a version, or no file, keeps the meaning that it
had before there were versions; ``edge.policy_upgrade`` converts it.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from fl.config import check_range, load, names, read_toml, time_windows
from fl.config.site_policy import TRUNCATED_HINT, is_blank, version_of
from fl.config.toml import MAX_BYTES, read_text
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.link.serving_report import MAX_MODELS
from fl.metrics.thresholds import bounds_of
from fl.privacy.policy import PrivacyPolicy
from fl.queries.analysis_policy import AnalysisLimits, AnalysisPolicy
from fl.queries.policy import DataPolicy
from fl.secagg.policy import SitePolicy
from fl.secagg.storage import read_public_key
from fl.serving import signing
from fl.serving.release import DEFAULT_PROJECT, Release, SignedRelease

if TYPE_CHECKING:
    from edge.request import SiteRequest

T = TypeVar("T")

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
"""The initial policy file. ``check_complete`` compares existing files with this exact text to detect truncation."""

SAFE_POLICY = """\
# Site policy. Keep the last line: without it, the file counts as truncated and the site refuses all work.
# Only the site's owner edits this file. Changes apply without a restart.
# Check it with: fl site policy check            All keys: docs/reference/site.md

version = 2                                      # tasks read only what the owner has declared: fl site dataset add

[apps]
builtin = true                                   # allow fedfleet's built-in tasks
allow = []                                       # allow no custom code; list the SHA-256 of each app that you reviewed
trusted_keys = []                                # public keys of developers whose signed apps may run

[approvals]
enabled = false                                  # true: what this policy does not cover waits for your decision
every_study = false                              # true: every study waits for your decision

[data]
min_rows = 10                                    # no training, evaluation or query on fewer rows
min_cell = 5                                     # smaller counts are suppressed
# min_people = 10                                # needs the dataset's id_column
# secagg_only = true                             # send counts and statistics only with secure aggregation
# queries_per_day = 20
# model_dirs = ["/models"]                       # base models that the text task may load

# [analyses]                                     # none is allowed; what each reveals: docs/analyses-disclosure.md
# allow = ["glm", "cox", "kaplan_meier"]         # also "gbdt" and "custom"

[privacy]
# required = true                                # refuse all work without differential privacy
# epsilon = 8.0                                  # privacy budget over all runs

[secagg]
# required = true                                # refuse to send anything unmasked
# min_sites = 5                                  # minimum number of sites in a sum

[hours]
# time_zone = "Europe/Berlin"
# work = ["Mon-Fri 18:00-07:00", "Sat,Sun 00:00-24:00"]
# transfer = ["daily 22:00-06:00"]

[limits]
# upload_mbit_per_s = 10
# download_mbit_per_s = 50
# mib_per_day = 4096
# gpu_minutes_per_day = 240

[vote]
# accuracy = { at_least = 0.85 }                 # what a model must reach here for this site to vote yes

# End of policy
"""
"""The policy of ``fl site join --policy safe``. Its first and last line reveal truncation, also of an edited copy."""

VERSION = 2
"""The current version of the policy file."""

VERSION_2_KEYS: Mapping[str, tuple[str, ...]] = {
    "apps": ("builtin", "trusted_keys"),
    "approvals": ("enabled", "every_study"),
    "data": ("min_cell", "columns", "id_column", "model_dirs"),
    "privacy": ("allow_unprotected",),
}
"""By table, the keys that are refused in a policy without a version, where they would have no effect."""

SIGNING_CONTEXT = b"fedfleet site policy v1\0"

START_LINE, *_, END_LINE = SAFE_POLICY.splitlines()
"""A file that begins with the first of these comments counts as truncated unless it contains the second."""

_DIGEST = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, kw_only=True)
class AppsPolicy:
    """The ``[apps]`` table: which code may run here."""

    allow: tuple[str, ...] | None = None
    """SHA-256 of each app that may run, 64 hexadecimal digits; unset allows any, an empty list none. In version 2,
    built-in tasks need no entry, and a policy that requires differential privacy or secure aggregation, or has a
    privacy budget, allows only listed, signed or approved custom code."""

    builtin: bool = True
    """Version 2: whether the built-in tasks may run, whatever the digest of their app."""

    trusted_keys: tuple[str, ...] = ()
    """Version 2: Ed25519 public keys, 64 hexadecimal digits each. An app that one of them has signed may run."""

    def __post_init__(self) -> None:
        for number, digest in enumerate(self.allow or ()):
            if not _DIGEST.fullmatch(digest):
                raise ConfigError(
                    f"apps.allow[{number}] is {digest[:80]!r}, must be a SHA-256 in lower-case hexadecimal",
                    hint="the error for a refused app shows its digest",
                    code="invalid_value",
                    key=f"apps.allow[{number}]",
                )
        for number, key in enumerate(self.trusted_keys):
            if not _DIGEST.fullmatch(key):
                raise ConfigError(
                    f"apps.trusted_keys[{number}] is not a public key of 64 lower-case hexadecimal digits",
                    hint="copy the content of the developer's .pub file, which fl secagg key writes",
                    code="invalid_value",
                    key=f"apps.trusted_keys[{number}]",
                )


@dataclass(frozen=True, slots=True, kw_only=True)
class ApprovalsPolicy:
    """The ``[approvals]`` table: which studies wait for the owner's decision."""

    enabled: bool = False
    """Version 2: whether code, a project, columns or a kind of analysis that the policy does not cover become pending
    instead of being refused."""

    every_study: bool = False
    """Version 2: whether a study that the policy covers needs approval too. Requires `enabled`."""

    def __post_init__(self) -> None:
        if self.every_study and not self.enabled:
            raise ConfigError(
                "approvals.every_study is true, but approvals.enabled is not",
                hint="set enabled = true",
                code="conflict",
                key="approvals.every_study",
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
            raise ConfigError(
                f"hours.{name}: {err.message}", hint=err.hint, code="invalid_value", key=f"hours.{name}"
            ) from err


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
class ServingPolicy:
    """The ``[serving]`` table: which released models this site serves. Without it, the site serves none."""

    models: tuple[str, ...] = ()
    """The models that may be served, at most 16: `alias` for the default project, or `project/alias`. An alias may
    appear only once, because it is the model's name in requests."""

    keys: tuple[str, ...] = ()
    """Ed25519 public keys, 64 hexadecimal digits each. A release is served only while its signer is listed."""

    share_metrics: bool = False
    """Whether the centre receives request and error counts, latency, and the names of drifted inputs. Otherwise it
    receives only versions and rollout states."""

    def __post_init__(self) -> None:
        if len(self.models) > MAX_MODELS:
            raise ConfigError(
                f"serving.models has {len(self.models)} entries, must have at most {MAX_MODELS}",
                code="too_long",
                key="serving.models",
            )
        seen = set()
        for number, (project, alias) in enumerate(self.allowed):
            names.PROJECT.check(project, key=f"the project of serving.models[{number}]")
            names.MODEL.check(alias, key=f"the alias of serving.models[{number}]")
            if alias in seen:
                raise ConfigError(
                    f"serving.models[{number}] repeats the alias {alias}",
                    hint="requests name a model by its alias, so each project needs a different one",
                    code="duplicate",
                    key=f"serving.models[{number}]",
                )
            seen.add(alias)
        for number, key in enumerate(self.keys):
            if not _DIGEST.fullmatch(key):
                raise ConfigError(
                    f"serving.keys[{number}] is not a public key of 64 lower-case hexadecimal digits",
                    hint="copy the content of the signer's .pub file, which fl secagg key writes",
                    code="invalid_value",
                    key=f"serving.keys[{number}]",
                )

    @property
    def allowed(self) -> tuple[tuple[str, str], ...]:
        """The project and alias of each model."""
        parts = (name.rpartition("/") for name in self.models)
        return tuple((project if slash else DEFAULT_PROJECT, alias) for project, slash, alias in parts)

    def allows(self, project: str, alias: str) -> bool:
        """Return whether a model may be served."""
        return (project, alias) in self.allowed


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """A policy file. Without a version, it allows anything that it does not restrict, but see serving and analyses."""

    version: int = 1
    """`2` applies the policy to every request, and confines tasks to the data that the owner has declared. Write it
    above the first table, or run `fl site policy upgrade`."""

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
    def requires_noise(self) -> bool:
        """Whether differential privacy is required, under either of the two keys."""
        return self.privacy.required or self.secagg.privacy_required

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
        return self.apps.allow is None and not (self.version >= VERSION and self.protection_key)

    @classmethod
    def from_tables(cls, tables: Mapping[str, Any]) -> Policy:
        """Validate a parsed policy file.

        Raises:
            ConfigError: On an unknown key, a value out of its range, or a version 2 key without ``version = 2``.
        """
        for name, table in tables.items():
            if name != "vote" and isinstance(table, Mapping) and "version" in table:
                raise ConfigError(
                    f"unknown key {name}.version",
                    hint="move version above the first table",
                    code="unknown_key",
                    key=f"{name}.version",
                )
        if version_of(tables) < VERSION:
            for name, keys in VERSION_2_KEYS.items():
                table = tables.get(name)
                if isinstance(table, Mapping) and (key := next((key for key in keys if key in table), None)):
                    raise ConfigError(
                        f"{name}.{key} needs version = {VERSION}",
                        hint="fl site policy upgrade",
                        code="needs_version",
                        key=f"{name}.{key}",
                    )
        return load(cls, tables)

    @classmethod
    def from_file(cls, path: Path) -> Policy:
        """Load and validate a policy file. Without a file and a pinned key, return a policy that allows everything.

        Raises:
            ConfigError: On an unknown key or a value out of its range.
            RefusedError: If a key is pinned and the signature is missing or invalid.
        """
        if pinned := pinned_key(path):
            check_signature(path, pinned)
        elif not path.exists():
            return cls()
        try:
            found = cls.from_tables(read_toml(path))
            if pinned is None:  # a signed file cannot be truncated
                check_complete(read_text(path), path)
            return found
        except ConfigError as err:
            err.public = UNUSABLE
            raise


def check_complete(text: str, path: Path) -> None:
    """Reject a policy file that is blank, or a truncated copy of a file that fedfleet wrote.

    This happens after a full disk or an interrupted copy. A file of other comments is valid and allows everything.

    Raises:
        ConfigError: If the file is incomplete.
    """
    kept = text.strip()
    if kept.startswith(START_LINE) and END_LINE not in map(str.strip, kept.splitlines()):
        raise ConfigError(
            f"{path} is truncated, so the site's restrictions are unknown",
            hint=f'restore the file; if it is complete, add the last line "{END_LINE}"',
            code="policy_truncated",
        )
    if is_blank(text) or any(whole.startswith(kept) and kept != whole.strip() for whole in (FIRST_POLICY, SAFE_POLICY)):
        raise ConfigError(
            f"{path} is {'truncated' if kept else 'empty'}, so the site's restrictions are unknown",
            hint=TRUNCATED_HINT,
            code="policy_truncated" if kept else "policy_empty",
        )


def current(path: Path) -> Policy:
    """Return the policy in a file as ``Policy.from_file`` does, but parse and verify it only after a change."""
    return load_cached(path, Policy.from_file)


_loaded: dict[Path, tuple[object, Any]] = {}


def load_cached(path: Path, loader: Callable[[Path], T]) -> T:
    """Return ``loader(path)``, cached until the file, its signature or the pinned key changes.

    The cache compares contents, because a timestamp misses two edits within one clock tick. Errors are not cached.
    """

    def contents() -> object:
        return tuple(map(_content, (path, signature_path(path), path.parent / PINNED)))

    before = contents()
    if (cached := _loaded.get(path)) and cached[0] == before:
        found: T = cached[1]
        return found
    found = loader(path)
    if contents() == before:
        _loaded[path] = before, found
    return found


def _content(path: Path) -> bytes | int | None:
    try:
        with path.open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except OSError as err:
        return err.errno


def code_gap(policy: Policy, request: SiteRequest, *, is_signed: bool = False) -> str:
    """Return why the policy does not cover a request's code, or an empty string. The text may leave the site.

    Args:
        policy: The owner's policy.
        request: The request.
        is_signed: Whether one of ``apps.trusted_keys`` has signed the app.
    """
    return app_gap(policy, request.app_digest, is_builtin=request.is_builtin, is_signed=is_signed)


def app_gap(policy: Policy, digest: str, *, is_builtin: bool = False, is_signed: bool = False) -> str:
    """As ``code_gap``, for an app's digest."""
    if digest in (policy.apps.allow or ()):
        return ""
    gap = f"the app {digest or 'without a digest'} is not in apps.allow of this site's policy"
    if policy.version >= VERSION:
        if is_builtin:
            return "" if policy.apps.builtin else f"apps.builtin is false, and {gap}"
        if is_signed:
            return ""
        if policy.apps.allow is None and policy.protection_key:
            return f"custom code could bypass {policy.protection_key}, and {gap}"
    return "" if policy.apps.allow is None else gap


def check_app(policy: Policy, digest: str) -> None:
    """Refuse an app that the owner has not allowed. Under version 2 it counts as unsigned custom code.

    Args:
        policy: The owner's policy.
        digest: SHA-256 of the app's bundle (Flower's ``fab_hash``), in hexadecimal.

    Raises:
        RefusedError: Naming the digest and the key.
    """
    if gap := app_gap(policy, digest):
        raise RefusedError(gap, code="app_not_allowed")


def check_release(serving: ServingPolicy, signed: SignedRelease, project: str, alias: str) -> Release:
    """Return the release that the centre has assigned under an alias, if the owner allows it.

    Raises:
        RefusedError: If the model is not listed, the signer is not pinned, or the signature is invalid or is for
            another model.
    """
    if not serving.allows(project, alias):
        name = alias if project == DEFAULT_PROJECT else f"{project}/{alias}"
        raise RefusedError(
            f"the model {name} is not in serving.models of this site's policy", code="policy", key="serving.models"
        )
    release = signing.verify(signed, serving.keys)
    if (release.project, release.alias) != (project, alias):
        raise RefusedError(
            f"the release was signed for {release.project}/{release.alias}, not for {project}/{alias}",
            code="release_mismatch",
        )
    return release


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
            key=f"hours.{name}",
        )


def sign(path: Path, key: object) -> Path:
    """Sign a policy file, and return the path of the signature file.

    Args:
        path: The policy file.
        key: The owner's private key, Ed25519.

    Raises:
        ConfigError: If the file is invalid.
    """
    from fl.system.files import write_atomic

    Policy.from_tables(read_toml(path))
    if START_LINE in (text := read_text(path)):  # a site does not check a signed file for truncation
        check_complete(text, path)
    write_atomic(signature_path(path), signature(path.read_bytes(), key))
    return signature_path(path)


def signature(content: bytes, key: object, context: bytes = SIGNING_CONTEXT) -> str:
    """Return the text of the signature file for ``content``. ``context`` separates the kinds of signed files."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    assert isinstance(key, Ed25519PrivateKey)
    return key.sign(context + content).hex() + "\n"


def signature_path(path: Path) -> Path:
    """Return the path of a file's signature."""
    return path.with_name(path.name + SIGNATURE)


def pinned_key(path: Path) -> Ed25519PublicKey | None:
    """Return the key that must have signed ``path``, a file in a state directory, or ``None`` if none is pinned."""
    pinned = path.parent / PINNED
    return Ed25519PublicKey.from_public_bytes(read_public_key(str(pinned))) if pinned.exists() else None


def check_signature(path: Path, key: Ed25519PublicKey, context: bytes = SIGNING_CONTEXT) -> None:
    """Verify the owner's signature of a policy file, or with another ``context`` of another file.

    Raises:
        RefusedError: If the signature is missing or invalid.
    """
    signed = signature_path(path)
    hint = f"the owner signs it: fl site policy sign {path} --key FILE"
    try:
        key.verify(bytes.fromhex(signed.read_text(encoding="ascii").strip()), context + path.read_bytes())
    except FileNotFoundError as err:
        raise RefusedError(
            f"no such file: {err.filename}, and this site requires a signed policy",
            hint=hint,
            code="signed_policy_missing",
        ) from err
    except (InvalidSignature, ValueError) as err:
        raise RefusedError(
            f"{signed} is not a signature of {path.name} by the pinned key", hint=hint, code="policy_signature"
        ) from err
