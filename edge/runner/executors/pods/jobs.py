"""Prepares a task's order and files for its pod, and reads the pod's report, which is untrusted."""

from __future__ import annotations

import dataclasses
import shutil
import time
import typing
from collections.abc import Iterator
from pathlib import Path

from edge.runner.config import Limits
from edge.runner.executors import secagg_files
from edge.runner.executors.pods import base_files, state_files, work_directory_files
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.endpoint import PodJob
from edge.runner.executors.pods.pod import PodTask
from edge.runner.task import clientapp
from edge.runner.task.outcome import TaskOutcome
from fl.causes import site_cause
from fl.flower import records
from fl.flower.wire import messages
from fl.link import task_file
from fl.protocol.port import Request
from fl.system.current_task import task_times
from fl.system.files.file_errors import writing
from fl.worker.update_slot import OFFER, UPDATE, Offer

MAX_REPORTED = 1e9
"""Upper bound of the numbers that a pod reports, in seconds or MiB."""
MAX_TEXT_CHARS = 4000
SCRATCH_PER_STORED_BYTE = 8
"""The scratch space holds a stored update twice, beside the model, the masked vector and installed packages."""
_PARTS = ("starting", *typing.get_args(task_times.Part))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Jobs:
    """Creates the jobs of one executor, and stores their results."""

    work: Path
    secagg: Path
    """The directory whose keys, policy and ledgers a pod receives."""
    limits: Limits
    settings: dict[str, object]
    """The part of an order that is the same for all tasks."""
    numbers: Iterator[int]
    work_mib: int = 0
    """The limit of a run's work directory."""
    scratch_mib: int

    def create(self, task: PodTask) -> PodJob:
        """Write a task's input files, and return its job."""
        workload = task.workload
        inputs = {"bundle": self.work / "bundle.fab", "received": task.received, "secagg": self.work / "secagg.out"}
        inputs["bundle"].write_bytes(workload.app.bundle)
        secagg_files.pack(self.secagg, inputs["secagg"])
        if (model := task_file.attachment_path(task.received)).exists():
            inputs["model"] = model
        state = state_files.offer(task.state, inputs, self.scratch_mib) if task.state else None
        base = base_files.offer(task.received, inputs)
        work_files = None if task.is_check else work_directory_files.offer(task.received, inputs, self.work_mib)
        outputs = {
            "answered": task.answered,
            "file": task_file.attachment_path(task.answered),
            "secagg": self.work / "secagg.in",
            state_files.NAME: self.work / "state.in",
        }
        if work_files:
            outputs[work_directory_files.NAME] = self.work / "work.in"
        for path in outputs.values():  # an earlier attempt, or a crash of the runner, may have left it
            path.unlink(missing_ok=True)
        directories = {}
        if state:
            shutil.rmtree(self._uploads, ignore_errors=True)
            with writing(self._uploads):
                self._uploads.mkdir(mode=0o700, exist_ok=True)
            directories[state_files.NAME] = self._uploads
        left_s = max(1.0, task.began + self.limits.time_s - time.monotonic())
        order = self.settings | {
            "digest": workload.app.digest,
            "task": workload.app.task,
            "limits": dataclasses.asdict(dataclasses.replace(self.limits, time_s=left_s)),
            "gpu_left_s": task.gpu_left_s,
            "check": task.is_check,
            "data_version": task.asks_data_version,
            "model": "model" in inputs,
            state_files.NAME: state,
            "base": base,
            work_directory_files.NAME: work_files,
            "reuse_key": task.reuse_key,
            "keep_loaded": task.keep_loaded,
            "grant": task.grant and {key: getattr(task.grant, key) for key in ("is_confined", "may_be_unconfined")},
            "step": dataclasses.asdict(task.step) if task.step else None,
        }
        return PodJob(number=next(self.numbers), order=order, inputs=inputs, outputs=outputs, directories=directories)

    def store(self, job: PodJob, task: PodTask) -> None:
        """Durably store the site state and the ledgers that the pod has uploaded."""
        # The state comes first, so that a private answer is on disk before the ledger charges for it.
        if task.state and (changes := job.outputs[state_files.NAME]).exists():
            state_files.keep(changes, self._uploads, task.state, job.order[state_files.NAME])
        if job.outputs["secagg"].exists():
            secagg_files.keep(job.outputs["secagg"], self.secagg)
        if (upload := job.outputs.get(work_directory_files.NAME)) and upload.exists():
            work_directory_files.keep(
                upload, (job.outcome or {}).get(work_directory_files.NAME), task.received, self.work_mib
            )

    def clear(self) -> None:
        """Delete the copies of the site's keys and state."""
        for name in ("secagg.out", "secagg.in", "state.in", "work.in"):
            (self.work / name).unlink(missing_ok=True)
        shutil.rmtree(self._uploads, ignore_errors=True)

    @property
    def _uploads(self) -> Path:
        return self.work / "state-files.in"


