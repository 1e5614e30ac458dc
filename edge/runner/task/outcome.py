"""The result of a task execution, returned to the runner by both the fork and the pod executor."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping

from fl.causes import Cause
from fl.errors import RefusedError


@dataclasses.dataclass(frozen=True, slots=True)
class TaskOutcome:
    """The result and resource usage of a task execution."""

    failure: str
    """Why there is no reply, safe to send to the centre; empty if the app replied."""
    raised: str
    """The unredacted exception, if the app's reply is an error. For the site only."""
    passed_s: float
    peak_mib: int
    used_gpu: bool
    detail: str = ""
    """Details of a failure for the site's owner only, such as the message from Kubernetes."""
    cause: Cause | None = dataclasses.field(default=None, kw_only=True)
    """The cause of ``failure``, if it has one."""
    is_out_of_memory: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the task was ended because its container was nearly full."""
    times: Mapping[str, float] = dataclasses.field(default_factory=dict, kw_only=True, hash=False)
    """The seconds of ``starting`` and of each part in ``task_times``, as the task reports them."""
    not_kept: str = dataclasses.field(default="", kw_only=True)
    """Why the process of a task with a ``reuse_key`` does not stay; empty if it does. For the site's owner only."""
    needs_idle_s: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the process cannot stay unless the owner sets ``idle_s``."""
    data_version: str | None = dataclasses.field(default=None, kw_only=True)
    """In a pod, the ``metadata_digest`` of the data before an unmasked task; ``None`` if it is unknown."""
    refusal: RefusedError | None = dataclasses.field(default=None, kw_only=True, compare=False)
    """Set with ``failure`` if a task pod did not start the task, because of how its data is mounted."""
    cancel_reservation: Callable[[], None] | None = dataclasses.field(default=None, kw_only=True, compare=False)
    """Set if the task was postponed for lack of room. Call it when the run no longer needs the pending pod."""


class MessageCancelledError(Exception):
    """The centre needs no reply to the current task's message any more."""
