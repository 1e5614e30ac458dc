"""Dataclasses for the fleet file, ``fleet.yaml``: gateway, centre, release, rollout strategy and sites.

Keys under ``defaults`` apply to every site that does not override them. The file never contains secrets.
"""

from __future__ import annotations

import dataclasses
import logging
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, cast

from edge.fleet.config.site_config import Site, check_name, labels_text, split_address
from fl.config import load, unknown
from fl.config.bounds import NonNegative, Positive, PositiveShare, Range, Share, ShareOrCount, check_bounds
from fl.config.fields import field_values
from fl.errors import ConfigError

log = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FleetSection:
    """The ``fleet`` key."""

    name: str
    """Name of the fleet and of its state directory: lower-case letters, digits and ``-``."""

    def __post_init__(self) -> None:
        check_name("fleet.name", self.name)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySection:
    """The ``gateway`` key."""

    addresses: tuple[str, ...]
    """Gateway addresses as ``host:port``. A site uses the first that responds."""

    proxy: str | None = None
    """HTTP proxy, ``http://host:port``, for sites without their own ``proxy.url``. Unset: connect directly."""

    def __post_init__(self) -> None:
        if not self.addresses:
            raise ConfigError("gateway.addresses is empty", hint='addresses: ["fl.example.org:443"]')
        for address in self.addresses:
            split_address("gateway.addresses", address)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CentreSection:
    """The ``centre`` key."""

    command: tuple[str, ...] = ("fl",)
    """The centre's ``fl`` command. For a centre on another machine, log in, or use a command such as
    ``[ssh, centre, fl]``."""

    home: str | None = None
    """The centre's state directory, passed to that command as ``--home``. Unset: the command's default."""

    timeout_s: Annotated[float, Range(above=0, at_most=3600)] = 60.0
    """Timeout for one request to the centre."""

    control_plane: str | None = None
    """Control plane URL, ``https://host:8444``. If set, each rollout is recorded in the audit log."""

    token_file: Path | None = None
    """File (mode 0600) with the access token of an operator of all projects (``fl server user token``)."""

    ca_file: Path | None = None
    """CA certificate for ``control_plane``, in PEM format. Unset: the system's CAs."""

    def __post_init__(self) -> None:
        if not self.command:
            raise ConfigError("centre.command is empty", hint="command: [fl]")
        if self.control_plane is not None and not self.control_plane.startswith("https://"):
            raise ConfigError(
                f"centre.control_plane is {self.control_plane!r}, must be https://host:port",
                hint="it receives the token",
            )
        if (self.control_plane is None) != (self.token_file is None):
            raise ConfigError(
                "centre.control_plane and centre.token_file must be set together",
                hint="fl server user token NAME > centre.token",
            )
        check_bounds(self, "centre.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseSection:
    """The ``release`` key."""

    version: str
    """Version to roll out. Must match the bundle's version."""

    bundle: Path
    """Directory created by ``fl fleet bundle build``, relative to the fleet file."""

    signers: Path | None = None
    """OpenSSH allowed signers file used to verify the bundle. Unset: unsigned bundles are accepted."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"\d+\.\d+\.\d+([-+.][0-9A-Za-z.+-]+)?", self.version):
            raise ConfigError(f"release.version is {self.version!r}, must be like 0.1.0")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class WaveConfig:
    """One entry of ``rollout.waves``; a site belongs to the first wave that selects it."""

    name: str
    """Name of the wave."""

    select: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Labels that a site must have. Empty: every site matches."""

    share: PositiveShare = 1.0
    """Maximum size of the wave as a fraction of the fleet. Matching sites are taken in file order."""

    parallel: Annotated[int, Range(at_least=1, at_most=200)] = 20
    """Number of sites to work on at once."""

    def __post_init__(self) -> None:
        check_name("rollout.waves.name", self.name)
        check_bounds(self, "rollout.waves.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AbortConfig:
    """The ``rollout.abort`` key: thresholds at which a rollout stops."""

    failed: ShareOrCount = 0.1
    """Stop when this many sites have failed: a fraction of the wave (``0.1``) or a count (``3``)."""

    unhealthy: ShareOrCount = 1
    """Stop when this many sites fail the health gate: a fraction of the wave or a count."""

    def __post_init__(self) -> None:
        check_bounds(self, "rollout.abort.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RolloutSection:
    """The ``rollout`` key."""

    waves: tuple[WaveConfig, ...] = (WaveConfig(name="canary", share=0.05), WaveConfig(name="rest"))
    """The waves, in order. Sites that no wave selects form an extra wave at the end."""

    soak_s: NonNegative = 300.0
    """Soak time: how long a wave must stay healthy, with no pod restart, before the next wave starts."""

    gate_s: Positive = 600.0
    """How long a site may take to become healthy after its upgrade."""

    max_unreachable: Share = 0.05
    """Fraction of the fleet (at least one site) that may be unreachable before the rollout pauses."""

    abort: AbortConfig = dataclasses.field(default_factory=AbortConfig)
    """Thresholds at which a rollout stops."""

    freeze_rounds: bool = True
    """Upgrade only while no round is open at the centre."""

    round_wait_s: NonNegative = 3600.0
    """How long to wait for an open round to close before the rollout pauses."""

    rollback: Literal["none", "site", "wave", "all"] = "wave"
    """What to roll back to the last good release when a rollout stops: nothing, the failing sites, their wave, or
    all sites that this rollout changed."""

    smoke: Path | None = None
    """Run file for a smoke test: real training on the first wave's sites only. Unset: no smoke test."""

    smoke_s: Positive = 900.0
    """Timeout for the smoke test."""

    def __post_init__(self) -> None:
        check_bounds(self, "rollout.")
        names = [wave.name for wave in self.waves]
        for name in names:
            if names.count(name) > 1:
                raise ConfigError(f"two waves of rollout.waves are called {name}")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Fleet:
    """The whole fleet file."""

    fleet: FleetSection
    """The fleet's name."""

    gateway: GatewaySection
    """How sites connect to the centre."""

    release: ReleaseSection
    """The release to roll out."""

    sites: tuple[Site, ...]
    """The sites, with ``defaults`` filled in."""

    centre: CentreSection = dataclasses.field(default_factory=CentreSection)
    """How the rollout queries the centre for rounds, versions and join tokens."""

    rollout: RolloutSection = dataclasses.field(default_factory=RolloutSection)
    """The rollout strategy."""

    def __post_init__(self) -> None:
        if not self.sites:
            raise ConfigError("sites is empty", hint="each site needs at least an id and a host")
        seen: set[str] = set()
        for site in self.sites:
            if site.id in seen:
                raise ConfigError(f"two sites are called {site.id}")
            seen.add(site.id)
            site.check_datasets()
            has_url = site.proxy.url is not None or self.gateway.proxy
            if (site.proxy.secret or site.proxy.credentials_file) and not has_url:
                raise ConfigError(f"site {site.id} has proxy credentials, but no proxy", hint="set proxy.url")

    def site(self, name: str) -> Site:
        """Return the site with this id.

        Raises:
            ConfigError: If there is none. The message suggests the closest id.
        """
        for site in self.sites:
            if site.id == name:
                return site
        raise unknown("site", name, [site.id for site in self.sites])

    @classmethod
    def from_dict(cls, values: Mapping[str, Any], *, beside: Path = Path()) -> Fleet:
        """Parse and validate the contents of a fleet file.

        Args:
            values: The file's content.
            beside: Base directory for relative paths.

        A wave that selects no site is left out, and logged as a warning.

        Raises:
            ConfigError: If a key is invalid.
        """
        values = dict(values)
        defaults = values.pop("defaults", {})
        if not isinstance(defaults, Mapping):
            raise ConfigError(f"defaults is {defaults!r}, must be a table")
        for key in ("id", "host"):
            if key in defaults:
                raise ConfigError(f"defaults.{key} cannot apply to every site", hint=f"give each site its {key}")
        load(Site, {**defaults, "id": "x", "host": "x"}, table="defaults")
        sites = values.get("sites", ())
        if isinstance(sites, (list, tuple)):
            values["sites"] = [_with_defaults(defaults, site) if isinstance(site, Mapping) else site for site in sites]
        fleet = load(cls, values)
        for wave in fleet.rollout.waves:
            if not any(site.has_labels(wave.select) for site in fleet.sites):
                # Warn, because the intended sites would otherwise be upgraded all at once in the next wave.
                log.warning("the wave %s selects no site: none has %s", wave.name, labels_text(wave.select))
        return cast(Fleet, _with_paths(fleet, beside.resolve()))


def merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two mappings recursively. Values in ``above`` take precedence.

    Example:
        >>> merged({"a": {"b": 1, "c": 2}}, {"a": {"b": 3}})
        {'a': {'b': 3, 'c': 2}}
    """
    both = dict(below)
    for key, value in above.items():
        old = both.get(key)
        both[key] = merged(old, value) if isinstance(old, Mapping) and isinstance(value, Mapping) else value
    return both


def _with_defaults(defaults: Mapping[str, Any], site: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in a site's defaults. The credentials for the default proxy must never be sent to another proxy."""
    proxy = site.get("proxy")
    has_own_proxy = isinstance(proxy, Mapping) and "url" in proxy
    return merged(defaults, site) | ({"proxy": proxy} if has_own_proxy else {})


def _with_paths(value: Any, base_dir: Path) -> Any:
    """Return a section or value of the fleet file with its relative paths made absolute."""
    if isinstance(value, tuple):
        return tuple(_with_paths(item, base_dir) for item in value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        changed = {key: new for key, old in field_values(value).items() if (new := _with_paths(old, base_dir)) != old}
        return dataclasses.replace(value, **changed) if changed else value
    return base_dir / value.expanduser() if isinstance(value, Path) else value