def limit_stored_update(task: PodTask, config: PodConfig, *, may_train: bool) -> None:
    """Adapt the runner's offer to keep the task's update to a pod; see ``fl.worker.update_slot``."""
    if task.state is None or (offer := Offer.read(task.state.store)) is None:
        return
    if task.workload.access.dataset in config.dataset_secrets:  # no file shows whether a database has changed
        task.state.store.delete(OFFER)
        task.state.store.delete(UPDATE)
        return
    max_bytes = min(offer.max_bytes, config.scratch_mib * 2**20 // SCRATCH_PER_STORED_BYTE)
    Offer(max_bytes=max_bytes, may_train=may_train).write(task.state.store)


def has_stored_update(task: PodTask) -> bool:
    """Return whether the task probably only has to mask the update of an earlier attempt."""
    return task.state is not None and (task.state.store.path / UPDATE).exists()


def outcome_of(job: PodJob, task: PodTask) -> TaskOutcome:
    """Convert the pod's report. The wait for the pod counts as ``starting``."""
    report = job.outcome or {}
    failure, raised, not_kept = (
        str(report.get(key) or "")[:MAX_TEXT_CHARS] for key in ("failure", "raised", "not_kept")
    )
    if not failure and not job.outputs["answered"].exists():
        failure = "the task's pod uploaded no reply"
    times = {}
    if isinstance(report.get("times"), dict) and job.taken_at is not None:
        times = {part: number(report["times"][part]) for part in _PARTS if part in report["times"]}
        times["starting"] = times.get("starting", 0.0) + job.taken_at - task.began
    passed_s = number(report.get("passed_s"))
    peak_mib = int(number(report.get("peak_mib")))
    used_gpu = bool(report.get("used_gpu"))
    version = report.get("data_version")
    version = version[:MAX_TEXT_CHARS] if task.asks_data_version and isinstance(version, str) else None
    cause = site_cause(report.get("cause")) if failure else None
    return TaskOutcome(
        failure, raised, passed_s, peak_mib, used_gpu, times=times, not_kept=not_kept, data_version=version, cause=cause
    )


def number(value: object) -> float:
    """Return a number from the pod's report, or 0 if it is missing or out of range."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return 0.0
    return float(value) if 0 <= value <= MAX_REPORTED else 0.0


def has_app_failed(outcome: TaskOutcome, answered: Path) -> bool:
    """Return whether the app crashed or raised an error. A refusal by the owner's policy is neither."""
    if outcome.failure or outcome.raised:
        return True
    if answered.stat().st_size > clientapp.MAX_FAILURE_REPLY_BYTES:
        return False
    request = Request(phase="evaluate", round=0, attempt=0, seed=0)
    try:
        reply = clientapp.read_reply(answered)
        message = messages.assemble_message(messages.id_of(reply.tree), dict(reply.pieces))
        failure = records.decode_reply("", request, message.content).failure
    except Exception:  # the task wrote the file, so it may be anything
        return False
    return failure is not None and failure.code == "task_failed"
