"""Build the output of ``fl fleet plan`` from a host's facts and pyinfra's dry run."""

from __future__ import annotations

import dataclasses
import difflib
from collections.abc import Mapping
from typing import Any

from edge.fleet import cluster_versions, disk_space, gate, pins, placement, skew
from edge.fleet.centre import CentreSiteStatus
from edge.fleet.config.dataset_config import describe_changes
from edge.fleet.desired_state import DesiredState
from edge.fleet.distros import microk8s
from edge.fleet.gpu import nvidia
from fl.config.yaml import parse_generated

KINDS = ("host", "cluster", "image", "helm", "identity", "policy", "datasets")


@dataclasses.dataclass(frozen=True, slots=True)
class SitePlan:
    """What would be done at one site."""

    site: str
    error: str
    """Why the site could not be planned; empty on success."""
    kind: str
    """The kind of error: ``unreachable``, ``refused`` or ``failed``."""
    version: str
    """The installed version; empty if there is none."""
    changes: Mapping[str, list[str]]
    """Descriptions of the changes, grouped by ``KINDS``."""
    commands: tuple[str, ...]
    """The shell commands that would run on the host."""
    diff: str
    """Unified diff of the Helm values."""
    warnings: tuple[str, ...] = ()
    """Warnings for the operator."""

    @property
    def is_changing(self) -> bool:
        """Whether anything would be done."""
        return any(self.changes.values())

    def to_dict(self) -> dict[str, Any]:
        """Return the plan as a JSON-serialisable dictionary."""
        return dataclasses.asdict(self)


def failed(site: str, kind: str, error: str) -> SitePlan:
    """Return the plan of a site that could not be queried."""
    return SitePlan(site, error, kind, "", {}, (), "")


def planned(
    wanted: DesiredState, result: Mapping[str, Any], centre: str, seen: CentreSiteStatus | None = None
) -> SitePlan:
    """Build a site's plan.

    Args:
        wanted: The site's desired state.
        result: The worker's result: facts and changes.
        centre: The centre's fedfleet version; empty if unknown.
        seen: The site's status at the centre, if known.
    """
    answers = result["answers"]
    changes: dict[str, list[str]] = {kind: [] for kind in KINDS}
    commands = []
    for change in result["changes"]:
        kind, _, description = change["name"].rpartition("| ")[2].partition(": ")
        changes[kind].append(description)
        commands += change["commands"]
    if changes["helm"]:
        changes["datasets"] = describe_changes(_current_values(answers), wanted.parsed_values)
    release = gate.release_of(answers, wanted)
    warnings = _warnings(answers, wanted, release, centre)
    if seen is not None and seen.is_revoked and not seen.is_waiting:
        warnings.append("the site is revoked: apply changes its release and gives it a join token only with --rejoin")
    elif seen is not None and seen.has_expired and not seen.is_waiting and not changes["identity"]:
        changes["identity"].append("store a new join token and restart the pod: the certificate has expired")
    return SitePlan(
        site=wanted.site.id,
        error="",
        kind="",
        version=str(release["app_version"]) if release else "",
        changes={kind: description for kind, description in changes.items() if description},
        commands=tuple(commands),
        diff=_diff(answers, wanted),
        warnings=tuple(warnings),
    )


def _current_values(answers: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the values file on the host; empty if it is missing or damaged."""
    values = parse_generated(gate.fact_value(answers, "TextOf") or "")
    return values if isinstance(values, Mapping) else {}


def _diff(answers: Mapping[str, Any], desired: DesiredState) -> str:
    old = gate.fact_value(answers, "TextOf") or ""
    lines = difflib.unified_diff(
        old.splitlines(keepends=True), desired.values.splitlines(keepends=True), "current values", "desired values"
    )
    return "".join(lines)


def _warnings(
    answers: Mapping[str, Any], desired: DesiredState, release: Mapping[str, Any] | None, centre: str
) -> list[str]:
    found = []
    if release is not None and release["status"].startswith("pending"):
        found.append(f"the release is {release['status']}: helm was interrupted; apply rolls it back first")
    if warning := skew.problem(centre, desired.version, desired.revision):
        found.append(warning)
    elif desired.is_outdated:
        found.append("the bundle has a lower revision than the centre: its sites connect, but get no request")
    system_images = _system_images(answers, desired) if desired.first("snap") else ()
    plugin_images = (f"{nvidia.PLUGIN_IMAGE}:",) if desired.first("gpu-chart") else ()
    for title, names in (("MicroK8s", system_images), ("NVIDIA's device plugin", plugin_images)):
        if absent := [name.removesuffix(":") for name in names if not _is_bundled(name, desired)]:
            listed = f"image{'s' if len(absent) > 1 else ''} {', '.join(absent)}"
            found.append(f"the bundle has {title}, but not its {listed}: the host needs internet access")
    if system_images and system_images[0].endswith(":"):
        found.append(
            f"the image tags of MicroK8s {cluster_versions.desired_version(desired)} are unknown and were not checked"
        )
    if desired.has_release:
        found += filter(None, (placement.node_name(desired, answers)[1], placement.storage_problem(desired, answers)))
        if not desired.site.proxy.credentials_file and gate.fact_value(answers, "SecretDigest") == "":
            found.append(f"the proxy's Secret {desired.proxy.secret} is missing: set proxy.credentials_file")
    for finding, fix in pins.superseded(gate.fact_value(answers, "PinnedImages") or {}, desired.distro.ctr):
        found.append(f"{finding}: {fix}")
    found += [finding for finding, _ in disk_space.shortages(desired, answers)]
    if warning := cluster_versions.upgrade_warning(desired, answers):
        found.append(warning)
    return found


def _system_images(answers: Mapping[str, Any], desired: DesiredState) -> tuple[str, ...]:
    """Return the images that MicroK8s still needs. Until it is installed, only those of its track are known."""
    if deployed := gate.fact_value(answers, "SystemImages"):
        imported = gate.fact_value(answers, "Images") or {}
        return tuple(name for name in deployed if name not in imported)
    return microk8s.system_images(cluster_versions.desired_version(desired))


def _is_bundled(name: str, desired: DesiredState) -> bool:
    """Return whether the site receives the image ``name:tag`` from any registry. An empty tag matches all."""
    references = [f"/{image.reference}" for image in desired.images]
    return any(f"/{name}" in found if name.endswith(":") else found.endswith(f"/{name}") for found in references)
