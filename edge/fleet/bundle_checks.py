"""The preflight checks that depend on the bundle. Unlike those in ``preflight``, they also apply to upgrades."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from edge.fleet import cluster_versions, disk_space
from edge.fleet.desired_state import DesiredState


def problems(desired: DesiredState, answers: Mapping[str, Any]) -> list[tuple[str, str, str]]:
    """Return the name, the finding and the fix of each failed check that the site does not ignore."""
    failed = [("disk", finding, fix) for finding, fix in disk_space.shortages(desired, answers)]
    version = cluster_versions.resulting_version(desired, answers)
    if cgroup := cluster_versions.cgroup_problem(desired.site.distro, version, answers):
        failed.append(("cgroup-v1", *cgroup))
    return [problem for problem in failed if problem[0] not in desired.site.kubernetes.ignore_preflight]
