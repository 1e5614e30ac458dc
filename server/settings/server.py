"""The schema of ``server.toml``, one dataclass per table. ``server.home.Home.config`` loads and validates it."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Annotated, Any, Literal

from fl.config import check_range
from fl.config.bounds import PositiveInt, Range, check_bounds
from fl.errors import ConfigError
from fl.link.address import check_address
from server.settings.gateway import GatewayConfig
from server.settings.projects import load_projects
from server.settings.retention import RetentionConfig


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EnrolmentConfig:
    """The ``[enrolment]`` table: approval of new sites, and the lifetimes of tokens, certificates and rosters."""

    approval: Literal["automatic", "operator"] = "operator"
    """How a site with a valid join token is approved: ``automatic``, or by an ``operator`` who checks its keys."""

    token_hours: Annotated[float, Range(above=0, at_most=720)] = 24.0
    """Hours within which a join token must first be used."""

    certificate_days: Annotated[float, Range(above=0, at_most=90)] = 7.0
    """Lifetime of site and gateway certificates, in days. They are renewed automatically after two thirds of it."""

    roster_days: PositiveInt = 365
    """Validity of a roster, in days, if the roster signing key is at the centre."""

    def __post_init__(self) -> None:
        check_bounds(self, "enrolment.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ControlConfig:
    """The ``[control]`` table: the control plane, which runs the scheduler, the API and the dashboard."""

    enabled: bool = True
    """Serve the API and dashboard at ``listen``. If false, they use a free loopback port, for local commands only."""

    listen: str = "127.0.0.1:8444"
    """Listen address, ``host:port``. Port 0 selects a free port."""

    public_url: str = ""
    """The URL at which browsers reach the dashboard, such as ``https://fl.example.org``. Used for single sign-on,
    and for the links in notifications."""

    certificate_file: Path | None = None
    """TLS certificate chain in PEM form. Default: a certificate issued by the centre's own CA."""

    key_file: Path | None = None
    """Private key (mode 0600) of ``certificate_file``."""

    insecure_http: bool = False
    """Serve plain HTTP. Use this only behind a TLS proxy on the same machine, because requests carry tokens."""

    max_concurrent_runs: Annotated[int, Range(at_least=1, at_most=256)] = 4
    """Maximum number of concurrent runs. Further runs wait in the queue."""

    standby_after_s: Annotated[float, Range(at_least=0)] = 300.0
    """Time without a run after which ``fl server up`` stops SuperLink until it is called again; 0 never stops it."""

    weights: dict[str, float] = dataclasses.field(default_factory=dict)
    """Fair-share weight of each project in the run queue. Projects that are not listed have weight 1."""

    def __post_init__(self) -> None:
        check_bounds(self, "control.")
        host, _, port = self.listen.rpartition(":")
        if not host or not port.isdigit() or int(port) > 65535:
            raise ConfigError(f"control.listen is {self.listen!r}, must be host:port", hint='listen = "127.0.0.1:8444"')
        if (self.certificate_file is None) != (self.key_file is None):
            raise ConfigError("control.certificate_file and control.key_file must be set together")
        for project, weight in self.weights.items():
            check_range(f"control.weights.{project}", weight, above=0)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AppsConfig:
    """The ``[apps]`` table: limits for the runs of Flower apps."""

    replay_limit_gib: Annotated[float, Range(at_least=0, at_most=1_000_000)] = 4.0
    """Disk space for the recorded replies of one run, in GiB. A run that needs more continues, but cannot be resumed.
    A change applies to runs that are submitted afterwards."""

    def __post_init__(self) -> None:
        check_bounds(self, "apps.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StoreConfig:
    """The ``[store]`` table: the database of sites, runs, users and the audit log."""

    url_file: Path | None = None
    """File (mode 0600) with a PostgreSQL URL; ``FEDFLEET_STORE_URL`` overrides it. Without either, SQLite is used."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig:
    """The centre's configuration file, ``server.toml``."""

    addresses: tuple[str, ...]
    """Addresses (``host:port``) at which sites reach the gateway, tried in order. Join tokens contain them."""

    enrolment: EnrolmentConfig = dataclasses.field(default_factory=EnrolmentConfig)
    """Approval of new sites, and certificate lifetimes."""

    gateway: GatewayConfig = dataclasses.field(default_factory=GatewayConfig)
    """The gateway's listen addresses and limits."""

    control: ControlConfig = dataclasses.field(default_factory=ControlConfig)
    """The control plane's listen address, TLS and number of concurrent runs."""

    store: StoreConfig = dataclasses.field(default_factory=StoreConfig)
    """The database: SQLite or PostgreSQL."""

    apps: AppsConfig = dataclasses.field(default_factory=AppsConfig)
    """Limits for the runs of Flower apps."""

    retention: RetentionConfig = dataclasses.field(default_factory=RetentionConfig)
    """Automatic deletion of old runs and unused models."""

    access: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Access control and rate limits of the control plane (``server.settings.access.AccessConfig``)."""

    oidc: dict[str, Any] | None = None
    """Single sign-on through an OpenID Connect provider (``server.settings.access.OidcConfig``)."""

    prices: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Unit prices for cost estimates (``fl.report.prices.Prices``)."""

    notify: tuple[dict[str, Any], ...] = ()
    """Recipients of webhook and e-mail notifications (``server.settings.notify.NotifyConfig``)."""

    projects: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The files and strategies that each project may use (``server.settings.projects.ProjectConfig``)."""

    def __post_init__(self) -> None:
        if not self.addresses:
            raise ConfigError(
                "addresses is empty", hint='addresses = ["fl.example.org:8443"]', code="empty", key="addresses"
            )
        for address in self.addresses:
            check_address(address)
        load_projects(self.projects)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The addresses without ports and brackets."""
        return tuple(address.rpartition(":")[0].strip("[]") for address in self.addresses)
