"""Dataclasses for one site in the fleet file: its host, SSH access, cluster, GPUs and data."""

from __future__ import annotations

import dataclasses
import ipaddress
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from edge.fleet import gpu, smoke_data
from edge.fleet.config.dataset_config import DatasetConfig
from edge.fleet.config.proxy_config import ProxyConfig
from edge.fleet.config.serving_config import ServingConfig
from edge.runner.executors.pods.config import check_app_images
from fl.config import check_site_name, names, time_windows
from fl.config.bounds import NonNegative, NonNegativeInt, Port, PositiveInt, Range, check_bounds
from fl.errors import ConfigError

Distro = Literal["k3s", "microk8s", "existing"]

UNSAFE_SSH_WORD = re.compile(r"""^[-=]|[\s\0-\x1f"'%#]""")
UNSAFE_SSH_PATH = re.compile(r"""[\0-\x1f"%\\]|\$\{""")
"""Characters with a special meaning in an OpenSSH 9 configuration, where quotes group words and ``%`` starts a token.
See ssh_config(5)."""

SECRET = re.compile(r"(?i)(password|passwd|passphrase|token|private_?key|api_?key|credential)")
PEM = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----|^fl1\.")


def check_name(key: str, value: str) -> None:
    """Raise if a value is not a valid Kubernetes name."""
    names.KUBERNETES.check(value, key=key)


def split_address(key: str, address: str) -> tuple[str, int]:
    """Host and port of ``host:port`` or ``[v6]:port``."""
    host, colon, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not host or not port.isdigit() or not 0 < int(port) < 65536 or "/" in host:
        raise ConfigError(f"{key} has {address!r}, must be host:port")
    return host, int(port)


def labels_text(labels: Mapping[str, str]) -> str:
    """Format labels for a message."""
    return " and ".join(f"{key}={_text(value)}" for key, value in labels.items())


