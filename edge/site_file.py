"""The schema of ``site.toml``, a site's configuration. ``edge.home.Home.site`` reads the file."""

from __future__ import annotations

import dataclasses
import ipaddress
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

from fl.config import check_range, check_site_name, load
from fl.config.bounds import NonNegative, NonNegativeInt, Positive, PositiveInt, Range, check_bounds
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError
from fl.projects.script import check_environment_name
from fl.system.network.loopback import is_loopback

DEFAULT_PORT = 443

RESERVED = (
    "site",
    "data-dir",
    "secagg-dir",
    "task-rename",
    "data-access",
    "fedfleet-ranks",
    "fedfleet-interpreter",
    "fedfleet-public-seeds",
    "fedfleet-run-secret",
    "fedfleet-work-dir",
)
"""Keys of ``node_config`` that the site sets itself."""
_DROPPED_KEYS = ("route",)
"""Keys without an effect, which must not stop a site whose ``site.toml`` has them."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServingSettings:
    """How the site runs its model server. Nothing is served unless the owner's policy opts in."""

    address: str = "127.0.0.1:8500"
    """Address, `host:port`, of the model server. With `servers`, it is only shown to the owner."""

    token_file: Path | None = None
    """File with the bearer token that clients must send, or with one `NAME: TOKEN` per line, readable by its owner
    only. Unset generates `keys/serving.token`."""

    tls_cert: Path | None = None
    """The model server's certificate chain, as PEM. Beyond loopback, `address` needs it or `behind_tls_proxy`."""

    tls_key: Path | None = None
    """The private key of `tls_cert`."""

    behind_tls_proxy: bool = False
    """Serve plain HTTP beyond loopback, because a proxy provides TLS."""

    idle_unload_s: NonNegative | None = None
    """Time without requests after which a model is unloaded; 0 never unloads, and unset uses the server's default."""

    models_dir: Path | None = None
    """The model directory, which the link writes and the model servers read; unset uses `models/`."""

    servers: str = ""
    """Status endpoint, `host:port`, of model servers that run elsewhere, such as a headless Service. Every address of
    the host is polled. Empty lets `fl site run` supervise one model server."""

    def __post_init__(self) -> None:
        for address in (self.address, *([self.servers] if self.servers else [])):
            if not re.search(r":\d+$", address):
                raise ConfigError(
                    f"the serving address {address!r} has no port", hint="host:port, as in 127.0.0.1:8500"
                )
            _ = split_address(address)
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ConfigError(
                "only one of serving.tls_cert and serving.tls_key is set",
                hint="set both, or neither",
                code="conflict",
                key="serving.tls_key",
            )
        check_bounds(self)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ConsoleSettings:
    """The owner's console."""

    enabled: bool = False
    """Whether `fl site run` also runs the console."""

    address: str = "127.0.0.1:8600"
    """Address, `host:port`, on which the console listens. Beyond loopback, it needs `url`, `tls_cert` and `tls_key`."""

    url: str = ""
    """The console's address in a browser and in messages, such as `https://console.example.org:8600`; empty derives
    it from `address`. Requests for other host names are refused, except for loopback."""

    tls_cert: Path | None = None
    """The console's certificate chain, as PEM. A renewed certificate takes effect without a restart."""

    tls_key: Path | None = None
    """The private key of `tls_cert`."""

    def __post_init__(self) -> None:
        if not re.search(r":[0-9]+$", self.address):
            raise ConfigError(
                f"console.address {self.address!r} has no port", hint="such as 127.0.0.1:8600", key="console.address"
            )
        host, _ = split_address(self.address)
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ConfigError(
                "only one of console.tls_cert and console.tls_key is set",
                hint="set both, or neither",
                code="conflict",
                key="console.tls_key",
            )
        if not is_loopback(host) and not (self.tls_cert and self.url):
            raise ConfigError(
                f"console.address {self.address} is not on loopback, so the console needs TLS and a URL",
                hint="set console.tls_cert, console.tls_key and console.url, or use a tunnel to 127.0.0.1",
                key="console.address",
            )
        if self.url:
            self._check_url()

    @property
    def base_url(self) -> str:
        """The start of every link, in the form of a browser's ``Origin`` header."""
        scheme = "https" if self.tls_cert else "http"
        url = (self.url or f"{scheme}://{self.address}").lower().rstrip("/")
        return url.removesuffix(":443" if url.startswith("https:") else ":80")

    def _check_url(self) -> None:
        parts = re.fullmatch(r"(https?)://([a-z0-9_.:\[\]-]+)", self.base_url)
        if parts is None:
            raise ConfigError(
                "console.url must have only a scheme, a host and a port",
                hint="such as https://console.example.org:8600",
                key="console.url",
            )
        host, _ = split_address(parts[2])
        if parts[1] == "http" and (self.tls_cert or not is_loopback(host)):
            raise ConfigError(
                f"console.url is {self.url}, must start with https://",
                hint="http:// is only for a console on loopback without a certificate",
                key="console.url",
            )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteFile:
    """The site's configuration, ``site.toml``."""

    id: str
    """The site's id, as registered at the centre."""

    gateways: tuple[str, ...]
    """Addresses of the gateway, `host:port` or `[IPv6]:port`, tried in this order; the port is 443 if left out."""

    proxy: str = ""
    """HTTP CONNECT proxy for the link, `http://host:port`; empty connects directly. The environment variables
    `https_proxy` and `no_proxy` are ignored."""

    proxy_credentials_file: Path | None = None
    """File with `user:password` for the proxy's Basic authentication, not URL-encoded; readable by its owner only."""

    data_dir: Path | None = None
    """Declares the dataset `default`; passed to tasks in `node_config`. Unused if the site has a `datasets.toml`."""

    partition_id: int = 0
    """Without `data_dir`: index of this site's partition of the task's shared dataset, starting at 0."""

    num_partitions: PositiveInt = 1
    """Without `data_dir`: number of partitions of the shared dataset."""

    node_config: Mapping[str, bool | int | float | str] = dataclasses.field(default_factory=dict)
    """Additional entries for `context.node_config`, as with `flower-supernode --node-config`."""

    task: SiteTask = dataclasses.field(default_factory=SiteTask)
    """The column mapping of `data_dir`."""

    health: str = ""
    """Address, `host:port`, on which the link serves `GET /livez` and `/readyz`; empty disables the probes."""

    outbox_mib: PositiveInt = 4096
    """Maximum disk space for replies that are waiting to be uploaded."""

    work_mib: NonNegativeInt = 0
    """Maximum size of the [work directory](../how-to/host-a-project.md#work-directories) of one run; 0 refuses the
    runs that need one."""

    temporary_mib: PositiveInt | None = None
    """Maximum size of the temporary files, caches, shared memory and working directory of one run's
    [custom code](confinement.md#limits); unset allows half of the free space."""

    code_paths: tuple[Path, ...] = ()
    """Further files and directories that [confined code](confinement.md) may read, such as the target of a link in a
    dataset, or a tool in `/opt`. Every study can read them."""

    code_variables: tuple[str, ...] = ()
    """Further [environment variables](confinement.md#environment-variables) of the site that its tasks get, by name or
    by a pattern such as `nnUNet_*`. Every study can read them."""

    app_state_mib: PositiveInt = 4096
    """Maximum disk space for the `context.state` and the last replies of Flower apps, which a resumed run needs."""

    longest_backoff_s: Annotated[float, Range(at_least=0.1, at_most=600)] = 30.0
    """Maximum delay between attempts to connect to the gateway. Jitter scales each delay by 0.5 to 1."""

    threads: PositiveInt | None = None
    """Number of compute threads per process; unset uses the libraries' defaults."""

    memory_mib: Annotated[int | None, Range(at_least=64)] = None
    """Memory limit of one task execution; unset leaves only the [container's limit](site.md#memory), if any."""

    time_s: Positive | None = None
    """Wall-clock time limit of one task execution; unset means 12 hours."""

    cpu_s: Annotated[int | None, Range(above=0)] = None
    """CPU time limit of one task execution; unset means no limit."""

    warm_apps: NonNegativeInt = 3
    """Number of apps that stay imported between messages; 0 imports the app for each message, as Flower does."""

    idle_s: NonNegative = 0.0
    """How long a run's [loaded process](loaded-processes.md) may hold a GPU without a request; 0
    releases the GPU after each training or evaluation. Task pods use `idle_s` in `pods.toml` instead."""

    wheelhouse: Path | None = None
    """Directory of wheels from which an admitted app's missing requirements are installed, separately for each app.
    With task pods, it must be in one of the `mounts` of `pods.toml`. Unset installs nothing."""

    wheelhouse_mib: PositiveInt = 4096
    """Maximum disk space for the packages installed from `wheelhouse`, for all apps together."""

    environments: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The [environments](../how-to/host-a-project.md#supply-an-environment-for-scripts) that a script may select:
    name = absolute path of its `python`. With task pods, it is a path in the pod."""

    pods: Path | None = None
    """Path of `pods.toml`, which configures Kubernetes task pods; unset runs tasks as local processes."""

    identity_secret: str = ""
    """In a cluster: Secret in the site's namespace to which its keys and certificates are synced."""

    preload_at: Literal["start", "first-task"] = "start"
    """When to import torch: at start-up, or for the first task. If this key is written, torch stays loaded in
    standby."""

    standby_after_s: NonNegative = 300.0
    """Time without a run after which the site stops its runner and SuperNode until they are needed
    ([standby](../how-to/run-a-site.md#standby)); 0 never stops them."""

    data_parallel: bool | int = False
    """Whether a task [trains on all visible GPUs](../how-to/use-gpus.md#train-on-several-gpus). A number sets the
    number of processes, also on a CPU."""

    public_seeds: bool = False
    """Whether custom code gets the [random numbers](custom-tasks.md#secret-random-numbers) of a simulation, as under
    `fl up`, and masked updates get its rounding. The centre can then compute any noise that the code adds, so this is
    only for test data."""

    serving: ServingSettings = dataclasses.field(default_factory=ServingSettings)
    """The [model server](../how-to/release-a-model.md). Relative paths start at the state directory."""

    notify: Mapping[str, object] | None = None
    """[Notifications to the owner](../how-to/notify-the-owner.md) by e-mail or webhook; unset sends none."""

    console: ConsoleSettings = dataclasses.field(default_factory=ConsoleSettings)
    """The [owner's console](../how-to/use-the-owners-console.md). Relative paths start at the state directory."""

    def __post_init__(self) -> None:
        check_site_name(self.id)
        if self.notify:
            from fl.notify import site_settings  # costs memory in each process, so only if it is used

            site_settings.parse(self.notify)
        check_bounds(self)
        check_range("partition_id", self.partition_id, at_least=0, below=self.num_partitions)
        if not isinstance(self.data_parallel, bool):
            check_range("data_parallel", self.data_parallel, at_least=1, at_most=64)
        for key, value in self.node_config.items():
            _check_node_config(key, value)
        for name, interpreter in self.environments.items():
            check_environment_name(name, "environments")
            if not (isinstance(interpreter, str) and interpreter.startswith("/")):
                hint = f'{name} = "/opt/{name}/bin/python"'
                raise ConfigError(f"environments.{name} is not an absolute path", hint=hint, key="environments")
        for path in self.code_paths:
            if not path.is_absolute():
                raise ConfigError(f"code_paths has {path}, which is not an absolute path", key="code_paths")
        if not self.gateways:
            raise ConfigError(
                "gateways is empty", hint='gateways = ["gateway.example.org:443"]', code="empty", key="gateways"
            )
        for address in (*self.gateways, *([self.health] if self.health else [])):
            _ = split_address(address)
        if self.proxy:
            scheme, _, rest = self.proxy.partition("://")
            if scheme != "http" or "@" in rest or not split_address(rest.rstrip("/"))[0]:
                raise ConfigError(
                    f"proxy is {self.proxy.rpartition('@')[2]!r}, must be http://host:port",
                    hint="put the user and password in proxy_credentials_file",
                    code="invalid_value",
                    key="proxy",
                )


def load_site(tables: Mapping[str, object]) -> SiteFile:
    """Build the configuration from the contents of ``site.toml``.

    Raises:
        ConfigError: If a setting is unknown or invalid.
    """
    return load(SiteFile, {key: value for key, value in tables.items() if key not in _DROPPED_KEYS})


def override(site: Mapping[str, object], settings: Mapping[str, object]) -> dict[str, object]:
    """Apply the Helm chart's settings to the contents of ``site.toml``.

    A setting that the chart has dropped falls back to its default, except for those that enrolment writes.
    """
    return {key: site[key] for key in ("id", "gateways", "proxy") if key in site} | dict(settings)


def _check_node_config(key: str, value: bool | int | float | str) -> None:
    """Reject reserved keys, and entries that cannot be passed on the SuperNode's command line."""
    if key in RESERVED:
        raise ConfigError(f"node_config.{key} is set by the site itself", hint="site.toml has id and data_dir for that")
    if not re.fullmatch(r"[A-Za-z0-9_-]+", key):
        raise ConfigError(f"node_config has the key {key!r}", hint="use only letters, digits, - and _")
    if not isinstance(value, bool | int | float | str) or (isinstance(value, float) and not math.isfinite(value)):
        raise ConfigError(f"node_config.{key} is {value!r}, must be a number, a string, true or false")
    if isinstance(value, str) and re.search(r'["\x00-\x1f]', value):
        raise ConfigError(f"node_config.{key} contains a quotation mark or a line break, which Flower rejects")


def split_address(address: str, default_port: int = DEFAULT_PORT) -> tuple[str, int]:
    """Split ``host:port``, ``[IPv6]:port``, ``host`` or ``[IPv6]`` into host and port.

    Raises:
        ConfigError: If the address has none of these forms.

    Example:
        >>> split_address("[::1]:8443"), split_address("gateway.example.org")
        (('::1', 8443), ('gateway.example.org', 443))
    """
    host, colon, port = address.rpartition(":")
    if not colon or address.endswith("]"):
        host, port = address, str(default_port)
    bracketed = host.startswith("[") and host.endswith("]")
    bare = host[1:-1] if bracketed else host
    is_v6 = _is_v6(bare)
    is_name = is_v6 if bracketed else bare and not set(bare) & set(":/[] ") and not bare.isdigit()
    is_valid = is_name and port.isdigit() and 0 < int(port) < 65536
    if not is_valid:
        hint = f"[{address}]:{default_port}" if _is_v6(address) else f"gateway.example.org:{default_port}"
        raise ConfigError(f"{address!r} is not a host:port address", hint=hint, code="invalid_address")
    return bare, int(port)


def _is_v6(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).version == 6
    except ValueError:
        return False
