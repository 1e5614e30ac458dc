"""``pod-usage.json``: the measured usage and recommended requests of recent runs' task pods.

The runner writes the file (``edge.runner.executors.pods.sizing``) and ``fl site status`` shows it. The centre never
gets it.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping
from typing import Any

from edge.home import Home
from fl.config import load, to_dict
from fl.config.records import as_record
from fl.errors import FLError
from fl.system.files import write_atomic
from fl.system.text import counted

RUNS_RETAINED, RUNS_SHOWN = 32, 3


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunUsage:
    """The usage of one run's task pods at this site."""

    run: str
    """The run's name, or Flower's run id if the centre sends no name."""
    rounds: int = 0
    """Number of rounds in which the site completed its training."""
    last_round: int | None = None
    peak_memory_mib: float = 0.0
    cpu_s: float = 0.0
    """CPU time of the tasks that ran with at least the configured CPU request."""
    busy_s: float = 0.0
    """Wall-clock time of the same tasks."""
    reverted: str = ""
    """Why the run keeps the configured requests; empty unless sizing was reverted."""
    recommended: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The recommended requests, as Kubernetes quantities."""
    status: str = ""
    """Whether new pods get the recommended requests, and otherwise why not."""


def read(home: Home) -> list[RunUsage]:
    """Return the runs, the most recent first. A missing or damaged file has none, so measuring starts again."""
    try:
        return [load(RunUsage, run) for run in json.loads(home.pod_usage.read_text(encoding="utf-8"))]
    except (OSError, ValueError, TypeError, AttributeError, FLError):
        return []


def write(home: Home, runs: Iterable[RunUsage]) -> None:
    """Replace the file.

    Raises:
        StorageError: If the write fails.
    """
    write_atomic(home.pod_usage, json.dumps([to_dict(run) for run in runs]), mode=0o600, sync=False)


def describe(run: RunUsage | Mapping[str, Any]) -> str:
    """Format an entry of the file for ``fl site status``."""
    run = as_record(RunUsage, run)
    if run.reverted:
        return f"run {run.run}: {run.status}"
    requests = ", ".join(f"{name} {amount}" for name, amount in run.recommended.items()) or "none"
    measured = f"peak {run.peak_memory_mib:.0f} MiB in {counted(run.rounds, 'round')}"
    return f"run {run.run}: recommended {requests} ({measured}); {run.status}"