def _text(value: object) -> str:
    """Return a label value as written, because YAML parses an unquoted ``true`` as a boolean."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _network(key: str, cidr: str) -> ipaddress.IPv4Network:
    try:
        network = ipaddress.IPv4Network(cidr)
    except ValueError as err:
        raise ConfigError(f"kubernetes.{key} is {cidr!r}, must be an IPv4 range such as 172.28.0.0/16") from err
    if network.prefixlen > 24:
        raise ConfigError(f"kubernetes.{key} is {cidr}, must be a /24 or larger")
    return network


def refuse_secrets(where: str, value: Any, key: str = "") -> None:
    """Raise if a value looks like a secret, because fleet files are stored and shared."""
    if isinstance(value, Mapping):
        for name, item in value.items():
            refuse_secrets(where, item, f"{key}.{name}" if key else str(name))
    elif isinstance(value, (list, tuple)):
        for number, item in enumerate(value):
            refuse_secrets(where, item, f"{key}[{number}]")
    elif isinstance(value, str) and value and (PEM.search(value) or SECRET.search(key.rpartition(".")[2])):
        raise ConfigError(
            f"{where}: {key} looks like a secret", hint="store it in a Kubernetes Secret and refer to that"
        )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SshConfig:
    """The ``ssh`` key of a site."""

    user: str | None = None
    """User to log in as. Unset: the SSH default."""

    port: Port = 22
    """Port of its sshd."""

    key_file: Path | None = None
    """Private key to log in with. Unset: ssh-agent or the user's default keys."""

    known_hosts: Path = Path("known_hosts")
    """File of pinned host keys, written by ``fl fleet trust``. Connections to other hosts are refused."""

    jump: str | None = None
    """Jump host as ``user@host:port``, as for SSH's ``ProxyJump``."""

    connect_timeout_s: Annotated[float, Range(at_least=1, at_most=300)] = 15.0
    """Timeout for establishing a connection."""

    def __post_init__(self) -> None:
        check_bounds(self, "ssh.")
        for key, value, forbidden in (
            ("user", self.user, UNSAFE_SSH_WORD),
            ("jump", self.jump, UNSAFE_SSH_WORD),
            ("key_file", self.key_file, UNSAFE_SSH_PATH),
            ("known_hosts", self.known_hosts, UNSAFE_SSH_PATH),
        ):
            if value is not None and (found := forbidden.search(str(value))):
                raise ConfigError(f"ssh.{key} is {str(value)!r}, must not contain {found[0]!r}")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class KubernetesConfig:
    """The ``kubernetes`` key of a site: its cluster."""

    channel: str = "1.34/stable"
    """Snap channel that MicroK8s is pinned to, with refreshes held. K3s uses the bundle's version."""

    role: Literal["server", "agent"] = "server"
    """The host's K3s role. An agent joins another host's server and has no Helm release of its own."""

    server: str | None = None
    """For an agent: the server's address, ``https://host:6443``."""

    agent_token_file: str | None = None
    """For an agent: file on the host with the server's token, provided by the cluster's administrator."""

    kubeconfig: str | None = None
    """For ``distro: existing``: the kubeconfig file on the host."""

    registries: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Content of the K3s ``registries.yaml``, for the site's registry mirrors."""

    encrypt_secrets: bool = True
    """Encrypt Secrets at rest in K3s. Applies when the cluster is created; afterwards only ``k3s secrets-encrypt``
    can change it."""

    hardened: bool = True
    """Apply the kernel parameters, audit policy and Pod Security settings of the K3s hardening guide."""

    tune_tcp: bool = True
    """On K3s and MicroK8s hosts, set the limits of TCP buffers to 64 MiB, which fast, distant connections need."""

    low_write: bool = False
    """For slow disks and SD cards: fewer events and fewer syncs of K3s' database."""

    addons: tuple[str, ...] = ("rbac", "dns", "hostpath-storage")
    """MicroK8s add-ons to enable."""

    pod_cidr: str | None = None
    """IPv4 range for pods, fixed when the cluster is created. Unset: ``10.42.0.0/16`` on K3s, ``10.1.0.0/16`` on
    MicroK8s."""

    service_cidr: str | None = None
    """IPv4 range for Services, fixed when the cluster is created. Unset: ``10.43.0.0/16`` on K3s, ``10.152.183.0/24``
    on MicroK8s."""

    ignore_preflight: tuple[
        Literal["os", "route", "selinux", "cidr", "firewall", "sudo", "cgroup-v1", "disk", "images"], ...
    ] = ()
    """Preflight checks that must not block a rollout."""

    def __post_init__(self) -> None:
        ranges = [_network(key, getattr(self, key)) for key in ("pod_cidr", "service_cidr") if getattr(self, key)]
        if len(ranges) == 2 and ranges[0].overlaps(ranges[1]):
            raise ConfigError(f"kubernetes.pod_cidr {ranges[0]} overlaps kubernetes.service_cidr {ranges[1]}")
        if self.role == "agent" and not (self.server and self.agent_token_file):
            raise ConfigError("kubernetes.role is agent, which needs kubernetes.server and kubernetes.agent_token_file")
        if "rbac" not in self.addons:
            raise ConfigError("kubernetes.addons lacks rbac: without it every pod has full permissions")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GpuConfig:
    """The ``gpu`` key of a site."""

    count: Annotated[int, Range(at_least=0, at_most=64)] = 0
    """Number of GPUs in the host. For GPUs in its agents, a K3s server sets ``values.gpu.count`` instead."""

    sharing: Literal["none", "time-slicing"] = "none"
    """Whether pods share a GPU by time slicing, which gives no memory isolation."""

    replicas: Annotated[int, Range(at_least=1, at_most=48)] = 1
    """With time slicing: how many pods share one GPU."""

    min_driver: str = ""
    """Minimum NVIDIA driver version. The task image's requirement applies if it is higher. If neither is known: 550."""

    min_compute_capability: str = ""
    """Minimum CUDA compute capability, such as ``"8.0"``. The task image's requirement applies if it is higher."""

    cuda: int | None = None
    """Major CUDA version of the task image, if the bundle has several: 12 for older GPUs and drivers. Unset: the
    newest."""

    test: bool = True
    """Check the GPU in the health gate's conformance test, or with a test pod if the site's image has no such test."""

    vendor: Literal["nvidia", "amd", "intel"] = "nvidia"
    """GPU vendor. The fleet sets up NVIDIA GPUs; for the others, install the driver and device plugin first."""

    resource: str = ""
    """Kubernetes resource name, if it is not the vendor's default: ``nvidia.com/mig-1g.10gb``,
    ``gpu.intel.com/xe``."""

    per_task: PositiveInt | None = None
    """GPUs per task pod. Unset: one. A run file's task uses more only with the chart's ``gpu.dataParallel``."""

    idle_s: NonNegative | None = None
    """A positive value dedicates the GPU: a run keeps it between tasks, for at most this long without a request.
    Unset: the GPU is freed after each training or evaluation."""

    def __post_init__(self) -> None:
        check_bounds(self, "gpu.")
        if (self.sharing == "time-slicing") != (self.replicas > 1):
            raise ConfigError(
                f"gpu.sharing is {self.sharing} and gpu.replicas {self.replicas}: they contradict each other",
                hint="time-slicing needs more than one replica; none needs exactly one",
            )
        if self.sharing != "none" and self.vendor != "nvidia":
            raise ConfigError(f"gpu.sharing is {self.sharing}, which only NVIDIA's device plugin supports")
        if self.resource and "/" not in self.resource:
            raise ConfigError(f"gpu.resource is {self.resource!r}, must be like nvidia.com/mig-1g.10gb")

    @property
    def resource_name(self) -> str:
        """The Kubernetes resource name of the GPUs."""
        return self.resource or gpu.VENDORS[self.vendor].resource

    @property
    def is_mig(self) -> bool:
        """Whether the resource is a MIG partition of a GPU."""
        return self.resource.startswith(gpu.nvidia.MIG)

    @property
    def task_count(self) -> int:
        """The number of GPUs per task pod."""
        if self.per_task is not None:
            return self.per_task
        return min(self.count, 1)

    @property
    def required_driver(self) -> str:
        """The minimum NVIDIA driver version."""
        return self.min_driver or gpu.nvidia.DEFAULT_MIN_DRIVER


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MountConfig:
    """One entry of a site's ``data``."""

    name: str
    """Name under which tasks find the data."""

    path: str
    """Directory on the host."""

    read_only: bool = True
    """Always true: tasks cannot change a site's data."""

    def __post_init__(self) -> None:
        check_name("data.name", self.name)
        if not self.read_only:
            raise ConfigError(f"data.read_only of {self.name} is false: tasks only read data", hint="remove it")
        if not self.path.startswith("/") or ".." in Path(self.path).parts:
            raise ConfigError(f"data.path is {self.path!r}, must be an absolute path")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class NeedsConfig:
    """The ``needs`` key of a site: host requirements that ``fl fleet doctor`` checks."""

    memory_mib: PositiveInt = 2048
    """Memory that the site's pods need."""

    disk_free_mib: NonNegativeInt = 10_240
    """Free disk space needed for images and the outbox."""

    disk_mib_per_s: NonNegative = 20.0
    """Minimum synchronous write speed of the disk."""

    def __post_init__(self) -> None:
        check_bounds(self, "needs.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """One entry of ``sites``; every key but ``id`` and ``host`` can also be set under ``defaults``."""

    id: str
    """The site's id at the centre."""

    host: str
    """Name or address of its host."""

    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Labels for waves and for ``--label``."""

    distro: Distro = "k3s"
    """Kubernetes distribution. The fleet installs ``k3s`` and ``microk8s``; ``existing`` uses the cluster as it is."""

    ssh: SshConfig = dataclasses.field(default_factory=SshConfig)
    """SSH connection settings."""

    proxy: ProxyConfig = dataclasses.field(default_factory=ProxyConfig)
    """The HTTP proxy through which the site reaches the gateway."""

    kubernetes: KubernetesConfig = dataclasses.field(default_factory=KubernetesConfig)
    """Its cluster."""

    gpu: GpuConfig = dataclasses.field(default_factory=GpuConfig)
    """Its GPUs."""

    data: tuple[MountConfig, ...] = ()
    """Directories with the site's data."""

    datasets: tuple[DatasetConfig, ...] | None = None
    """Named datasets within ``data``; a site's list replaces that of ``defaults``. A task pod mounts only its run's
    dataset. Unset: the first entry of ``data`` is the default dataset, and task pods mount all entries."""

    smoke_data: bool = False
    """Also offer the dataset ``smoke``: a synthetic table that ``apply`` writes to the host, with a privacy budget of
    its own. Needs ``datasets``, which may be empty."""

    wheelhouse: str = ""
    """Name of the entry of ``data`` that is a directory of wheels, from which an admitted Flower app's missing
    requirements are installed. Empty installs nothing."""

    app_images: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Task images for particular apps or tasks: ``publisher/name``, ``task/module:Class`` or a SHA-256, mapped to a
    reference with a tag or digest. For a site without access to the registry, add the image to the bundle."""

    auto_size: bool = False
    """Give task pods the requests that ``fl site status`` recommends, after three rounds of a run."""

    serving: ServingConfig = dataclasses.field(default_factory=ServingConfig)
    """Model servers for released models."""

    needs: NeedsConfig = dataclasses.field(default_factory=NeedsConfig)
    """Host requirements."""

    window: str | None = None
    """Maintenance window, such as ``Sat 01:00-05:00 Europe/Berlin`` or ``Mon-Fri 22:00-04:00 UTC``. Unset: any time."""

    namespace: str = "fl-system"
    """Namespace of the release."""

    release_name: str = "fl-site"
    """Name of the Helm release."""

    release_s: Annotated[float, Range(at_least=10, at_most=3600)] = 300.0
    """How long the pods of a new release may take to become ready before Helm rolls back."""

    policy: Path | None = None
    """Initial policy file. Unset: the strict policy. The owner's ConfigMap is never replaced, nor is a lost one."""

    values: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Extra values for the ``fl-site`` chart. They override the values generated from this file."""

    def __post_init__(self) -> None:
        check_site_name(self.id)
        if not self.host or UNSAFE_SSH_WORD.search(self.host):
            raise ConfigError(f"host of site {self.id} is {self.host!r}, must be a name or an address")
        if self.window is not None:
            time_windows.parse(self.window)
        if self.distro == "existing" and not self.kubernetes.kubeconfig:
            raise ConfigError(f"site {self.id} has an existing cluster, but no kubernetes.kubeconfig")
        check_bounds(self)
        check_name("namespace", self.namespace)
        check_name("release_name", self.release_name)
        check_app_images("app_images", self.app_images)
        refuse_secrets(f"values of site {self.id}", self.values)

    @property
    def is_serving(self) -> bool:
        """Whether the site runs model servers, by ``serving`` or by ``values``."""
        return bool((self.values.get("serving") or {}).get("enabled", self.serving.enabled))

    def check_datasets(self) -> None:
        """Check ``datasets`` and ``wheelhouse`` against the other keys, once the defaults are filled in.

        Raises:
            ConfigError: If a name occurs twice, a volume is unknown, or the site's column mapping would be ignored.
        """
        if self.smoke_data:
            self._check_smoke_data()
        if not self.datasets and not self.wheelhouse:
            return
        volumes = [entry.get("name") for entry in self.values.get("data") or ()] or [mount.name for mount in self.data]
        if self.wheelhouse and self.wheelhouse not in volumes:
            raise ConfigError(
                f"wheelhouse of site {self.id} is {self.wheelhouse!r}, which is not the name of an entry of data",
                hint="add the directory of wheels to data, and set wheelhouse to that entry's name",
            )
        if not self.datasets:
            return
        seen: set[str] = set()
        for dataset in self.datasets:
            if dataset.name in seen:
                raise ConfigError(f"site {self.id} has two datasets called {dataset.name}")
            seen.add(dataset.name)
            if dataset.volume not in volumes:
                raise ConfigError(
                    f"the volume of dataset {dataset.name} is {dataset.volume!r}, which site {self.id} does not have",
                    hint=f"add it to data, which has: {', '.join(map(str, volumes)) or 'nothing'}",
                )
        for key in ("rename", "valueMap", "missingValues", "header", "encoding", "totalsRow"):
            if (self.values.get("site") or {}).get(key):
                raise ConfigError(
                    f"values.site.{key} of site {self.id} does not apply to named datasets",
                    hint="move it into the entries of datasets",
                )

    def _check_smoke_data(self) -> None:
        if self.datasets is None:
            raise ConfigError(
                f"site {self.id} has smoke_data but no datasets, so it would offer nothing else",
                hint="list its datasets, or set datasets: []",
            )
        taken = [mount.name for mount in self.data]
        for dataset in self.datasets:
            taken += [dataset.name, dataset.population or ""]
        if smoke_data.NAME in taken:
            raise ConfigError(
                f"site {self.id} has smoke_data, and another dataset, population or entry of data called smoke",
                hint="rename that one",
            )

    def has_labels(self, wanted: Mapping[str, str]) -> bool:
        """Whether the site has all these labels."""
        return all(key in self.labels and _text(self.labels[key]) == _text(value) for key, value in wanted.items())
