"""What an invitation for one container needs: its engine's commands, and the site's pod in Compose's terms.

The container is the pod that the site's chart creates in mode ``warm``. Its settings come from that chart, with the
operator's values, and ``tests/helm/test_container_invitation.py`` compares it with the rendered pod.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config.yaml import parse_generated, read_yaml
from fl.errors import ConfigError
from server.commands.invitation import values

_PUSHED_WITH_IT = ("image.", "serving.image.")
"""``fl fleet images`` writes these values into the same file as the task image."""
_APPLIED = (
    "tasks.image.repository",
    "tasks.image.tag",
    "tasks.image.digest",
    "tasks.resources.limits.cpu",
    "tasks.resources.limits.memory",
    "tasks.resources.requests.memory",
    "gpu.count",
    "logFormat",
)
_UNITS = {
    "": 1.0,
    "m": 0.001,
    **{unit: 1000.0**power for power, unit in enumerate("kMGTP", 1)},
    **{f"{unit}i": 1024.0**power for power, unit in enumerate("KMGTP", 1)},
}
"""The suffixes of Kubernetes' quantities."""
_MIN_CPUS = 0.01
"""The kernel's smallest quota, to which the kubelet also rounds up."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Engine:
    """How the owner runs a container."""

    program: str
    compose: str
    needs: str
    """The prerequisites, for the README."""
    restart: str
    """The restart policy of the container."""


ENGINES = {
    "docker": Engine(
        program="docker",
        compose="docker compose",
        needs="Linux, and Docker Engine with its Compose plugin. Add sudo unless your user may use Docker",
        restart="unless-stopped",
    ),
    "podman": Engine(
        program="podman",
        compose="podman-compose",
        needs="Linux, Podman 4.3 or newer with catatonit, and podman-compose 1.6 or newer.\n"
        "Root is not required, but run all commands as the same user",
        restart="always",
    ),
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Container:
    """The values of one site's Compose file."""

    project: str
    image: str
    gpus: int
    log_format: str
    memory_mib: int
    cpus: float | None
    shared_memory_mib: int
    scratch_mib: int
    work_mib: int
    user: str
    security: Mapping[str, Any]
    """Keys of a Compose service."""


def describe(site: str, version: str, operator_values: Mapping[str, Any], chart: Path) -> Container:
    """Return a site's container. It runs tasks itself, so it has the chart's task image.

    Raises:
        ConfigError: If a resource is not a positive quantity.
    """
    defaults = read_yaml(chart / "values.yaml")
    merged = values.merge(defaults, operator_values)
    tasks = merged["tasks"]
    image = tasks["image"]
    ids = merged["podSecurity"]
    resources = tasks["resources"]
    memory_bytes = _amount(resources, "limits", "memory")
    if resources["limits"]["memory"] == defaults["tasks"]["resources"]["limits"]["memory"]:
        memory_bytes = max(memory_bytes, _amount(resources, "requests", "memory"))  # as the chart's site.taskLimits
    # A digest would override a tag, so that an owner who changed only the tag would keep the image.
    suffix = f"@{image['digest']}" if image["digest"] else f":{image['tag'] or version}"
    return Container(
        project=_project(site),
        image=image["repository"] + suffix,
        gpus=merged["gpu"]["count"],
        log_format=merged["logFormat"] or "text",
        memory_mib=math.ceil(memory_bytes / 2**20),
        cpus=max(_amount(resources, "limits", "cpu"), _MIN_CPUS) if "cpu" in resources["limits"] else None,
        shared_memory_mib=tasks["sharedMemoryMiB"],
        scratch_mib=tasks["scratchMiB"],
        work_mib=merged["site"]["workMiB"],
        user=f"{ids['runAsUser']}:{ids['runAsGroup']}",
        security=_security(chart),
    )


def ignored_keys(operator_values: Mapping[str, Any]) -> list[str]:
    """Return the keys of the operator's values that only Kubernetes can apply."""
    keys = dict(values.flatten(operator_values))
    return [key for key in keys if key not in _APPLIED and not key.startswith(_PUSHED_WITH_IT)]


def _amount(resources: Mapping[str, Any], half: str, name: str) -> float:
    """Return a Kubernetes quantity in bytes or CPUs."""
    text = str(resources[half][name])
    match = re.fullmatch(r"\+?(\d*\.?\d+(?:[eE][+-]?\d{1,2})?)(\D*)", text)
    if match is None or match[2] not in _UNITS or not float(match[1]):
        hint = "write a positive quantity, such as 8Gi of memory, or 2 or 500m for cpu"
        raise ConfigError(f"tasks.resources.{half}.{name} is {text!r}, which a container cannot have", hint=hint)
    return float(match[1]) * _UNITS[match[2]]


def _security(chart: Path) -> dict[str, Any]:
    """Translate the security context of the chart's containers, whose template is plain YAML."""
    templates = (chart / "templates/_common.tpl").read_text()
    _, _, rest = templates.partition('{{- define "fl.security" -}}')
    context = parse_generated(rest.partition("{{- end }}")[0])
    return {
        "privileged": context["privileged"],
        "read_only": context["readOnlyRootFilesystem"],
        "cap_drop": context["capabilities"]["drop"],
        "security_opt": [] if context["allowPrivilegeEscalation"] else ["no-new-privileges"],
    }


def _project(site: str) -> str:
    """Compose allows neither capitals nor dots, and two sites on one host must not share a volume."""
    name = site.lower().replace(".", "-")
    if name != site or not name[-1].isalnum():
        digest = hashlib.sha256(site.encode()).hexdigest()
        name += digest[:6]
    return f"fedfleet-{name}"
