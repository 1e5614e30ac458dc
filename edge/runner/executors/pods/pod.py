"""What the pod executor records about a task and its pod, and how an attempt at a task can fail."""

from __future__ import annotations

import dataclasses
import enum
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from edge.runner.executors.interface import ignore_progress
from edge.runner.executors.pods import timing
from edge.runner.executors.pods.endpoint import PodSession
from edge.runner.executors.pods.sizing import Requests
from edge.runner.task.clientapp import App
from edge.runner.task.grant import Grant
from edge.runner.task.run_step import RunStep
from edge.runner.task.task_state import TaskState
from fl.data.access import DataAccess
from fl.errors import RefusedError
from fl.protocol import pod_room


class PodError(Exception):
    """A pod failure, with a message for the centre and details for the site's owner."""

    def __init__(self, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail


class LostError(PodError):
    """The pod was lost, so the task can be retried."""


class SilentError(LostError):
    """The pod has stopped sending heartbeats."""


class FailedError(PodError):
    """The task failed, and a retry in another pod would fail too."""


class MountError(PodError):
    """The pod's data is missing or writable. Only a new pod can have other mounts."""

    def __init__(self, refusal: RefusedError, detail: str) -> None:
        super().__init__(refusal.message, detail)
        self.refusal = refusal


class NoRoomError(PodError):
    """Others use what the task's pod needs, so the task is postponed."""

    def __init__(self, awaited: str, detail: str = "") -> None:
        super().__init__(pod_room.reason_for(awaited).text, detail)
        self.awaited = awaited


class RevertedError(Exception):
    """The task may have failed because of its pod's recommended requests, and is retried with the configured ones."""


class NeedsGpuError(PodError):
    """A GPU site's CPU pod cannot run the task, which is retried in a GPU pod."""


class Kind(enum.IntEnum):
    """The resources of a pod, which can also run the tasks of a lower kind. A site without a GPU has only ``FULL``."""

    SMALL = enum.auto()
    """No GPU and small requests, for tasks that read no data."""
    CPU = enum.auto()
    """The configured resources, except the GPU."""
    FULL = enum.auto()


@dataclasses.dataclass(frozen=True, slots=True)
class Workload:
    """The app and data of a task. Tasks share a pod only if these are equal, because files outlast a task there."""

    app: App
    dataset_path: Path | None
    access: DataAccess = dataclasses.field(default_factory=DataAccess)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PodTask:
    """An ``Execution`` in a pod, or a check that does not run the app."""

    workload: Workload
    received: Path
    answered: Path
    beat: Callable[[], None]
    began: float
    """Monotonic time at which the executor received it."""
    is_check: bool = False
    """Whether it only checks the app's requirements, or with ``asks_data_version`` only the data's files."""
    asks_data_version: bool = False
    only_masks: bool = False
    """Whether it may only mask a stored update, and fails if it would have to train."""
    gpu_left_s: float | None = None
    reuse_key: str = ""
    keep_loaded: bool = False
    state: TaskState | None = None
    step: RunStep | None = None
    grant: Grant | None = None
    on_progress: Callable[[float | None], None] = ignore_progress

    @property
    def run(self) -> str:
        return self.step.run if self.step else ""

    @property
    def runs_custom_code(self) -> bool:
        """Whether it imports the app's own code, which a check does not."""
        return not (self.is_check or (self.step and self.step.is_builtin))

    @property
    def kind(self) -> Kind:
        """The least that it needs at a site with a GPU."""
        if self.is_check:
            return Kind.CPU
        if self.step is None:
            return Kind.FULL
        if self.step.is_ping or not self.step.needs_data:
            return Kind.SMALL
        return Kind.CPU if self.step.is_cpu_only else Kind.FULL


@dataclasses.dataclass(slots=True, kw_only=True, eq=False)
class Pod:
    """A task pod created by this runner."""

    name: str
    image: str
    workload: Workload
    session: PodSession
    dies_at: float
    """Monotonic time at which Kubernetes stops the pod."""
    requests: Requests
    kind: Kind
    has_gpu: bool
    sized_for: str
    """The run whose recommended requests it has, if any."""
    runs: set[str] = dataclasses.field(default_factory=set)
    """The runs that have used it, until they are released."""
    has_worked: bool = False
    """Whether a run has used it for more than pings."""
    awaits_run: bool = False
    """Whether it has only checked an app's requirements, for a run that is about to start."""
    loaded_for: set[str] = dataclasses.field(default_factory=set)
    """The runs for which it keeps a process or its GPU, or awaits the stages of secure aggregation."""
    created_at: float = dataclasses.field(default_factory=time.monotonic)
    unscheduled_at: float = 0.0
    """Monotonic time at which it last waited for room that others use."""
    free_at: float | None = None
    """Monotonic time at which its last task was done."""
    used_at: dict[str, float] = dataclasses.field(default_factory=dict)
    """Monotonic time of the last task of each run that has used the pod recently."""
    outdated_at: float | None = None
    """Monotonic time since which other requests are wanted."""
    has_shaken_hands: bool = False
    """Whether the executor has seen the result of its handshake."""
    has_called: bool = False
    """Whether the executor has seen its first poll."""

    def note_unscheduled(self) -> None:
        """Start its lifetime again, because Kubernetes counts ``activeDeadlineSeconds`` only on a node."""
        now = time.monotonic()
        self.dies_at += now - max(self.created_at, self.unscheduled_at)
        self.unscheduled_at = now

    @property
    def is_silent(self) -> bool:
        """Whether it has stopped calling the runner, which even an idle pod does every 20 s."""
        last_request_at = self.session.last_request_at
        return last_request_at is not None and time.monotonic() - last_request_at > timing.HEARTBEAT_TIMEOUT_S


def node_of(found: Mapping[str, Any] | None) -> str:
    """Return the node of a pod from the API server, or an empty string until it is scheduled."""
    return str((found or {}).get("spec", {}).get("nodeName") or "")
