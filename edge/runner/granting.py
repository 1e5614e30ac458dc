"""Derives the grant of a task's custom code from its admitted request and the owner's files."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

from edge import datasets
from edge.home import Home, SiteFile
from edge.request import SiteRequest
from edge.runner.grant import Grant
from fl.config._project.script import is_script
from fl.errors import FLError
from fl.policy.loader import Policy
from fl.system import confinement, task_confinement


def with_needs(request: SiteRequest, site: SiteFile, policy: Policy, *, is_torchrun: bool) -> SiteRequest:
    """Add to a request what its code needs beyond the confinement that this machine offers."""
    if request.is_builtin or policy.apps.confinement == "off":
        return request
    runs_script = bool(request.job and is_script(request.job.task.get("name")))
    if site.pods is not None:  # whose node is taken to have this kernel
        is_lacking = runs_script and confinement.landlock_abi() < confinement.MIN_LANDLOCK_ABI
        return dataclasses.replace(request, confinement_obstacle=confinement.kernel_obstacle() if is_lacking else "")
    is_parallel = site.data_parallel is True or site.data_parallel > 1
    has_ranks = is_torchrun if runs_script else request.is_run_file and is_parallel
    obstacle = task_confinement.obstacle()
    lacks_loopback = has_ranks and not (obstacle or task_confinement.has_namespaces())
    return dataclasses.replace(
        request, has_ranks=has_ranks, lacks_loopback=lacks_loopback, confinement_obstacle=obstacle
    )


def grant_of(
    home: Home, site: SiteFile, policy: Policy, request: SiteRequest, *, dataset: Path | None, interpreter: str
) -> Grant:
    """Return the grant of an admitted request. Nothing may come from the node config, which an app can change."""
    data = [str(dataset)] if dataset else []
    named = [value for value in site.node_config.values() if isinstance(value, str) and os.path.isabs(value)]
    return Grant(
        is_confined=policy.apps.confinement != "off" and not request.confinement_obstacle,
        may_be_unconfined=policy.apps.confinement != "required",
        has_network=request.asks_for_network or request.lacks_loopback,
        has_ranks=request.has_ranks,
        readable=(*data, *policy.data.model_dirs, *named, *map(str, site.code_paths)),
        interpreter=interpreter,
        other_data=tuple(path for path in _data_paths(home, site) if path not in data),
    )


def _data_paths(home: Home, site: SiteFile) -> list[str]:
    try:
        paths: list[Path | None] = [dataset.path for dataset in datasets.offered(home, site).values()]
    except FLError:  # the file has just become invalid, so the task will not start
        return []
    return [str(path) for path in paths if path]
