"""What an invitation for one container needs: its engine's commands, and the operator's values in Compose's terms."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config.yaml import read_yaml
from server.commands._invitation import values

_PUSHED_WITH_IT = ("image.", "serving.image.")
"""``fl fleet images`` writes these values into the same file as the task image."""
_APPLIED = ("tasks.image.repository", "tasks.image.tag", "tasks.image.digest", "gpu.count", "logFormat")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Engine:
    """How the owner runs a container."""

    program: str
    compose: str
    needs: str
    """The prerequisites, for the README."""
    restart: str
    """The restart policy that also applies after a reboot."""


ENGINES = {
    "docker": Engine(
        program="docker",
        compose="docker compose",
        needs="Linux, and Docker Engine with its Compose plugin. Add sudo unless your user may use Docker",
        restart="unless-stopped",
    ),
    # In Podman 4.3, podman-restart.service starts only the containers whose policy is "always".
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


def describe(site: str, version: str, operator_values: Mapping[str, Any], chart: Path) -> Container:
    """Return a site's container. It runs tasks itself, so it has the chart's task image."""
    merged = values.merge(read_yaml(chart / "values.yaml"), operator_values)
    image = merged["tasks"]["image"]
    # A digest would override a tag, so that an owner who changed only the tag would keep the image.
    suffix = f"@{image['digest']}" if image["digest"] else f":{image['tag'] or version}"
    return Container(
        project=_project(site),
        image=image["repository"] + suffix,
        gpus=merged["gpu"]["count"],
        log_format=merged["logFormat"] or "text",
    )


def ignored_keys(operator_values: Mapping[str, Any]) -> list[str]:
    """Return the keys of the operator's values that only Kubernetes can apply."""
    keys = dict(values.flatten(operator_values))
    return [key for key in keys if key not in _APPLIED and not key.startswith(_PUSHED_WITH_IT)]


def _project(site: str) -> str:
    """Compose allows neither capitals nor dots, and two sites on one host must not share a volume."""
    name = site.lower().replace(".", "-")
    if name != site or not name[-1].isalnum():
        digest = hashlib.sha256(site.encode()).hexdigest()
        name += digest[:6]
    return f"fedfleet-{name}"
