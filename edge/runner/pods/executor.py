"""The runner's executor for Kubernetes: runs each task in a new pod, or in the warm pod of the same app and dataset.

A pod is created with its Secret, connects to the runner's endpoint, executes tasks of one app on one dataset in
sequence, and is dismissed. No crash leaves resources behind: a pod exits after a minute without the runner, Kubernetes
stops it at its deadline, it is deleted with its owner and its Secret with it, and a restarted runner deletes leftovers.

A pod's requests are fixed, and a busy pod stays warm for hours. If ``sizing`` chooses other requests, a replacement
therefore starts next to the warm pod, and takes over at the start of a round. Pods keep no state between tasks.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import itertools
import os
import re
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.runner.clientapp import App, embed_objects
from edge.runner.config import Limits
from edge.runner.outcome import MessageCancelledError, Outcome
from edge.runner.pods import _heartbeats, _network_probe, datasets, failures, secagg_files, spec, state_files
from edge.runner.pods.cluster import Cluster
from edge.runner.pods.config import PodConfig
from edge.runner.pods.devices import DeviceWatch
from edge.runner.pods.endpoint import Endpoint, Job, PodSession
from edge.runner.pods.failures import PodProblem
from edge.runner.pods.sizing import Requests, Sizer
from edge.runner.pods.spec import Owner, PodParameters
from edge.runner.run_step import RunStep
from edge.runner.task_state import TaskState
from edge.runner.warm import _progress
from edge.spool import datagrams
from edge.status import _isolation
from fl import disclosure
from fl.data.access import DataAccess
from fl.errors import BusyError, FLError, RefusedError, UnreachableError
from fl.flower.apps.environment import Declaration
from fl.link import task_file
from fl.protocol.requirements import MAX_REPORT_CHARS, Report

TICK_S = 0.2
POLL_STARTING_S, POLL_RUNNING_S = 1.0, 2.0
QUOTA_RETRY_S = 2.0
HEARTBEAT_TIMEOUT_S = 60.0
"""A pod without a heartbeat for this long counts as lost, because its node or the network has failed."""
GRACE_S = 300.0
"""Allowance for start-up and shutdown in a pod's lifetime."""
RESIZE_WITHIN_S = 60.0
"""How long a replacement pod, or a pod with raised requests, may wait for room in the cluster."""
MAX_REPORTED = 1e9
"""Upper bound of the numbers that a pod reports, in seconds or MiB."""
RBAC_DISABLED = "the cluster lets this site's runner do everything: its RBAC is off, so permissions are not enforced"


