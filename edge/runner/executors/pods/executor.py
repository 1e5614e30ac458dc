"""The runner's executor for Kubernetes: runs each task in a new pod, or in the warm pod of the same app and dataset.

A pod is created with its Secret, connects to the runner's endpoint, executes tasks of one app on one dataset in
sequence, and is dismissed. No crash leaves resources behind: a pod exits after a minute without the runner, Kubernetes
stops it at its deadline, it is deleted with its owner and its Secret with it, and a restarted runner deletes leftovers.

A warm pod may keep a run's process with its data. The runner stores sessions, ledgers and site state, so any other
pod can take the run's next task.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import itertools
import os
import time
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.runner.config import Limits
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods import datasets, jobs, mount_check, network_probe, spec, timing
from edge.runner.executors.pods.cluster import Cluster
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.devices import DeviceWatch
from edge.runner.executors.pods.endpoint import Endpoint, PodJob
from edge.runner.executors.pods.failures import PodProblem
from edge.runner.executors.pods.image_refusals import ImageRefusals
from edge.runner.executors.pods.launcher import Launcher, find_owner
from edge.runner.executors.pods.monitor import Monitor
from edge.runner.executors.pods.pod import (
    FailedError,
    Kind,
    LostError,
    MountError,
    NeedsGpuError,
    NoRoomError,
    Pod,
    PodTask,
    RevertedError,
    SilentError,
    Workload,
)
from edge.runner.executors.pods.pool import Pool
from edge.runner.executors.pods.reservation import Reservation
from edge.runner.executors.pods.sizing import Sizer
from edge.runner.task.clientapp import App, embed_objects
from edge.runner.task.outcome import MessageCancelledError, TaskOutcome
from edge.spool import datagrams
from fl import disclosure
from fl.causes import Cause
from fl.errors import FLError, RefusedError
from fl.protocol.requirements import MAX_REPORT_CHARS, Report

RBAC_DISABLED = "the cluster lets this site's runner do everything: its RBAC is off, so permissions are not enforced"


class PodExecutor:
    """Runs one task at a time, each in a pod.

    Args:
        cluster: The Kubernetes client.
        config: The pod configuration.
        limits: Resource limits of each task.
        threads: Compute threads per task; defaults to the pod's cores.
        site: The site's id.
        home: The state directory, whose path is also used inside pods.
        work: The runner's scratch directory.
        say: Callback for log messages.
        wheelhouse: The owner's directory of wheels, as a path inside the pods.
        wheelhouse_mib: Limit of the packages that a pod installs from it.
        work_mib: Limit of a run's work directory.

    Raises:
        FLError: If permissions are missing, or the configuration does not work with this cluster.
    """

    def __init__(
        self,
        cluster: Cluster,
        config: PodConfig,
        limits: Limits,
        threads: int | None,
        *,
        site: str,
        home: Path,
        work: Path,
        say: Callable[[str], None],
        wheelhouse: Path | None = None,
        wheelhouse_mib: int = 0,
        work_mib: int = 0,
    ) -> None:
        host = config.host or os.environ.get("FEDFLEET_POD_IP", "")
        if not host:
            raise RefusedError("pods cannot reach this runner: its address is unknown", hint="set FEDFLEET_POD_IP")
        self._link_socket = Home(home).link_socket
        self._say = say
        self._satisfied_apps: set[tuple[str, str]] = set()
        """The digests and tasks of the apps whose image is known to meet all their requirements."""
        self._gpu_only_until: dict[tuple[str, bool], float] = {}
        """The monotonic time until which an app's pings, or its other tasks, do not try a CPU pod."""
        self._sizer = Sizer(config, Home(home), say)
        self.gpu_s = 0.0
        """How long the last task held a GPU; all the time that it ran in a GPU pod, if it was cancelled."""
        check_permissions(cluster, config)
        owner = find_owner(cluster, config)
        work.mkdir(mode=0o700, parents=True, exist_ok=True)
        probe_port = config.probe_port or int(os.environ.get(network_probe.PORT_VARIABLE) or 0)
        launcher = Launcher(
            cluster=cluster,
            config=config,
            endpoint=Endpoint(work, config.port),
            probe=network_probe.Listener(probe_port) if probe_port else None,
            owner=owner,
            host=host,
            site=site,
            home=home,
            wheelhouse=wheelhouse,
            time_s=limits.time_s,
            site_has_gpu=config.has_gpu,
            say=say,
            refusals=ImageRefusals(Home(home), config, say),
        )
        self._use(launcher)
        settings: dict[str, object] = {
            "threads": threads,
            "secagg": str(home / "secagg"),
            "wheelhouse": str(wheelhouse or ""),
            # The kubelet evicts a pod that exceeds its scratch space, which also holds the model and the update.
            "wheelhouse_mib": min(wheelhouse_mib, config.scratch_mib // 2),
        }
        self._jobs = jobs.Jobs(
            work=work,
            secagg=home / "secagg",
            limits=limits,
            settings=settings,
            numbers=itertools.count(1),
            work_mib=work_mib,
            scratch_mib=config.scratch_mib,
        )
        self.sweep()
        self._devices = DeviceWatch(cluster, config, Home(home), say)
        self._devices.look()

    def _use(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._cluster = launcher.cluster
        self._config = launcher.config
        self._pool = Pool(launcher, self._sizer)
        self._monitor = Monitor(launcher, self._pool, self._sizer)
        self._reservation = Reservation(launcher, self._pool, self._monitor.shortages)

    def sibling(self, cluster: Cluster, config: PodConfig, work: Path, *, is_isolated: bool | None) -> PodExecutor:
        """Return an executor for another thread, whose pods use the same ports but get none of the site's keys.

        ``is_isolated`` is the result of the caller's previous pod. Do not ``close`` a sibling, which would stop the
        shared endpoint.
        """
        sibling = copy.copy(self)
        launcher = dataclasses.replace(
            self._launcher, cluster=cluster, config=config, is_isolated=is_isolated, retries_refused_images=True
        )
        sibling._use(launcher)
        sibling._jobs = dataclasses.replace(self._jobs, work=work, secagg=work / "secagg")
        return sibling

    @property
    def has_pod(self) -> bool:
        """Whether a pod runs a task or waits for one."""
        return bool(self._pool.pods)

    @property
    def holds_gpu(self) -> bool:
        """Whether a pod holds a GPU between tasks."""
        return bool(self._config.idle_timeout_s or self._pool.reserved) and self._pool.holds_gpu

    @property
    def problem(self) -> PodProblem | None:
        """What last kept the pod of the current or latest task from running."""
        return self._monitor.problem

    @property
    def is_image_refused(self) -> bool:
        """Whether the default image has failed its last handshake."""
        return bool(self._launcher.refusals.reason(self._config.image))

    @property
    def is_isolated(self) -> bool | None:
        """Whether the latest task's pod found its NetworkPolicy enforced; ``None`` if it did not test that."""
        return self._launcher.is_isolated

    def prepare(self) -> None:
        """Do nothing, because a pod is created only when a task's app is known."""

    def fileno(self) -> None:
        """Return ``None``, because no pod event needs an immediate reaction."""

    def sweep(self) -> None:
        """Delete all of the site's task pods except the current ones."""
        current = {pod.name for pod in self._pool.pods}
        for pod in self._cluster.pods(spec.selector(self._launcher.site)):
            name = pod["metadata"]["name"]
            if name not in current:
                self._say(f"deleting the leftover pod {name}")
                self._cluster.delete_pod(name, grace_s=0)

    def check_requirements(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> Report:
        """Compare the app's requirements with its task image, in a pod that stays warm for the first task.

        The pod is always new, because one that has run the app could put data into the report. It requests no GPU.
        """
        if (app.digest, app.task) in self._satisfied_apps:
            return Report()
        report_file = self._jobs.work / "requirements.json"
        task = PodTask(
            workload=Workload(app, dataset_path),
            received=received,
            answered=report_file,
            beat=beat,
            began=time.monotonic(),
            is_check=True,
        )
        try:
            outcome = self._execute(task)
            if outcome.failure:
                self._say(f"the app's requirements were not checked: {outcome.failure}; {outcome.detail}")
                return Report(unchecked=outcome.failure)
            with report_file.open(errors="replace") as file:
                report = Report.decode(file.read(MAX_REPORT_CHARS))
        finally:
            report_file.unlink(missing_ok=True)
        if report == Report() and self._launcher.wheelhouse is None:  # an image is pinned, but a wheelhouse may change
            self._satisfied_apps.add((app.digest, app.task))
        return report

    def data_version(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> str | None:
        """Return ``TaskOutcome.data_version`` for a finished input file, without a GPU or the app's code."""
        task = PodTask(
            workload=Workload(app, dataset_path),
            received=received,
            answered=self._jobs.work / "data-version",
            beat=beat,
            began=time.monotonic(),
            is_check=True,
            asks_data_version=True,
        )
        try:
            return self._execute(task).data_version
        finally:
            task.answered.unlink(missing_ok=True)

    def run(self, execution: Execution) -> TaskOutcome:
        """Execute a task in a pod, and return when the reply is ready or the task has failed.

        The pod is the sandbox of custom code, so the ``grant`` only confines a script further.
        """
        self.gpu_s = 0.0
        state = execution.state
        step = execution.step
        task = PodTask(
            workload=Workload(execution.app, execution.dataset_path),
            received=execution.received,
            answered=execution.answered,
            beat=execution.beat,
            began=time.monotonic(),
            gpu_left_s=execution.gpu_left_s,
            reuse_key=execution.reuse_key,
            keep_loaded=execution.keep_loaded,
            state=state if state and state.prefixes else None,
            step=step,
            grant=execution.grant,
            on_progress=execution.on_progress,
            asks_data_version=bool(step and step.round is not None and not (step.is_secure or step.is_cpu_only)),
        )
        return self._execute(task)

    def settle(self) -> None:
        """After a task, keep the pod warm, or delete it to free its GPU."""
        for pod in self._pool.pods:
            if pod.kind is Kind.FULL and not self._config.idle_timeout_s and pod is not self._pool.reserved:
                self._pool.delete(pod)

    def release(self, *, run: str | None = None) -> None:
        """End a run's loaded process and free its GPU, if any; by default, for all runs."""
        self._pool.release(run)

    def delete_working_copy(self, run: str) -> None:
        """Have the pods delete a run's copy of its project. Unlike ``release``, this deletes no pod."""
        for pod in self._pool.pods:
            if run in pod.runs:
                pod.session.release(run)

    def idle(self) -> None:
        """Between tasks, check the devices, and delete a pod that is idle for too long or near its deadline."""
        self._devices.look()
        self._pool.delete_expired()
        self._reservation.review()

    def close(self) -> None:
        """Delete the pods and stop the endpoint."""
        for pod in self._pool.pods:
            self._pool.delete(pod)
        self._launcher.endpoint.close()
        if self._launcher.probe is not None:
            self._launcher.probe.close()

    def _execute(self, task: PodTask) -> TaskOutcome:
        self._cluster.tick = task.beat
        self._monitor.problem = None
        try:
            workload = dataclasses.replace(task.workload, access=datasets.access_of(task.received))
            if workload.access.dataset in self._config.dataset_secrets:  # no file shows whether a database has changed
                task = dataclasses.replace(task, asks_data_version=False)
            if not task.is_check:
                embed_objects(task.received)
            return self._in_smallest_pod(dataclasses.replace(task, workload=workload))
        except NoRoomError as err:
            cancel = functools.partial(self._reservation.cancel, task.run)
            return dataclasses.replace(
                _without_answer(str(err), err.detail, task.began, Cause.NO_ROOM), cancel_reservation=cancel
            )
        except MountError as err:
            self._say(f"{err}: in the task's pod, {err.detail}")
            return dataclasses.replace(_without_answer(str(err), err.detail, task.began), refusal=err.refusal)
        except FailedError as err:
            return _without_answer(str(err), err.detail, task.began)
        except FLError as err:
            return _without_answer(
                disclosure.public(err), disclosure.private(err), task.began, disclosure.public_cause(err)
            )
        finally:
            self._cluster.tick = lambda: None
            self._monitor.show_wait("")

    def _in_smallest_pod(self, task: PodTask) -> TaskOutcome:
        """Run a task that needs no GPU without one, unless the cluster or the app does not allow that."""
        # A ping may fail where the key stages do not, because they do not import a run file's task.
        key = task.workload.app.digest, bool(task.step and task.step.is_ping)
        is_gpu_only = time.monotonic() < self._gpu_only_until.get(key, 0.0) and not task.is_check
        jobs.limit_stored_update(task, self._config, may_train=True)
        if is_gpu_only or not self._config.has_gpu:
            return self._with_retries(task, Kind.FULL)
        if jobs.has_stored_update(task) and (outcome := self._mask_stored_update(task)):
            return outcome
        try:
            return self._with_retries(task, task.kind)
        except NeedsGpuError as err:
            cause = ": ".join(filter(None, (str(err), err.detail)))
            self._say(f"the pod without a GPU did not answer ({cause}); retrying the task with a GPU")
        outcome = self._with_retries(task, Kind.FULL)
        if not jobs.has_app_failed(outcome, task.answered):
            self._gpu_only_until[key] = time.monotonic() + timing.CPU_POD_RETRY_S
        return outcome

    def _mask_stored_update(self, task: PodTask) -> TaskOutcome | None:
        """Answer without waiting for the GPU again; ``None`` if the task has to train after all."""
        jobs.limit_stored_update(task, self._config, may_train=False)
        try:
            return self._with_retries(dataclasses.replace(task, only_masks=True), Kind.CPU)
        except NeedsGpuError:
            jobs.limit_stored_update(task, self._config, may_train=True)
            return None

    def _with_retries(self, task: PodTask, kind: Kind) -> TaskOutcome:
        attempt = 0
        while True:
            try:
                return self._attempt(task, kind)
            except RevertedError:
                self._say("retrying the task with the configured requests")
            except LostError as err:
                left_s = task.began + self._launcher.time_s - time.monotonic()
                is_final = attempt >= self._config.retries or left_s <= 0
                is_hang = isinstance(err, SilentError)
                if is_hang or not is_final:  # otherwise the error reply says all
                    datagrams.send(self._link_socket, {"pod_lost": str(err), "is_hang": is_hang})
                if is_final:
                    failure = f"its pod was lost {attempt + 1} times; the last time, {err}"
                    raise FailedError(failure if attempt else f"the task was lost: {err}", err.detail) from err
                self._say(f"the task's pod was lost ({err}: {err.detail}); retrying the task")
                attempt += 1
            finally:
                self._jobs.clear()

    def _attempt(self, task: PodTask, kind: Kind) -> TaskOutcome:
        self._reservation.check(task, kind)
        job = self._jobs.create(task)
        job.needs_isolation = self._config.require_network_policy and task.runs_custom_code
        if kind is Kind.FULL and not self._config.idle_timeout_s:  # keeping data would only cost memory
            job.order["reuse_key"] = ""
        job.order[mount_check.NAME] = mount_check.order_for(self._config, task)
        warm_pod = self._pool.warm_pod(task, kind)
        try:
            pod = warm_pod or self._monitor.start_pod(task, kind)
        except NoRoomError as err:
            self._reservation.begin(task, kind, None, err.awaited)
            raise
        try:
            outcome = self._run_job(pod, job, task)
        except NoRoomError as err:
            self._reservation.begin(task, pod.kind, pod, err.awaited)
            raise
        except MessageCancelledError:
            # The pod kills the task at its next heartbeat. It is kept, because a site whose pods start more
            # slowly than a round ends would otherwise never take part.
            self._pool.note_use(pod, task, keeps_process=bool(task.reuse_key))
            raise
        except BaseException as err:
            self._pool.delete(pod)
            if warm_pod and isinstance(err, LostError) and job.taken_at is None:
                return self._attempt(task, kind)  # the warm pod exited while idle, which does not count as a retry
            raise
        assert job.taken_at is not None
        start_kind = "warm" if warm_pod else "new"
        self._say(f"the task started in the {start_kind} pod {pod.name} after {job.taken_at - task.began:.2f} s")
        keeps_process = bool(task.reuse_key) and not (outcome.failure or outcome.not_kept)
        self._pool.note_use(pod, task, keeps_process=keeps_process)
        self._reservation.note_use(pod, task)
        needs_idle_s = not self._config.idle_timeout_s and task.kind is not Kind.CPU
        outcome = dataclasses.replace(outcome, needs_idle_s=needs_idle_s)
        if task.reuse_key and needs_idle_s and kind is Kind.FULL:
            return dataclasses.replace(outcome, not_kept="its pod ends after each task; set idle_s in pods.toml")
        return outcome

    def _run_job(self, pod: Pod, job: PodJob, task: PodTask) -> TaskOutcome:
        pod.free_at = None
        pod.session.offer(job)
        outcome = None
        try:
            outcome = self._monitor.wait_for_outcome(pod, job, task)
            mount_check.raise_reported(job.outcome or {})
            self._monitor.record_usage(pod, job, task, outcome)
            # The app may use CUDA at import. Nothing has been stored yet, so a retry is as safe as after a lost pod.
            is_tentative = task.only_masks or (pod.kind is not Kind.FULL and task.kind is Kind.SMALL)
            if is_tentative and jobs.has_app_failed(outcome, task.answered):
                raise NeedsGpuError("the app failed in it", outcome.failure or outcome.raised)
            self._jobs.store(job, task)
            return outcome
        finally:
            pod.session.withdraw()
            self.gpu_s += self._gpu_s(pod, job, outcome)
            self._monitor.log_output(job.heartbeats.take_output() + str((job.outcome or {}).get("output") or ""))

    def _gpu_s(self, pod: Pod, job: PodJob, outcome: TaskOutcome | None) -> float:
        """Return an attempt's GPU time. A dedicated GPU counts whether or not the task has used it."""
        if pod.has_gpu and job.taken_at is not None and (outcome is None or self._config.idle_timeout_s):
            return time.monotonic() - job.taken_at
        return outcome.passed_s if outcome and outcome.used_gpu else 0.0


def check_permissions(cluster: Cluster, config: PodConfig) -> None:
    """Check that the runner has the required RBAC permissions, and that the cluster enforces RBAC.

    Raises:
        RefusedError: Naming what is missing, or that RBAC is off.
        UnreachableError: If the API server does not answer.
    """
    needed = [(verb, "pods") for verb in ("create", "get", "list", "delete")] + [("create", "secrets")]
    missing = [f"{verb} {resource}" for verb, resource in needed if not cluster.may(verb, resource)]
    if missing:
        raise RefusedError(
            f"the cluster does not let this site's runner {', '.join(missing)} in namespace {cluster.namespace}",
            hint="helm upgrade the site's chart: it creates the Role that the runner needs",
        )
    if not config.allow_without_rbac and cluster.may("create", "pods", namespace="kube-system"):
        raise RefusedError(RBAC_DISABLED, hint="microk8s enable rbac, or allow_without_rbac = true in pods.toml")


def _without_answer(failure: str, detail: str, began: float, cause: Cause | None = None) -> TaskOutcome:
    return TaskOutcome(failure, "", time.monotonic() - began, 0, used_gpu=False, detail=detail, cause=cause)
