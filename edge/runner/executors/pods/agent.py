"""The agent inside a task pod: polls the runner for tasks, executes them and uploads the replies.

It is started as ``python -m edge.runner.pod_agent``. It uses the same processes as a runner without pods
(``edge.runner.executors.warm``): a base process with torch, a zygote with the app imported, and a process per task or
run. Tasks arrive over HTTPS from the runner. The pod's only token is for the runner's endpoint.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import itertools
import os
import shutil
import signal
import time
from pathlib import Path
from typing import Any

from edge.runner.executors.warm import threads

# Must run before NumPy is imported: see ``edge.runner.__main__``.
given = threads.limit_to_one()

from edge.runner.config import PRELOAD, Limits  # noqa: E402
from edge.runner.executors import secagg_files  # noqa: E402
from edge.runner.executors.interface import Execution  # noqa: E402
from edge.runner.executors.pods import base_files, mount_check, state_files, work_directory_files  # noqa: E402
from edge.runner.executors.pods.agent_log import AgentLog  # noqa: E402
from edge.runner.executors.pods.client import OrphanedError, RunnerClient, TaskCancelledError  # noqa: E402
from edge.runner.executors.pods.meter import Meter  # noqa: E402
from edge.runner.executors.warm.channel import Channel  # noqa: E402
from edge.runner.executors.warm.executor import ForkExecutor  # noqa: E402
from edge.runner.executors.warm.zygote import fork_and_serve  # noqa: E402
from edge.runner.executors.warm.zygotes import ZygoteGoneError, Zygotes  # noqa: E402
from edge.runner.task import clientapp  # noqa: E402
from edge.runner.task.clientapp import App, AppError  # noqa: E402
from edge.runner.task.grant import Grant  # noqa: E402
from edge.runner.task.outcome import TaskOutcome  # noqa: E402
from edge.runner.task.run_step import RunStep  # noqa: E402
from edge.runner.task.task_state import TaskState  # noqa: E402
from edge.runner.wheelhouse.supply import Supply  # noqa: E402
from fl import console, disclosure  # noqa: E402
from fl.errors import ConfigError, RefusedError, StorageError  # noqa: E402
from fl.link import task_file  # noqa: E402
from fl.privacy.ledger import ANSWERS  # noqa: E402
from fl.system.gpu import nvml_check  # noqa: E402
from fl.tasks.weights.sent_base.cache import Cache  # noqa: E402
from fl.worker.state_space import SCRATCH_TOO_SMALL  # noqa: E402

HEARTBEAT_S = 2.0
TERMINATION_LOG = "/dev/termination-log"
"""Kubernetes copies this file to the status of a container that has ended."""


class Agent:
    """Executes tasks one after another.

    Args:
        runner: Client for the runner's endpoint.
        base: Channel to the base process, which forks.
        work: Scratch directory.
        secrets: The directory with the pod's token.
        log: The pod's log.
    """

    def __init__(self, runner: RunnerClient, base: Channel, work: Path, secrets: Path, log: AgentLog) -> None:
        self._runner = runner
        self._secrets = secrets
        self._log = log
        self._base = base
        self._zygotes = Zygotes(base, PRELOAD, 1, console.say)
        self._work = work
        self._bases = Cache(work / "bases")
        self._work_copy = work_directory_files.PodCopy(work)
        self._state_copy = state_files.PodCopy(work)
        (work / "apps").mkdir(parents=True, exist_ok=True)
        self._beat_at = 0.0
        self._sequence = itertools.count(1)
        self._progress: dict[str, Any] = {}
        """The current task's part of a heartbeat."""
        self._meter = Meter(os.getppid())
        self._executor: ForkExecutor | None = None
        self._app: App | None = None

    def serve(self) -> None:
        """Execute tasks until the runner dismisses this pod or becomes unreachable."""
        self._zygotes.preload()
        self._runner.probe_isolation()
        while True:
            order = self._runner.ask()
            if order is None or "release" in order:
                self._idle(order["release"] if order else [])
                continue
            try:
                self._handle(order)
            except TaskCancelledError:
                self._log.say(f"task {order['number']}: cancelled")

    def _idle(self, released_runs: list[str]) -> None:
        if self._executor is not None:
            for run in released_runs:
                self._executor.release(run=run)
                self._work_copy.delete(run)
                self._state_copy.delete(run)
            self._executor.idle()

    def _executor_for(self, order: dict[str, Any]) -> ForkExecutor:
        """Return the pod's only executor. Its threads and wheelhouse are the same in all orders."""
        if self._executor is None:
            supply = None
            if order.get("wheelhouse"):
                supply = Supply(Path(order["wheelhouse"]), self._work / "packages", order["wheelhouse_mib"])
            private = self._work, self._secrets, Path(order["secagg"])
            thread_count = threads.thread_count(given, order["threads"])
            self._executor = ForkExecutor(
                self._zygotes, self._base, Limits(**order["limits"]), thread_count, supply=supply, private=private
            )
        return self._executor

    def _handle(self, order: dict[str, Any]) -> None:
        number = int(order["number"])
        message_file, reply_file = self._work / "received.parcel", self._work / "answered.parcel"
        secagg_input, secagg_output = self._work / "secagg.out", self._work / "secagg.in"
        model, file = task_file.attachment_path(message_file), task_file.attachment_path(reply_file)
        bundle = self._work / "bundle.fab"
        answers = self._work / "answers"
        listing = order.get(state_files.NAME)
        state = TaskState(self._state_copy.store) if listing else None
        secagg = Path(order["secagg"])
        executor = self._executor_for(order)
        if self._app and not (self._app.digest == order["digest"] and self._app.directory.is_dir()):
            self._app = None
        self._meter.start()
        try:
            if order.get("model"):  # first, because fetching the message starts the task's clock
                self._runner.fetch(number, "model", model)
            fetch = functools.partial(self._runner.fetch, number)
            base_files.receive(order.get("base"), self._bases, message_file, fetch)
            self._receive_state(order)
            if self._app is None:
                self._runner.fetch(number, "bundle", bundle)
            for name, path in (("secagg", secagg_input), ("received", message_file)):
                self._runner.fetch(number, name, path)
            data_directory = clientapp.data_directory(message_file)
            if problem := mount_check.check(order.get(mount_check.NAME), data_directory):
                self._runner.post_status(number, "outcome", mount_check.report(problem))
                return
            data_version = clientapp.data_version(data_directory) if order.get("data_version") else None
            self._receive_work_files(order, message_file, executor)
            before = secagg_files.unpack(secagg_input, secagg)
            if state is None:  # a ledger then stores its answer itself, and the in-memory volume is too small for it
                answers.mkdir(mode=0o700, exist_ok=True)
                (secagg / ANSWERS).symlink_to(answers.absolute())
            try:
                app = self._app or clientapp.unpack(bundle.read_bytes(), order["digest"], self._work / "apps")
            except AppError as err:
                outcome = TaskOutcome(str(err), "", 0.0, 0, used_gpu=False, cause=err.cause)
            else:
                self._app = app
                app = dataclasses.replace(app, task=order.get("task", ""))
                self._log.say(f"task {number}: started")
                self._progress = {"is_starting": True}
                beat = functools.partial(self._beat, number)
                if order.get("check"):
                    reply_file.touch()
                    if not order.get("data_version"):
                        reply_file.write_text(executor.check_requirements(app, message_file, beat=beat).encode())
                    outcome = TaskOutcome("", "", 0.0, 0, used_gpu=False)
                else:
                    execution = Execution(
                        app,
                        message_file,
                        reply_file,
                        beat=beat,
                        gpu_left_s=order["gpu_left_s"],
                        reuse_key=order.get("reuse_key", ""),
                        keep_loaded=bool(order.get("keep_loaded")),
                        state=state,
                        step=_step_of(order),
                        grant=Grant(**order["grant"]) if order.get("grant") else None,
                        on_progress=self._note_progress,
                    )
                    outcome = executor.run(execution, limits=Limits(**order["limits"]), may_keep_gpu=True)
            usage = self._meter.report()
            work_version = ""
            if not outcome.failure:
                if entry := order.get(work_directory_files.NAME):
                    work_version = self._work_copy.send(entry, functools.partial(self._runner.upload, number))
                if listing:
                    self._state_copy.send(listing, functools.partial(self._runner.upload, number))
                if secagg_files.changed(secagg, before, secagg_output):
                    self._runner.upload(number, "secagg", secagg_output)
                if file.exists():
                    self._runner.upload(number, "file", file)
                self._runner.upload(number, "answered", reply_file)
            if outcome.is_out_of_memory:
                usage["oom_kills"] += 1
            report = {"failure": outcome.failure, "raised": outcome.raised, "passed_s": outcome.passed_s}
            report |= {
                "cause": outcome.cause,
                "peak_mib": outcome.peak_mib,
                "used_gpu": outcome.used_gpu,
                "times": dict(outcome.times),
                "not_kept": outcome.not_kept,
                "data_version": data_version,
                work_directory_files.NAME: work_version,
                "output": self._log.take_output(),
                **usage,
            }
            self._runner.post_status(number, "outcome", report)
            self._log.task_ended(number, outcome)
        except (ConfigError, RefusedError) as err:
            self._runner.post_status(number, "outcome", {"failure": f"in the task's pod: {disclosure.public(err)}"})
        except (OSError, StorageError) as err:
            self._runner.post_status(number, "outcome", self._describe_storage_error(err))
        finally:
            executor.settle()
            for path in (message_file, reply_file, model, file, secagg_input, secagg_output, bundle):
                path.unlink(missing_ok=True)
            (secagg / ANSWERS).unlink(missing_ok=True)
            shutil.rmtree(answers, ignore_errors=True)
            self._state_copy.tidy()
            for file in secagg.rglob("*") if secagg.is_dir() else ():
                if file.is_file():
                    file.unlink()

    def _describe_storage_error(self, err: OSError | StorageError) -> dict[str, str]:
        """Return the outcome. Its ``output`` reaches only the site's log."""
        if isinstance(err, StorageError) and err.code == SCRATCH_TOO_SMALL:
            return {"failure": disclosure.public(err), "output": disclosure.private(err)}
        cause = err.__cause__ if isinstance(err, StorageError) else err
        return {"failure": f"the task's pod could not write or send: {getattr(cause, 'strerror', None) or cause}"}

    def _receive_work_files(self, order: dict[str, Any], message_file: Path, executor: ForkExecutor) -> None:
        entry = order.get(work_directory_files.NAME)
        step = _step_of(order)
        self._work_copy.receive(
            entry,
            step.run if step else "",
            message_file,
            clientapp.data_directory(message_file) if entry else None,
            fetch=functools.partial(self._runner.fetch, int(order["number"])),
            release=lambda run: executor.release(run=run),
        )

    def _receive_state(self, order: dict[str, Any]) -> None:
        if order.get("check"):  # it has no run, and runs none of the app's code
            return
        step = _step_of(order)
        stream = functools.partial(self._runner.stream, int(order["number"]))
        self._state_copy.receive(order.get(state_files.NAME), step.run if step else "", stream)

    def _note_progress(self, fraction: float | None) -> None:
        self._progress = {"fraction": fraction}

    def _beat(self, number: int) -> None:
        self._meter.sample_if_due()
        if time.monotonic() > self._beat_at:
            body = self._progress | {"output": self._log.take_output(), "sequence": next(self._sequence)}
            self._runner.post_status(number, "alive", body)
            self._beat_at = time.monotonic() + HEARTBEAT_S


