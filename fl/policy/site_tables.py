"""The tables of ``policy.toml`` that the link and the runner enforce: code, approvals, resources and serving."""

from __future__ import annotations

import datetime
import re
from dataclasses import dataclass
from typing import Annotated, Literal

from fl.config import names, time_windows
from fl.config.bounds import NonNegative, Range, check_bounds
from fl.errors import ConfigError
from fl.link.serving_report import MAX_MODELS
from fl.serving.release import DEFAULT_PROJECT

MIB = 1024 * 1024
_DIGEST = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, kw_only=True)
class AppsPolicy:
    """The ``[apps]`` table: which code may run here."""

    allow: tuple[str, ...] | Literal["any"] = ()
    """SHA-256 of each app that may run without an approval, 64 hexadecimal digits, or `"any"`. Custom code has the
    records, so it can bypass every rule about data and privacy."""

    builtin: bool = True
    """Whether the built-in tasks may run, whatever the digest of their app."""

    trusted_keys: tuple[str, ...] = ()
    """Ed25519 public keys, 64 hexadecimal digits each. An app that one of them has signed may run."""

    sent_bases: bool = False
    """Whether a run may send any base model (`run.send_base`) without an approval. Its chat template is code."""

    network: bool = False
    """Whether custom code that asks for [the network](confinement.md#the-network) gets it without an approval."""

    confinement: Literal["required", "optional", "off"] = "required"
    """Whether custom code is [confined](confinement.md). Where the kernel cannot do that, `required` lets it run only
    with an approval, and `optional` without one. With `off`, it always has the site's account and network."""

    def __post_init__(self) -> None:
        hint = "the error for a refused app shows its digest"
        _check_digests("apps.allow", self.digests, "{!r}, must be a SHA-256 in lower-case hexadecimal", hint)
        _check_public_keys("apps.trusted_keys", self.trusted_keys, "developer")

    @property
    def allows_any_code(self) -> bool:
        """Whether custom code runs without being listed, signed or approved."""
        return self.allow == "any"

    @property
    def digests(self) -> tuple[str, ...]:
        """The apps that are listed by name."""
        return () if self.allow == "any" else self.allow

    def describe(self, *, approvals: ApprovalsPolicy) -> list[tuple[str, str]]:
        """Return the rows of ``fl site policy check`` about code and approvals."""
        listed = [("", digest) for digest in self.digests]
        count = f"{len(listed)} allowed" if listed else "none"
        if self.allows_any_code:
            count = "any; custom code can bypass all rules about data and privacy below"
        elif listed:
            count += "; the rules about data and privacy below hold only if that code follows them"
        bases = []
        if self.sent_bases:
            bases.append(("sent base models", "any; a chat template is code that runs on the records"))
        if not listed and not self.allows_any_code and (self.trusted_keys or approvals.enabled):
            ways = " or ".join(["signed"] * bool(self.trusted_keys) + ["approved"] * approvals.enabled)
            count = f"only if {ways}; the rules about data and privacy below hold only if that code follows them"
        pending = "every study" if approvals.every_study else "code, projects, columns and analyses outside the policy"
        builtin = "allowed" if self.builtin else "only if their app is listed" if listed else "not allowed"
        return [
            ("built-in tasks", builtin),
            ("custom code", count),
            *listed,
            *(("trusted key", key) for key in self.trusted_keys),
            *bases,
            ("approvals", f"needed for {pending}" if approvals.enabled else "off"),
            *(("", note) for note in self.approval_notes(approvals)),
        ]

    def approval_notes(self, approvals: ApprovalsPolicy) -> list[str]:
        """Say what runs without a decision, because an owner with approvals expects to be asked."""
        if not self.builtin or not approvals.enabled or approvals.every_study:
            return []
        return [
            "masked built-in training and statistics on declared data need no approval",
            "to decide on those too, set approvals.every_study = true",
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class ApprovalsPolicy:
    """The ``[approvals]`` table: which studies wait for the owner's decision."""

    enabled: bool = True
    """Whether code, a project, columns, a selection, a kind of analysis or unmasked results that the policy does not
    cover become pending. With `false` they are refused, and no stored approval counts."""

    every_study: bool = False
    """Whether a study that the policy covers needs approval too. Requires `enabled`."""

    hold_small_changes: bool = True
    """Whether exact built-in analyses and statistics become pending if a table differs for fewer than `data.min_cell`
    people from a version that the site has answered from. Without `enabled`, they are refused."""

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
        if self.time_zone != "UTC":  # a confined app creates the default, and may be unable to read the zone database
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

    def describe(self, now: datetime.datetime) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        found = []
        for name in ("work", "transfer"):
            allowed = self.windows(name)
            found.append((f"{name} hours", ", ".join(window.text for window in allowed) or "at any hour"))
            if not time_windows.is_open(allowed, now):
                found.append(("", f"closed now; opens {time_windows.opens_next(allowed, now)}"))
            elif allowed:
                found.append(("", "open now"))
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitsPolicy:
    """The ``[limits]`` table: bandwidth limits and daily budgets."""

    upload_mbit_per_s: Annotated[float | None, Range(at_least=0.01)] = None
    """Maximum upload rate in Mbit/s; unset means no limit."""

    download_mbit_per_s: Annotated[float | None, Range(at_least=0.01)] = None
    """Maximum download rate in Mbit/s; unset means no limit."""

    mib_per_day: NonNegative | None = None
    """Daily traffic budget for models and updates, both directions together, in MiB; unset means no limit."""

    gpu_minutes_per_day: NonNegative | None = None
    """Minutes per day for which tasks may hold the GPU; unset means no limit."""

    def __post_init__(self) -> None:
        check_bounds(self, "limits.")

    def describe(self, traffic_left: str, gpu_left: str) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``, with what is left of today's budgets."""
        rates = {"upload": self.upload_mbit_per_s, "download": self.download_mbit_per_s}
        mib, minutes = self.mib_per_day, self.gpu_minutes_per_day
        return [
            *((name, "no limit" if rate is None else f"at most {rate:g} Mbit/s") for name, rate in rates.items()),
            ("daily traffic", "no limit" if mib is None else f"{mib:g} MiB, {traffic_left} left"),
            ("daily GPU time", "no limit" if minutes is None else f"{minutes:g} min, {gpu_left} left"),
        ]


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
        _check_public_keys("serving.keys", self.keys, "signer")

    @property
    def allowed(self) -> tuple[tuple[str, str], ...]:
        """The project and alias of each model."""
        parts = (name.rpartition("/") for name in self.models)
        return tuple((project if slash else DEFAULT_PROJECT, alias) for project, slash, alias in parts)

    def allows(self, project: str, alias: str) -> bool:
        """Return whether a model may be served."""
        return (project, alias) in self.allowed

    def describe(self) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        if not self.models:
            return []
        shared = "request counts, latency and drifted inputs" if self.share_metrics else "only versions and states"
        return [
            ("served models", ", ".join(self.models)),
            *(("release key", key) for key in self.keys),
            ("serving metrics", f"the centre receives {shared}"),
        ]


def _check_digests(key: str, values: tuple[str, ...], fault: str, hint: str) -> None:
    """Refuse an entry that is not 64 hexadecimal digits; ``fault`` may quote it."""
    for number, value in enumerate(values):
        if not _DIGEST.fullmatch(value):
            entry = f"{key}[{number}]"
            raise ConfigError(f"{entry} is {fault.format(value[:80])}", hint=hint, code="invalid_value", key=entry)


def _check_public_keys(key: str, values: tuple[str, ...], holder: str) -> None:
    hint = f"copy the content of the {holder}'s .pub file, which fl site key writes"
    _check_digests(key, values, "not a public key of 64 lower-case hexadecimal digits", hint)
