"""The Kubernetes versions that new fleets get, and which versions are still supported.

A file without a version keeps 1.34, because a new default would upgrade its clusters. ``fl init`` therefore writes the
versions into the files, and ``make release`` checks their age.
"""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from edge.fleet.distros import microk8s
from edge.fleet.gate import fact_value
from edge.fleet.skew import numbers
from fl import console

if TYPE_CHECKING:
    from edge.fleet.config.site_config import Site
    from edge.fleet.desired_state import DesiredState

NEW_FLEET: Final = {"k3s": "v1.36.5+k3s1", "microk8s": "1.36/stable"}
K3S_RELEASED: Final = datetime.date(2026, 9, 30)
"""From ``docs/release-notes/v1.36.X.md`` of k3s-io/docs."""

END_OF_LIFE: Final[Mapping[tuple[int, ...], datetime.date]] = {
    (1, 35): datetime.date(2027, 2, 28),
    (1, 36): datetime.date(2027, 6, 28),
}
"""From kubernetes.io/releases. All earlier versions have reached theirs."""

KEYS: Final = {
    "k3s": "k3s.version in the bundle file",
    "microk8s": "channel in the bundle file and kubernetes.channel in the fleet file",
}
_TITLES: Final = {"k3s": "K3s", "microk8s": "MicroK8s"}


def minor(version: str) -> tuple[int, ...]:
    """Return the major and minor number of a version or channel; empty for one such as ``latest/stable``."""
    return numbers(version)[:2]


def is_before(version: str, limit: tuple[int, ...]) -> bool:
    """Return whether a version is known to be older than a minor version."""
    return () < minor(version) < limit


def is_unsupported(version: str, today: datetime.date) -> bool:
    """Return whether a version is known to have reached its end of life."""
    return is_before(version, min(END_OF_LIFE)) or today > END_OF_LIFE.get(minor(version), datetime.date.max)


def desired_version(desired: DesiredState) -> str:
    """Return a site's K3s version or MicroK8s channel; empty for an existing cluster."""
    if desired.site.distro == "microk8s":
        # The bundle's snap is installed, whatever the fleet file says. Its channel is known if the build chose it.
        channels = (file.version for file in desired.files if file.kind == "snap-assertion" and file.version)
        return next(channels, desired.site.kubernetes.channel)
    program = desired.first("k3s")
    return program.version if program else ""


def with_bundled_channel(desired: DesiredState) -> Site:
    """Return the site with the MicroK8s channel that it really gets, for the preflight checks."""
    site = desired.site
    if site.distro != "microk8s":
        return site
    kubernetes = dataclasses.replace(site.kubernetes, channel=desired_version(desired))
    return dataclasses.replace(site, kubernetes=kubernetes)


def installed_version(distro: str, answers: Mapping[str, Any]) -> str:
    """Return the version of a host's K3s or MicroK8s; empty if it has none."""
    state = fact_value(answers, "K3sState" if distro == "k3s" else "SnapState") or {}
    return str(state.get("version", ""))


def resulting_version(desired: DesiredState, answers: Mapping[str, Any]) -> str:
    """Return a host's version after a rollout, which keeps an owner's snap and one of the bundle's revision."""
    snap = fact_value(answers, "SnapState")
    if desired.site.distro == "microk8s" and snap:
        parts = fact_value(answers, "InstalledParts")
        bundled = {microk8s.snap_name(file.name): file.version for file in desired.files if file.kind == "snap"}
        is_owners = parts is not None and "microk8s" not in parts
        if is_owners or snap.get("revision") == bundled.get(microk8s.SNAP, ""):
            return installed_version("microk8s", answers)
    return desired_version(desired)


def minor_distance(start: str, end: str) -> int:
    """Return by how many minor versions ``end`` is newer; 0 if that is unknown."""
    return minor(end)[-1] - minor(start)[-1] if minor(start) and minor(end) else 0


def _advice(distro: str, version: str, step: int) -> str:
    """Return how to select the minor version that is ``step`` after this one."""
    track = f"1.{minor(version)[-1] + step}"
    target = f"the latest v{track} release" if distro == "k3s" else f"{track}/stable"
    return f"set {KEYS[distro]} to {target}"


def upgrade_warning(desired: DesiredState, answers: Mapping[str, Any]) -> str:
    """Return a warning if a rollout would skip a minor version or return to an earlier one."""
    installed = installed_version(desired.site.distro, answers)
    target = resulting_version(desired, answers)
    distance = minor_distance(installed, target)
    if distance in (0, 1):
        return ""
    advice = _advice(desired.site.distro, installed, 1 if distance > 0 else 0)
    return f"Kubernetes supports only upgrades by one minor version, not {installed} to {target}: {advice}"


def cgroup_problem(distro: str, version: str, answers: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the finding and the fix if this version's kubelet would refuse the host (``failCgroupV1``)."""
    is_newly_refused = minor(installed_version(distro, answers)) < (1, 35) <= minor(version)
    if not is_newly_refused or fact_value(answers, "CgroupVersion") != 1:
        return None
    finding = f"the host has cgroup v1, on which {_TITLES[distro]} {version} does not start"
    return finding, "add systemd.unified_cgroup_hierarchy=1 to the kernel's command line, and reboot"


def warn_of_unsupported(versions: Iterable[tuple[str, str]]) -> None:
    """Warn once of each pair of distribution and version that has reached its end of life."""
    today = datetime.datetime.now(datetime.UTC).date()
    for distro, version in sorted(set(versions)):
        if is_unsupported(version, today):
            console.warn(
                f"{_TITLES[distro]} {version} is past Kubernetes' end of life: {_advice(distro, version, 1)}, "
                "then build and apply; upgrade one minor version at a time"
            )
