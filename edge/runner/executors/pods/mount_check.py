"""The check of a task pod's real mounts before each task: the runner's order, the agent's check, and its report."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.owner.datasets import data_mounts
from edge.owner.datasets.data_mounts import MountProblem
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.datasets import mounts_for
from edge.runner.executors.pods.pod import MountError, PodTask
from fl.system.text import one_line

NAME = "mounts"
"""The key in an order and in a report."""
_MAX_DETAIL_CHARS = 600


def order_for(config: PodConfig, task: PodTask) -> dict[str, Any] | None:
    """Return what a task's pod must check; nothing if no app's code runs."""
    if task.is_check:
        return None
    access = task.workload.access
    mounts = mounts_for(config.mounts, task.workload.dataset_path, access.model_dirs)
    return {
        "paths": [mount.path for mount in mounts],
        "needs_files": access.dataset not in config.dataset_secrets,  # its records may all be in a database
    }


def check(order: Mapping[str, Any] | None, data: Path | None) -> MountProblem | None:
    """In the pod, return why a task on the directory or file ``data`` must not start."""
    if order is None:
        return None
    paths = [Path(path) for path in order["paths"]]
    if data and order["needs_files"] and any(map(data.is_relative_to, paths)):
        return data_mounts.find_missing(data) or data_mounts.find_writable(paths)
    return data_mounts.find_writable([*paths, data] if data else paths)


def report(problem: MountProblem) -> dict[str, Any]:
    """Return the pod's outcome for a task that it has not started."""
    return {"failure": "the task did not start", NAME: {"detail": str(problem), "is_missing": problem.is_missing}}


def raise_reported(outcome: Mapping[str, Any]) -> None:
    """Raise ``MountError`` if a pod's outcome has a problem. No text of the pod reaches the centre."""
    problem = outcome.get(NAME)
    if isinstance(problem, dict):
        refusal = data_mounts.refusal(is_missing=bool(problem.get("is_missing")))
        raise MountError(refusal, one_line(str(problem.get("detail")), _MAX_DETAIL_CHARS))