def _step_of(order: dict[str, Any]) -> RunStep | None:
    return RunStep(**order["step"]) if order.get("step") else None


def main() -> int:
    """Fork the agent, and serve it as its base process."""
    parser = argparse.ArgumentParser(prog="edge.runner.pod_agent", description="Run the tasks of one pod.")
    parser.add_argument("--address", required=True)
    parser.add_argument("--secrets", type=Path, required=True)
    parser.add_argument("--work", type=Path, required=True)
    options = parser.parse_args()
    # PID 1 of a container ignores signals without a handler, and would be killed only after the grace period.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    log = AgentLog(options.work)
    log.capture_output()
    try:
        RunnerClient(options.address, options.secrets).shake_hands()
    except OrphanedError as err:
        log.say(f"the pod is exiting: {err}")
        return 0
    except RefusedError as err:
        _report_refusal(err.message, log)
        return err.exit_status  # the runner does not retry a pod that has failed
    nvml_check.enable()
    fork_and_serve(functools.partial(_serve, options, log), given)
    return 0


def _report_refusal(reason: str, log: AgentLog) -> None:
    """Tell the owner, also through the runner's log, because the runner deletes the pod with its log."""
    log.say(f"the pod is exiting: {reason}", level="error")
    with contextlib.suppress(OSError), open(TERMINATION_LOG, "r+") as file:
        file.write(reason)


def _serve(options: argparse.Namespace, log: AgentLog, base: Channel) -> None:
    try:
        Agent(RunnerClient(options.address, options.secrets), base, options.work, options.secrets, log).serve()
    except (TaskCancelledError, OrphanedError, ZygoteGoneError) as err:
        log.say(f"the pod is exiting: {err}")
    except Exception as err:
        log.crashed(err)
        raise
