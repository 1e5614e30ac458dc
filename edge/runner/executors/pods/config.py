"""The schema of ``pods.toml``, which configures a site's Kubernetes task pods. Read by the runner."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from edge.status.devices import is_gpu
from fl.config import check_range, load, read_toml
from fl.config.bounds import NonNegative, NonNegativeInt, Port, Positive, PositiveInt, Range, check_bounds
from fl.errors import ConfigError

DEFAULT_IDLE_S = 60.0
_DEFAULT_START_S = 600.0
_NAME = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PodConfig:
    """The configuration of task pods, ``pods.toml``."""

    image: str
    """Container image with fedfleet and the apps' dependencies; needs a digest or a tag other than `latest`."""

    app_images: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Images for particular code, instead of `image`. A key is a Flower app's `"publisher/name"`, a custom task's
    `"task/module:Class"`, or a bundle's SHA-256, which takes precedence. An entry does not allow the code to run; the
    policy decides that."""

    namespace: str = "fl-tasks"
    """Namespace of the task pods; the runner needs permissions only there."""

    owner: str = ""
    """ServiceAccount in that namespace that owns the pods, so that they are deleted with it. If empty, the owner is the
    runner's pod, which must be in the same namespace."""

    service_account: str = "default"
    """ServiceAccount of the pods, which supplies image pull secrets; its token is not mounted."""

    host: str = ""
    """Address at which pods reach the runner; empty uses the environment variable `FEDFLEET_POD_IP`."""

    port: Port = 9443
    """Port at which pods reach the runner over TLS."""

    probe_port: Port | None = None
    """A second port of the runner, which the runner's NetworkPolicy allows and that of task pods denies. Each new pod
    tries it. Unset uses the environment variable `FEDFLEET_PROBE_PORT`; without that, isolation is not tested."""

    require_network_policy: bool = True
    """Refuse custom code unless its pod has found `probe_port` blocked; built-in tasks run in any case. With `false`,
    approved code may have the cluster's network."""

    idle_s: NonNegative | None = None
    """How long a pod waits for the next task of the same app and dataset. With a GPU it defaults to 0, which
    frees the GPU after each task; a positive value dedicates the GPU to a run. Without a GPU it defaults to 60, or to
    the run's end if the pod keeps the run's process."""

    start_within_s: Positive = _DEFAULT_START_S
    """Maximum time that a task waits for its pod to start, including scheduling and the image pull."""

    wait_for_room: bool | None = None
    """Whether a pod that then still waits for a GPU, room on a node, a quota or a queue stays pending, and [its run
    waits](../how-to/long-rounds.md#outages). Otherwise the task fails. Unset: if `start_within_s` is the default."""

    pull_within_s: Positive = 120.0
    """Maximum time for which the image pull may keep failing."""

    retries: NonNegativeInt = 2
    """Number of retries after a pod is lost through eviction, preemption, a drain or a node failure."""

    image_pull_policy: Literal["IfNotPresent", "Always", "Never"] = "IfNotPresent"
    """The container's `imagePullPolicy`."""

    image_pull_secrets: tuple[str, ...] = ()
    """Names of image pull Secrets in the namespace."""

    runtime_class: str = ""
    """RuntimeClass of the pod, `nvidia` on K3s; empty uses the node's default."""

    priority_class: str = ""
    """PriorityClass of the pod; empty uses the cluster's default."""

    queue: str = ""
    """Kueue LocalQueue for the pod; empty uses no queue."""

    node_selector: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Labels that a node must have."""

    tolerations: tuple[Mapping[str, Any], ...] = ()
    """The pod's tolerations, in Kubernetes' format."""

    requests: Mapping[str, str] = dataclasses.field(default_factory=lambda: {"cpu": "1", "memory": "1Gi"})
    """The container's resource requests."""

    limits: Mapping[str, str] = dataclasses.field(default_factory=lambda: {"memory": "4Gi"})
    """The container's resource limits. Request GPUs here: `"nvidia.com/gpu" = "1"`."""

    auto_size: bool = False
    """After three rounds of a run, give its pods the CPU and memory requests that `fl site status` recommends. A
    request never exceeds its limit or, without a limit, its value in `requests`."""

    claims: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Devices from Dynamic Resource Allocation (Kubernetes 1.34 and later): name = ResourceClaimTemplate."""

    volumes: tuple[Mapping[str, Any], ...] = ()
    """Volumes with the site's data, in Kubernetes' format; mounted read-only."""

    mounts: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Mount path of each volume: name = path. `data_dir` in `site.toml` and each named dataset must be in one of
    these paths. A task on a named dataset mounts only that dataset."""

    scratch_mib: Annotated[int, Range(at_least=16)] = 2048
    """Scratch space on the node's disk, including the downloaded model, the update, and two versions of the site
    state."""

    shared_memory_mib: PositiveInt = 256
    """Size of `/dev/shm`, through which torch's own workers pass batches. Its used part counts towards the pod's
    memory."""

    user: PositiveInt = 10001
    """User id of the pod; must not be root."""

    group: NonNegativeInt | None = None
    """Primary group id of the pod; defaults to `user`."""

    fs_group: PositiveInt | None = None
    """Group id that owns the pod's volumes (`fsGroup`); defaults to `user`."""

    assigned_ids: bool = False
    """Ignore `user`, `group` and `fs_group`, so that the cluster assigns the ids, as OpenShift requires."""

    groups: tuple[int, ...] = ()
    """Supplemental group ids, for data that only a group may read, and for AMD and Intel device files
    (`stat -c %g /dev/dri/render*` on the node)."""

    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Additional labels of the pod."""

    annotations: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Annotations of the pod."""

    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Environment variables of the pod. Do not put secrets here: anyone who may view pods can read them."""

    dataset_secrets: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """A Secret in the namespace for a named dataset: dataset = Secret. Only the tasks that were admitted for that
    dataset get its keys, as files in `/run/secrets/dataset`."""

    patch: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Further `metadata` and `spec` of every task pod, in Kubernetes' format. It [can only add](#the-patch)."""

    allow_without_rbac: bool = False
    """Run even if the cluster does not enforce RBAC, as on MicroK8s before `microk8s enable rbac`."""

    def __post_init__(self) -> None:
        check_image("image", self.image)
        check_app_images("app_images", self.app_images)
        for key in ("namespace", "owner", "service_account"):
            value = getattr(self, key)
            if not _NAME.fullmatch(value) and (value or key == "namespace"):
                raise ConfigError(f"{key} is {value!r}, must be a valid Kubernetes name")
        check_bounds(self)
        for group in self.groups:
            check_range("groups", group, at_least=1)
        for dataset, secret in self.dataset_secrets.items():
            if not dataset or not re.fullmatch(r"[a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?", secret):
                raise ConfigError(f"dataset_secrets.{dataset} must map a dataset's name to the name of a Secret")
        names = [volume.get("name") for volume in self.volumes]
        if missing := set(self.mounts) - set(names):
            raise ConfigError(f"mounts names {min(missing)!r}, which is not one of the volumes")
        if unmounted := [name for name in names if name not in self.mounts]:
            raise ConfigError(f"the volume {unmounted[0]!r} is not mounted", hint="add its path to mounts")

    @property
    def has_gpu(self) -> bool:
        """Whether the pod requests a GPU, or a device through a resource claim."""
        return bool(self.claims) or any(is_gpu(name) for name in {**self.requests, **self.limits})

    @property
    def idle_timeout_s(self) -> float:
        """How long a pod is kept for the next task."""
        if self.idle_s is not None:
            return self.idle_s
        return 0.0 if self.has_gpu else DEFAULT_IDLE_S

    @property
    def waits_for_room(self) -> bool:
        """The chart always writes ``start_within_s``, so its default counts as unset."""
        if self.wait_for_room is not None:
            return self.wait_for_room
        return self.start_within_s == _DEFAULT_START_S

    def for_app(self, digest: str, name: str, *, task: str = "") -> PodConfig:
        """Return the configuration with the image that the owner has chosen for an app, or for its custom task."""
        images = (self.app_images[key] for key in (digest, f"task/{task}", name) if key in self.app_images)
        return dataclasses.replace(self, image=next(images, self.image))

    def without_gpu(self) -> PodConfig:
        """Return the configuration of a pod that requests no device."""
        requests, limits = (
            {name: amount for name, amount in resources.items() if not is_gpu(name)}
            for resources in (self.requests, self.limits)
        )
        return dataclasses.replace(self, requests=requests, limits=limits, claims={})

    @classmethod
    def from_file(cls, path: Path) -> PodConfig:
        """Load and validate ``pods.toml``.

        Raises:
            ConfigError: If the file is invalid.
        """
        return load(cls, read_toml(path))


def check_app_images(key: str, images: Mapping[str, str]) -> None:
    """Validate a mapping from apps to their images.

    Raises:
        ConfigError: If a key identifies no app, or an image is not pinned.
    """
    for app, image in images.items():
        if not re.fullmatch(r"[0-9a-f]{64}|[^/\s]+/[^/\s]+", app):
            raise ConfigError(
                f"{key} has the key {app!r}, must be an app's publisher/name or its SHA-256",
                hint="a custom task's key is task/module:Class",
            )
        check_image(f"{key}.{app}", image)


def check_image(key: str, image: str) -> None:
    """Reject an image reference that is not pinned.

    Raises:
        ConfigError: If it has neither a digest nor a tag, or the tag is ``latest``.
    """
    name, _, digest = image.partition("@")
    if digest:
        if not re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
            raise ConfigError(f"{key} is {image!r}, whose digest is invalid", hint="@sha256: and 64 hexadecimal digits")
        return
    tag = name.rpartition("/")[2].partition(":")[2]
    if not name or not tag or tag == "latest":
        hint = "use a digest or an immutable tag"
        raise ConfigError(f"{key} is {image!r}, which is not pinned to one image", hint=hint)
