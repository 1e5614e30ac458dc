"""Builds the Kubernetes manifests of a task pod and its Secret for the pod executor, as pure functions.

The pod meets the *restricted* Pod Security Standard and has no service account token. Its Secret holds only the token
and the CA for the runner's endpoint, and is owned by the pod, so that both are deleted together.
"""

from __future__ import annotations

import base64
import dataclasses
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.runner.executors.pods import patch
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.datasets import Mount, mounts_for
from fl.system.current_task.task_variables import FIXED_HASHES
from fl.system.gpu import assigned_gpu

MANAGED_BY = "fedfleet-runner"
SITE, APP = "fedfleet.dev/site", "fedfleet.dev/app"
COMPONENT = "task"
SECRET_DIRECTORY = "/run/fedfleet"  # noqa: S105
WORK_DIRECTORY = "/work"
TASK = "task"
STOP_WITHIN_S = 5
RECURSIVE_READ_ONLY = "recursiveReadOnly"
_DATASET_SECRET_MOUNT = {"name": "dataset-secret", "mountPath": "/run/secrets/dataset", "readOnly": True}
_IMAGE_HOME = Path("/var/lib/fedfleet")
"""A directory of the images that only ``_IMAGE_USER`` and group 0 may enter."""
_IMAGE_USER = 10001


@dataclasses.dataclass(frozen=True, slots=True)
class Owner:
    """A Kubernetes object whose deletion also deletes the objects that it owns."""

    kind: str
    name: str
    uid: str

    def reference(self) -> dict[str, Any]:
        """Return the ``ownerReferences`` entry."""
        return {"apiVersion": "v1", "kind": self.kind, "name": self.name, "uid": self.uid}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PodParameters:
    """The parameters of one task pod."""

    name: str
    site: str
    digest: str
    """Digest of the app that the pod runs."""
    address: str
    """Where the runner's endpoint is, ``host:port``."""
    home: str
    """Path of the state directory, which is the same inside the pod."""
    life_s: float
    """The pod's ``activeDeadlineSeconds``."""
    dataset_path: Path | None = None
    """The only data that the pod mounts; ``None`` mounts all volumes."""
    model_dirs: tuple[str, ...] = ()
    """Directories of base models that the pod mounts as well."""
    wheelhouse: Path | None = None
    """The owner's directory of wheels, which the pod mounts as well if it is on a volume."""
    home_mib: int = 16
    """The size of the in-memory volume at ``home``."""
    dataset: str = ""
    """The named dataset for which the pod's tasks were admitted, and whose Secret it gets."""


def selector(site: str) -> str:
    """Return the label selector for a site's task pods."""
    return f"app.kubernetes.io/managed-by={MANAGED_BY},{SITE}={site}"


def pod(config: PodConfig, wanted: PodParameters, owner: Owner) -> dict[str, Any]:
    """Return the pod's manifest.

    Guarantees:
        The pod meets the *restricted* Pod Security Standard: non-root, unprivileged, no capabilities, default seccomp
        profile, read-only root file system. It mounts no service account token, and is stopped after ``life_s``.
        What the owner's patch adds is left to the namespace's Pod Security admission.

    Raises:
        RefusedError: If the dataset is on none of the volumes.
        ConfigError: If the owner's patch conflicts with the manifest.
    """
    shared = (*wanted.model_dirs, *([str(wanted.wheelhouse)] if wanted.wheelhouse else []))
    mounts = mounts_for(config.mounts, wanted.dataset_path, shared)
    spec: dict[str, Any] = {
        "restartPolicy": "Never",
        "activeDeadlineSeconds": math.ceil(wanted.life_s),
        "terminationGracePeriodSeconds": STOP_WITHIN_S,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "serviceAccountName": config.service_account,
        "securityContext": {
            "runAsNonRoot": True,
            **_ids(config),
            "seccompProfile": {"type": "RuntimeDefault"},
            **({"supplementalGroups": list(config.groups)} if config.groups else {}),
        },
        "containers": [_container(config, wanted, mounts)],
        "volumes": _volumes(config, wanted, mounts),
    }
    if _IMAGE_HOME in Path(wanted.home).parents and _ids(config).get("runAsUser") != _IMAGE_USER:
        # Another user reaches the state directory only if a volume covers the image's directory above it.
        spec["volumes"].append({"name": "home-parent", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}})
        spec["containers"][0]["volumeMounts"].insert(0, {"name": "home-parent", "mountPath": str(_IMAGE_HOME)})
    if secret_name := config.dataset_secrets.get(wanted.dataset):
        source = {"secretName": secret_name, "defaultMode": 0o440}
        spec["volumes"].append({"name": _DATASET_SECRET_MOUNT["name"], "secret": source})
        spec["containers"][0]["volumeMounts"].append(dict(_DATASET_SECRET_MOUNT))
    optional = {
        "runtimeClassName": config.runtime_class,
        "priorityClassName": config.priority_class,
        "nodeSelector": dict(config.node_selector),
        "tolerations": [dict(toleration) for toleration in config.tolerations],
        "imagePullSecrets": [{"name": name} for name in config.image_pull_secrets],
        "resourceClaims": [{"name": name, "resourceClaimTemplateName": claim} for name, claim in config.claims.items()],
    }
    spec |= {key: value for key, value in optional.items() if value}
    metadata = _metadata(config, wanted, owner)
    # kubectl drain refuses a pod without a controller. The runner does replace an evicted pod.
    metadata["ownerReferences"][0]["controller"] = True
    if config.annotations:
        metadata["annotations"] = dict(config.annotations)
    return patch.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}, config)