class _PodError(Exception):
    """A pod failure, with a message for the centre and details for the site's owner."""

    def __init__(self, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail


class _LostError(_PodError):
    """The pod was lost, so the task can be retried."""


class _FailedError(_PodError):
    """The task failed, and a retry in another pod would fail too."""


class _RevertedError(Exception):
    """The task may have failed because of its pod's recommended requests, and is retried with the configured ones."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Workload:
    """The app and data of a task. Tasks share a pod only if these are equal, because files outlast a task there."""

    app: App
    dataset_path: Path | None
    access: DataAccess
    is_check: bool = dataclasses.field(default=False, compare=False)
    """Whether the task only checks the app's requirements."""
    state: TaskState | None = dataclasses.field(default=None, compare=False)
    """The site state that is copied to the pod and back, if the task uses any."""
    step: RunStep | None = dataclasses.field(default=None, compare=False)
    on_progress: Callable[[float | None], None] = dataclasses.field(default=_progress.ignore, compare=False)

    @property
    def run(self) -> str:
        return self.step.run if self.step else ""


@dataclasses.dataclass(slots=True)
class _Pod:
    """A task pod created by this runner."""

    name: str
    workload: _Workload
    session: PodSession
    dies_at: float
    """Monotonic time at which Kubernetes stops the pod."""
    requests: Requests
    is_sized: bool
    """Whether its requests are a recommendation for the run of ``workload``."""
    free_at: float | None = None
    """Monotonic time at which its last task was done."""
    used_at: dict[str, float] = dataclasses.field(default_factory=dict)
    """Monotonic time of the last task of each run that has used the pod recently."""
    outdated_at: float | None = None
    """Monotonic time since which other requests are wanted."""
    has_called: bool = False
    """Whether the executor has seen its first request."""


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
    ) -> None:
        self._wheelhouse = wheelhouse
        # The kubelet evicts a pod that exceeds its scratch space, which also holds the model and the update.
        self._wheelhouse_mib = min(wheelhouse_mib, config.scratch_mib // 2)
        self._satisfied_apps: set[str] = set()
        """The digests of the apps whose image is known to meet all their requirements."""
        self._cluster = cluster
        self._config = config
        self._tasks_have_gpu = config.has_gpu
        self._limits = limits
        self._threads = threads
        self._site, self._link_socket = site, Home(home).link_socket
        self._home = home
        self._secagg = home / "secagg"
        self._work = work
        self._say = say
        self._host = config.host or os.environ.get("FEDFLEET_POD_IP", "")
        if not self._host:
            raise RefusedError("pods cannot reach this runner: its address is unknown", hint="set FEDFLEET_POD_IP")
        self._numbers = itertools.count(1)
        self._pod: _Pod | None = None
        self._replacement: _Pod | None = None
        self._sizer = Sizer(config, Home(home), say)
        self.gpu_s = 0.0
        """How long the last task held a GPU; all the time that it ran in a GPU pod, if it was cancelled."""
        self.problem: PodProblem | None = None
        """What last kept the pod of the current or latest task from running."""
        self.is_isolated: bool | None = None
        """Whether the latest task's pod found its NetworkPolicy enforced; ``None`` if it did not test that."""
        check_permissions(cluster, config)
        self._owner = self._find_owner()
        self.sweep()
        work.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._endpoint = Endpoint(work, config.port)
        probe_port = config.probe_port or int(os.environ.get(_network_probe.PORT_VARIABLE) or 0)
        self._probe = _network_probe.Listener(probe_port) if probe_port else None
        self._devices = DeviceWatch(cluster, config, Home(home), say)
        self._devices.look()

    def sibling(self, cluster: Cluster, config: PodConfig, work: Path, *, is_isolated: bool | None) -> PodExecutor:
        """Return an executor for another thread, whose pods use the same ports but get none of the site's keys.

        ``is_isolated`` is the result of the caller's previous pod. Do not ``close`` a sibling, which would stop the
        shared endpoint.
        """
        sibling = copy.copy(self)
        sibling._cluster = cluster
        sibling._config = config
        sibling._work = work
        sibling._secagg = work / "secagg"
        sibling._pod = None
        sibling._replacement = None
        sibling.is_isolated = is_isolated
        return sibling

    @property
    def has_pod(self) -> bool:
        """Whether a pod runs a task or waits for one."""
        return self._pod is not None

    def prepare(self) -> None:
        """Do nothing, because a pod is created only when a task's app is known."""

    def fileno(self) -> None:
        """Return ``None``, because no pod event needs an immediate reaction."""

    def sweep(self) -> None:
        """Delete all of the site's task pods except the current one and its replacement."""
        current = {pod.name for pod in (self._pod, self._replacement) if pod}
        for pod in self._cluster.pods(spec.selector(self._site)):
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
        if app.digest in self._satisfied_apps:
            return Report()
        report_file = self._work / "requirements.json"
        self._delete_pod()
        try:
            outcome = self._execute(app, received, report_file, beat, None, dataset_path, is_check=True)
            if outcome.failure:
                self._say(f"the app's requirements were not checked: {outcome.failure}; {outcome.detail}")
                return Report(unchecked=outcome.failure)
            with report_file.open(errors="replace") as file:
                report = Report.decode(file.read(MAX_REPORT_CHARS))
        finally:
            report_file.unlink(missing_ok=True)
            if self._config.has_gpu:
                self._delete_pod()
        if report == Report() and self._wheelhouse is None:  # an image is pinned, but a wheelhouse may change
            self._satisfied_apps.add(app.digest)
        return report

    def run(
        self,
        app: App,
        received: Path,
        answered: Path,
        *,
        beat: Callable[[], None],
        gpu_left_s: float | None = None,
        dataset_path: Path | None = None,
        reuse_key: str = "",
        state: TaskState | None = None,
        step: RunStep | None = None,
        on_progress: Callable[[float | None], None] = _progress.ignore,
    ) -> Outcome:
        """Execute a task in a pod, and return when the reply is ready or the task has failed.

        Args:
            app: The app.
            received: Input file with the message.
            answered: Output file for the reply.
            beat: Called periodically; an exception from it cancels the task and propagates.
            gpu_left_s: How long the task may hold a GPU.
            dataset_path: The only data that the pod mounts; ``None`` mounts all volumes.
            reuse_key: Unused, because a pod forks a process for every task.
            state: The site state that the task may use.
            step: The task's place in its run, for which its usage is recorded and its pod is sized.
            on_progress: Called about once a second while the app's code runs, with its latest fraction done, if any.
        """
        self.gpu_s = 0.0
        outcome = self._execute(
            app,
            received,
            answered,
            beat,
            gpu_left_s,
            dataset_path,
            is_check=False,
            state=state,
            step=step,
            on_progress=on_progress,
        )
        self.gpu_s = outcome.passed_s if outcome.used_gpu else 0.0
        return outcome

    def _execute(
        self,
        app: App,
        received: Path,
        answered: Path,
        beat: Callable[[], None],
        gpu_left_s: float | None,
        dataset_path: Path | None,
        *,
        is_check: bool,
        state: TaskState | None = None,
        step: RunStep | None = None,
        on_progress: Callable[[float | None], None] = _progress.ignore,
    ) -> Outcome:
        began = time.monotonic()
        self._cluster.tick = beat
        self.problem = None
        try:
            state = state if state and state.prefixes else None
            workload = _Workload(app, dataset_path, datasets.access_of(received), is_check, state, step, on_progress)
            if not is_check:
                embed_objects(received)
            attempt = 0
            while True:
                try:
                    return self._attempt(workload, received, answered, beat, gpu_left_s, began)
                except _RevertedError:
                    self._say("retrying the task with the configured requests")
                except _LostError as err:
                    left_s = began + self._limits.time_s - time.monotonic()
                    if attempt >= self._config.retries or left_s <= 0:
                        failure = f"its pod was lost {attempt + 1} times; the last time, {err}"
                        return _without_answer(failure if attempt else f"the task was lost: {err}", err.detail, began)
                    self._say(f"the task's pod was lost ({err}: {err.detail}); retrying the task")
                    datagrams.send(self._link_socket, {"pod_lost": str(err)})
                    attempt += 1
        except _FailedError as err:
            self._delete_pod()
            return _without_answer(str(err), err.detail, began)
        except FLError as err:
            self._delete_pod()
            return _without_answer(disclosure.public(err), disclosure.private(err), began)
        finally:
            self._cluster.tick = _nothing

    def settle(self) -> None:
        """After a task, keep the pod warm, or delete it to free its GPU."""
        if self._pod is not None and not self._config.idle_timeout_s:
            self._delete_pod()

    def idle(self) -> None:
        """Between tasks, check the devices, and delete a pod that is idle for too long or near its deadline."""
        self._devices.look()
        if self._pod is None or self._pod.free_at is None:
            return
        now = time.monotonic()
        if now - self._pod.free_at > self._config.idle_timeout_s or now > self._pod.dies_at - GRACE_S:
            self._delete_pod()

    def close(self) -> None:
        """Delete the current pod and stop the endpoint."""
        self._delete_pod()
        self._endpoint.close()
        if self._probe is not None:
            self._probe.close()

    def _attempt(
        self,
        workload: _Workload,
        message_file: Path,
        reply_file: Path,
        beat: Callable[[], None],
        gpu_left_s: float | None,
        began: float,
    ) -> Outcome:
        job = self._job(workload.app, message_file, reply_file, gpu_left_s, began)
        job.needs_owner_controls = workload.dataset_path is not None or workload.access != DataAccess()
        job.needs_isolation = self._config.require_network_policy
        job.order["check"] = workload.is_check
        if workload.state:
            job.inputs["state"], job.order["state"] = self._work / "state.out", True
            state_files.pack(workload.state, job.inputs["state"])
        job.outputs["state"].unlink(missing_ok=True)  # a crash of the runner may have left it
        self._resize(workload)
        pod = self._warm_pod(workload)
        is_warm = pod is not None
        if pod is None:
            self._delete_pod()
            pod = self._pod = self._start_pod(workload, beat, began)
        pod.free_at = None
        pod.session.offer(job)
        try:
            outcome = self._wait_for_outcome(pod, job, workload, beat, began)
            self._record_usage(pod, job, workload, outcome)
            # The state comes first, so that a private answer is on disk before the ledger charges for it.
            if workload.state and job.outputs["state"].exists():
                state_files.keep(job.outputs["state"], workload.state)
            if job.outputs["secagg"].exists():
                secagg_files.keep(job.outputs["secagg"], self._secagg)
        except BaseException as err:
            pod.session.withdraw()
            if self._config.has_gpu and job.taken_at is not None:
                self.gpu_s = time.monotonic() - job.taken_at
            if isinstance(err, MessageCancelledError):
                # The pod kills the task at its next heartbeat. It is kept, because a site whose pods start more
                # slowly than a round ends would otherwise never take part.
                pod.free_at = time.monotonic()
                raise
            if is_warm and isinstance(err, _LostError) and job.taken_at is None:
                self._delete_pod()  # the warm pod exited while idle, which does not count as a retry
                return self._attempt(workload, message_file, reply_file, beat, gpu_left_s, began)
            self._delete_pod()
            raise
        finally:
            self._log_output(job._heartbeats.take_output() + str((job.outcome or {}).get("output") or ""))
            for path in (job.outputs["secagg"], job.outputs["state"], job.inputs["secagg"], self._work / "state.out"):
                path.unlink(missing_ok=True)
        assert job.taken_at is not None
        start_kind = "warm" if is_warm else "new"
        self._say(f"the task started in the {start_kind} pod {pod.name} after {job.taken_at - began:.2f} s")
        pod.free_at = time.monotonic()
        pod.session.withdraw()
        return outcome

    def _log_output(self, output: str) -> None:
        """Log a task's own output, which its pod keeps out of the cluster's logs."""
        if lines := _heartbeats.as_log_lines(output):
            with contextlib.suppress(OSError):  # a full disk must not end the task
                self._say(lines)

    def _job(self, app: App, message_file: Path, reply_file: Path, gpu_left_s: float | None, began: float) -> Job:
        bundle = self._work / "bundle.fab"
        bundle.write_bytes(app.bundle)
        secagg_input = self._work / "secagg.out"
        secagg_files.pack(self._secagg, secagg_input)
        left_s = max(1.0, began + self._limits.time_s - time.monotonic())
        limits = dataclasses.replace(self._limits, time_s=left_s)
        order: dict[str, Any] = {"digest": app.digest, "limits": dataclasses.asdict(limits), "threads": self._threads}
        order |= {"gpu_left_s": gpu_left_s, "secagg": str(self._home / "secagg"), "live_output": True}
        order |= {"wheelhouse": str(self._wheelhouse or ""), "wheelhouse_mib": self._wheelhouse_mib}
        inputs = {"bundle": bundle, "received": message_file, "secagg": secagg_input}
        if (model := task_file.attachment_path(message_file)).exists():
            inputs["model"] = model
        return Job(
            number=next(self._numbers),
            order=order | {"model": "model" in inputs},
            inputs=inputs,
            outputs={
                "answered": reply_file,
                "file": task_file.attachment_path(reply_file),
                "secagg": self._work / "secagg.in",
                "state": self._work / "state.in",
            },
        )

    def _warm_pod(self, workload: _Workload) -> _Pod | None:
        """Return the idle pod if it has the same app and dataset and has enough lifetime left for a task."""
        pod = self._pod
        if pod is None or pod.workload != workload:
            return None
        return pod if time.monotonic() + self._limits.time_s < pod.dies_at else None

    def _resize(self, workload: _Workload) -> None:
        """Start a replacement for a warm pod whose requests are outdated, and switch to it at the start of a round."""
        pod, step, now = self._warm_pod(workload), workload.step, time.monotonic()
        if pod is None or step is None or self._config.has_gpu:  # a replacement would need a second GPU
            return
        pod.used_at = {run: at for run, at in pod.used_at.items() if now - at < self._config.idle_timeout_s}
        is_shared = bool(pod.used_at.keys() - {step.run})
        wanted = self._config.requests if is_shared else self._sizer.requests(step.run)
        if not self._sizer.differs(pod.requests, wanted):
            pod.outdated_at = None
            self._delete_replacement()
        elif pod.outdated_at is None:
            pod.outdated_at = now
            try:
                self._replacement = self._create_pod(workload, wanted, lambda make: make())
            except FLError as err:
                self._say(f"the pod {pod.name} gets no replacement with other requests: {err.message}")
                if isinstance(err, RefusedError) and wanted != self._config.requests:
                    self._sizer.revert(step.run, "the cluster refused a pod with the recommended ones")
        elif step.starts_round and self._replacement and self._is_ready(self._replacement):
            self._pod, self._replacement = self._replacement, None
            self._pod.used_at = pod.used_at
            self._delete(pod)
        elif step.starts_round and now - pod.outdated_at > RESIZE_WITHIN_S:
            # There is no room for two pods. A smaller pod fits in the place of this one, unless it must queue again.
            # The stages of a secure round have short deadlines, so such a round does not wait for a pod to start.
            self._delete_replacement()
            if not (step.is_secure or is_shared or self._config.queue or self._sizer.exceeds(wanted, pod.requests)):
                self._delete_pod()

    def _is_ready(self, pod: _Pod) -> bool:
        return pod.session.last_request_at is not None and failures.diagnose(self._read_pod(pod)) is None

    def _record_usage(self, pod: _Pod, job: Job, workload: _Workload, outcome: Outcome) -> None:
        if workload.step is None or job.taken_at is None:
            return
        now = pod.used_at[workload.run] = time.monotonic()
        if _number(job, "oom_kills"):
            self._revert(pod, workload, "a process in its pod was killed for lack of memory")
            if pod.is_sized and outcome.failure:
                raise _RevertedError
        is_success = not (outcome.failure or outcome.raised)
        step = dataclasses.replace(workload.step, trains=workload.step.trains and is_success)
        memory_mib, cpu_s = _number(job, "memory_mib"), _number(job, "cpu_s")
        self._sizer.record(step, pod.requests, memory_mib=memory_mib, cpu_s=cpu_s, busy_s=now - job.taken_at)

    def _revert(self, pod: _Pod, workload: _Workload, reason: str) -> None:
        """Use the configured requests for the task's run, and for the run that the pod was sized for."""
        self._sizer.revert(workload.run, reason)
        if pod.is_sized:
            self._sizer.revert(pod.workload.run, reason)

    def _start_pod(self, workload: _Workload, beat: Callable[[], None], began: float) -> _Pod:
        """Create the pod for a task, waiting for quota if necessary."""
        requests = self._sizer.requests(workload.run) if workload.step else self._config.requests
        is_raised = self._sizer.exceeds(requests, self._config.requests)
        within_s = self._resize_within_s if is_raised else self._start_within_s
        try:
            return self._create_pod(workload, requests, lambda make: self._wait_for_quota(make, beat, began, within_s))
        except (RefusedError, _FailedError) as err:
            if requests == self._config.requests or (isinstance(err, _FailedError) and not is_raised):
                raise
            self._say(f"no pod with the recommended requests: {getattr(err, 'detail', err)}")
            self._sizer.revert(workload.run, "the cluster refused a pod with the recommended ones")
            raise _RevertedError from err

    @property
    def _start_within_s(self) -> float:
        return min(self._config.start_within_s, self._limits.time_s)

    @property
    def _resize_within_s(self) -> float:
        return min(RESIZE_WITHIN_S, self._start_within_s / 2)

    def _create_pod(self, workload: _Workload, requests: Requests, submit: Callable[[Callable[[], Any]], Any]) -> _Pod:
        """Create a pod and its Secret. ``submit`` makes each of the two calls to the API server."""
        lifetime_s = (
            self._limits.time_s * (2 if self._config.idle_timeout_s else 1) + GRACE_S + self._config.start_within_s
        )
        site_slug = re.sub("[^a-z0-9]+", "-", self._site.lower())[:40].strip("-")
        parameters = PodParameters(
            name=f"fl-task-{site_slug}-{secrets.token_hex(4)}",
            site=self._site,
            digest=workload.app.digest,
            address=f"{self._host}:{self._endpoint.port}",
            home=str(self._home),
            life_s=lifetime_s,
            dataset_path=workload.dataset_path,
            model_dirs=workload.access.model_dirs,
            wheelhouse=self._wheelhouse,
        )
        config = dataclasses.replace(self._config, requests=requests)
        if workload.is_check:
            config = config.without_gpu()
        if config.app_images:
            config = config.for_app(workload.app.digest, Declaration.of(workload.app.bundle).name)
        manifest = spec.pod(config, parameters, self._owner)
        session, is_sized = self._endpoint.seat(), requests != self._config.requests
        pod = _Pod(parameters.name, workload, session, time.monotonic() + lifetime_s, requests, is_sized)
        try:
            created = submit(lambda: self._cluster.create_pod(manifest))
            # The Secret is owned by the pod, so it is created second; the pod waits for it.
            owner = Owner("Pod", parameters.name, created["metadata"]["uid"])
            files = {"token": session.token.encode(), "authority.pem": self._endpoint.authority}
            if self._probe is not None:
                # A cluster that has ignored the policy before must not delay every pod.
                waits_for_policy = self._config.require_network_policy or self.is_isolated is not False
                files[_network_probe.FILE] = self._probe.instructions(waits_for_policy=waits_for_policy)
            secret = spec.secret(self._config, parameters, owner, files)
            submit(lambda: self._cluster.create_secret(secret))
        except BaseException:
            self._delete(pod)  # it may lack its Secret
            raise
        if is_sized:
            self._say(f"the pod {pod.name} has the recommended requests for run {workload.run}: {dict(requests)}")
        return pod

    def _wait_for_quota(self, make: Callable[[], Any], beat: Callable[[], None], began: float, within_s: float) -> Any:
        while True:
            try:
                return make()
            except BusyError as err:
                self.problem = PodProblem("its pod exceeds the quota", err.message, is_waiting=True)
                waited_s = time.monotonic() - began
                if waited_s > within_s:
                    raise _FailedError(f"the task waited {waited_s:.0f} s for a pod", err.message) from err
                until = time.monotonic() + QUOTA_RETRY_S
                while time.monotonic() < until:
                    beat()
                    time.sleep(TICK_S)

    def _wait_for_outcome(
        self, pod: _Pod, job: Job, workload: _Workload, beat: Callable[[], None], began: float
    ) -> Outcome:
        """Wait for the pod to report the task's outcome, checking its Kubernetes status meanwhile."""
        offered = time.monotonic()
        poll_at = offered + POLL_STARTING_S
        image_bad_since: float | None = None
        report_progress = _progress.throttled(lambda: workload.on_progress(job._heartbeats.fraction))
        while job.outcome is None:
            pod.session.wait(job, TICK_S)
            self._note_isolation(pod)
            self._log_output(job._heartbeats.take_output())
            beat()
            if job._heartbeats.is_running:
                report_progress()
            now = time.monotonic()
            if job.outcome is not None or now < poll_at:
                continue
            poll_at = now + (POLL_STARTING_S if job.taken_at is None else POLL_RUNNING_S)
            found = self._read_pod(pod, has_task=job.taken_at is not None)
            problem = failures.diagnose(found)
            self.problem = problem
            self._check_requests(pod, workload, problem, now - offered)
            if problem is not None and not problem.is_waiting:
                raise (_LostError if problem.is_lost else _FailedError)(problem.summary, problem.detail)
            if now - began > self._limits.time_s + GRACE_S:
                raise _FailedError(f"the app ran longer than the {self._limits.time_s:g} s that the site allows")
            if job.taken_at is not None:
                self._check_heartbeat(pod, now)
                continue
            image_bad_since = (image_bad_since or now) if problem is not None and problem.is_image else None
            within_s = self._start_within_s
            is_over = now - offered > within_s
            if problem is not None and image_bad_since and now - image_bad_since > self._config.pull_within_s:
                raise _FailedError(problem.summary, problem.detail)
            if is_over:
                wait = failures.describe_wait(found)
                details = dict.fromkeys(filter(None, [wait.detail, *self._cluster.warnings(pod.name)[-1:]]))
                raise _FailedError(f"no pod for the task within {within_s:g} s: {wait.summary}", "; ".join(details))
        self._note_isolation(pod)
        self.problem = None
        if job.taken_at is None:  # the pod is too old for the task, or could not download it
            raise _FailedError(_outcome(job).failure)
        return _outcome(job)

    def _note_isolation(self, pod: _Pod) -> None:
        """Record the result of a new pod's probe, which arrives with its first request."""
        if pod.has_called or pod.session.last_request_at is None:
            return
        pod.has_called = True
        self.is_isolated = pod.session.is_isolated
        # At a GPU site, a pod without the GPU may be on another node than tasks, so it cannot withdraw the warning.
        has_gpu = self._config.has_gpu and not pod.workload.is_check
        if self.is_isolated and self._tasks_have_gpu and not has_gpu:
            return
        if self.is_isolated is not None:
            _isolation.record(Home(self._home), is_isolated=self.is_isolated)

    def _check_requests(self, pod: _Pod, workload: _Workload, problem: PodProblem | None, waited_s: float) -> None:
        """Revert to the configured requests if the pod was evicted, ran out of memory, or is too large to schedule."""
        if problem is None:
            return
        if problem.is_resource_kill and (pod.is_sized or not problem.is_lost):
            reason = "its pod was evicted" if problem.is_lost else "its pod was killed for lack of memory"
        elif (
            problem.lacks_room
            and waited_s > self._resize_within_s
            and self._sizer.exceeds(pod.requests, self._config.requests)
        ):
            reason = "the cluster had no room for a pod with the recommended ones"
        else:
            return
        self._revert(pod, workload, reason)
        if pod.is_sized:
            raise _RevertedError

    def _read_pod(self, pod: _Pod, *, has_task: bool = False) -> dict[str, Any] | None:
        try:
            return self._cluster.pod(pod.name)
        except (UnreachableError, RefusedError) as err:
            # The pod talks only to the runner, so an unreachable API server must not fail the task. Nor may one
            # refusal among the thousands of polls of a long task; a lost pod is still noticed by its heartbeat.
            if isinstance(err, RefusedError) and not has_task:
                raise
            return {"status": {"phase": "Unknown"}}

    def _check_heartbeat(self, pod: _Pod, now: float) -> None:
        last_request_at = pod.session.last_request_at
        if last_request_at is not None and now - last_request_at > HEARTBEAT_TIMEOUT_S:
            raise _LostError(
                f"its pod sent no heartbeat for {HEARTBEAT_TIMEOUT_S:g} s: its node or the network has failed"
            )

    def _delete_pod(self) -> None:
        """Delete the current pod and its replacement, if any."""
        self._delete_replacement()
        pod, self._pod = self._pod, None
        self._delete(pod)

    def _delete_replacement(self) -> None:
        pod, self._replacement = self._replacement, None
        self._delete(pod)

    def _delete(self, pod: _Pod | None) -> None:
        """Delete a pod and revoke its token."""
        if pod is None:
            return
        self._endpoint.unregister(pod.session)
        tick, self._cluster.tick = self._cluster.tick, _nothing  # a cancelled task must not abort the deletion
        try:
            self._cluster.delete_pod(pod.name, grace_s=spec.STOP_WITHIN_S)
        except FLError as err:
            # The pod exits at its next request, and its object is deleted by the next sweep or with its owner.
            self._say(f"the pod {pod.name} cannot be deleted: {err.message}")
        finally:
            self._cluster.tick = tick

    def _find_owner(self) -> Owner:
        if self._config.owner:
            return self._cluster.owner(self._config.owner)
        name, uid = os.environ.get("FEDFLEET_POD_NAME", ""), os.environ.get("FEDFLEET_POD_UID", "")
        if not name or not uid:
            hint = "name a ServiceAccount of the namespace as owner in pods.toml"
            raise RefusedError("task pods would have no owner, and would outlive this runner", hint=hint)
        return Owner("Pod", name, uid)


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


def _outcome(job: Job) -> Outcome:
    """Convert the pod's report to an ``Outcome``, treating it as untrusted input."""
    report = job.outcome or {}
    failure, raised = (str(report.get(key) or "")[:4000] for key in ("failure", "raised"))
    if not failure and not job.outputs["answered"].exists():
        failure = "the task's pod uploaded no reply"
    return Outcome(
        failure, raised, _number(job, "passed_s"), int(_number(job, "peak_mib")), bool(report.get("used_gpu"))
    )


def _number(job: Job, key: str) -> float:
    """Return a number from the pod's report, or 0 if it is missing or out of range."""
    value = (job.outcome or {}).get(key)
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return 0.0
    return float(value) if 0 <= value <= MAX_REPORTED else 0.0


def _without_answer(failure: str, detail: str, began: float) -> Outcome:
    return Outcome(failure, "", time.monotonic() - began, 0, used_gpu=False, detail=detail)


def _nothing() -> None:
    """Do nothing, because no heartbeat is needed between tasks."""