def secret(config: PodConfig, wanted: PodParameters, owner: Owner, files: Mapping[str, bytes]) -> dict[str, Any]:
    """Return the manifest of the Secret with the pod's credentials for the runner, owned by the pod."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "Opaque",
        "metadata": _metadata(config, wanted, owner),
        "data": {name: base64.b64encode(content).decode() for name, content in files.items()},
    }


def _ids(config: PodConfig) -> dict[str, int]:
    if config.assigned_ids:
        return {}
    return {
        "runAsUser": config.user,
        "runAsGroup": config.user if config.group is None else config.group,
        "fsGroup": config.user if config.fs_group is None else config.fs_group,
    }


def _metadata(config: PodConfig, parameters: PodParameters, owner: Owner) -> dict[str, Any]:
    labels = dict(config.labels) | {
        "app.kubernetes.io/name": "fl-site",
        "app.kubernetes.io/component": COMPONENT,
        "app.kubernetes.io/managed-by": MANAGED_BY,
        SITE: parameters.site,
        APP: parameters.digest[:32],
    }
    labels |= {"kueue.x-k8s.io/queue-name": config.queue} if config.queue else {}
    owners = [owner.reference()]
    return {"name": parameters.name, "namespace": config.namespace, "labels": labels, "ownerReferences": owners}


def _container(config: PodConfig, parameters: PodParameters, mounts: tuple[Mount, ...]) -> dict[str, Any]:
    resources: dict[str, Any] = {"requests": dict(config.requests), "limits": dict(config.limits)}
    if config.claims:
        resources["claims"] = [{"name": name} for name in config.claims]
    own = {"HOME": WORK_DIRECTORY, "FLWR_HOME": f"{WORK_DIRECTORY}/flower", "TMPDIR": "/tmp"}  # noqa: S108
    if config.has_gpu:
        own[assigned_gpu.VARIABLE] = "1"
    quiet = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "PYTHONUNBUFFERED": "1"}
    return {
        "name": TASK,
        "image": config.image,
        "imagePullPolicy": config.image_pull_policy,
        "command": ["python", "-m", "edge.runner.pod_agent"],
        "args": ["--address", parameters.address, "--secrets", SECRET_DIRECTORY, "--work", WORK_DIRECTORY],
        "env": [
            {"name": name, "value": value} for name, value in (own | quiet | FIXED_HASHES | dict(config.env)).items()
        ],
        "resources": resources,
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "privileged": False,
            "readOnlyRootFilesystem": True,
            "runAsNonRoot": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [
            {"name": "secrets", "mountPath": SECRET_DIRECTORY, "readOnly": True},
            {"name": "work", "mountPath": WORK_DIRECTORY},
            {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108
            {"name": "shm", "mountPath": "/dev/shm"},  # noqa: S108
            # The secure aggregation state goes here. It is an in-memory volume, so that keys never reach a disk.
            {"name": "home", "mountPath": parameters.home},
            *map(_data_mount, mounts),
        ],
    }


def _data_mount(mount: Mount) -> dict[str, Any]:
    sub_path = {"subPath": mount.sub_path} if mount.sub_path else {}
    # Kubernetes before 1.30 drops the field, and "Enabled" would keep every pod from starting before containerd 2.0.
    read_only = {"readOnly": True, RECURSIVE_READ_ONLY: "IfPossible"}
    return {"name": mount.volume, "mountPath": mount.path} | read_only | sub_path


def _volumes(config: PodConfig, parameters: PodParameters, mounts: tuple[Mount, ...]) -> list[dict[str, Any]]:
    mounted = {mount.volume for mount in mounts}
    disk = f"{config.scratch_mib}Mi"
    return [
        # Readable only by the pod's user and group.
        {"name": "secrets", "secret": {"secretName": parameters.name, "defaultMode": 0o440}},
        {"name": "work", "emptyDir": {"sizeLimit": disk}},
        {"name": "tmp", "emptyDir": {"sizeLimit": disk}},
        {"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": f"{config.shared_memory_mib}Mi"}},
        {"name": "home", "emptyDir": {"medium": "Memory", "sizeLimit": f"{parameters.home_mib}Mi"}},
        *(dict(volume) for volume in config.volumes if volume["name"] in mounted),
    ]
