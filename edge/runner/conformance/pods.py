"""Runs the conformance test in task pods, beside the runner's own, for a client of the runner's Unix socket.

The owner's review of a study's requirements uses such a pod too.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import select
import socket
import socketserver
import threading
import time
from collections.abc import Callable
from pathlib import Path

from edge.home import PRIVATE_LOG, Home
from edge.owner.approvals import store
from edge.runner.conformance import gpu_scheduling, task
from edge.runner.conformance.checks import Conformance, NoReplyError
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods import datasets, spec
from edge.runner.executors.pods.cluster import Cluster
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.devices import DeviceWatch
from edge.runner.executors.pods.executor import PodExecutor
from edge.runner.task.clientapp import App
from edge.runner.task.outcome import TaskOutcome
from edge.runner.wheelhouse.requirements_review import stored_app
from edge.status import conformance, isolation
from edge.status.conformance import TRY_WHEN_IDLE
from edge.status.selftest import Check
from fl.errors import FLError, RefusedError
from fl.protocol.requirements import Report
from fl.system.files.file_errors import writing
from fl.system.machine.portable import socket_name

ROOM_WITHIN_S = 20.0
"""How long a pod waits for room that others may hold. The test's previous pod frees its room within this time."""


def serve(home: Home, runner_executor: PodExecutor, config: PodConfig) -> None:
    """Answer requests for the test in a thread, one at a time, until the process exits."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            request = conformance.ConformanceOptions(**json.loads(self.rfile.readline()))
            pod_config = config
            if config.has_gpu and not request.checks_gpu:  # the GPU's RuntimeClass may not work yet
                pod_config = dataclasses.replace(config, runtime_class="")
            with contextlib.closing(Cluster(config.namespace)) as cluster:
                target = PodTarget(home, runner_executor, pod_config, cluster, self.connection)
                if request.study:
                    with contextlib.suppress(ConnectionError):
                        self.wfile.write(target.check_study(request.study, request.timeout_s).encode().encode())
                    return
                checks = Conformance(home, target, request.timeout_s).run(checks_gpu=request.checks_gpu)
                with contextlib.suppress(ConnectionError):
                    results = [dataclasses.asdict(check) for check in checks]
                    self.wfile.write(json.dumps(results).encode())

    path = home.path / conformance.SOCKET
    with writing(path), socket_name(path) as name:
        path.unlink(missing_ok=True)
        server = socketserver.UnixStreamServer(name, Handler)
        path.chmod(0o600)
    threading.Thread(target=server.serve_forever, name="conformance", daemon=True).start()


class PodTarget:
    """Runs each task in a new pod.

    Args:
        home: The state directory.
        runner_executor: The executor of real tasks.
        config: The configuration of their pods.
        cluster: A Kubernetes client for this thread.
        client: The connection of whoever asked. The test stops when it closes.
    """

    is_confined = False
    shares_memory = False

    def __init__(
        self, home: Home, runner_executor: PodExecutor, config: PodConfig, cluster: Cluster, client: socket.socket
    ) -> None:
        self._home = home
        self._runner_executor = runner_executor
        self._config = config
        self._cluster = cluster
        self._client = client
        self._executor: PodExecutor
        self._is_isolated: bool | None = None
        self.has_gpu = config.has_gpu
        self.requires_gpu = config.has_gpu

    def run(
        self, question: task.Question, received: Path, answered: Path, *, beat: Callable[[], None], within_s: float
    ) -> TaskOutcome:
        """Execute a task in a pod, which is then deleted."""
        config = self._config
        if question.uses_gpu:
            self._check_devices()
        else:
            config = config.without_gpu()
        if not question.mounts_data:
            config = dataclasses.replace(config, volumes=(), mounts={})
        self._create_executor(config, received.parent, within_s)
        began = time.monotonic()

        def give_way() -> None:
            beat()
            self._give_way(question, time.monotonic() - began)

        content, digest = task.bundle()
        app = App(digest, received.parent, task.REFERENCE, content)
        try:
            return self._executor.run(Execution(app, received, answered, beat=give_way, dataset_path=question.mount))
        finally:
            self._executor.settle()
            if self._is_isolated is not False:  # one open pod counts, because nodes can differ
                self._is_isolated = self._executor.is_isolated

    def check_study(self, study: str, within_s: float) -> Report:
        """Check a study's requirements in a pod with its image, which mounts only the wheelhouse and runs no code."""
        config = self._config.without_gpu()
        wheelhouse = self._home.site().wheelhouse
        try:
            datasets.mounts_for(config.mounts, wheelhouse)
        except RefusedError:  # the wheelhouse is in the image
            wheelhouse = None
        if wheelhouse is None:
            config = dataclasses.replace(config, volumes=(), mounts={})
        received = conformance.work_directory(self._home) / "received.parcel"
        question = task.Question()
        task.write_input(received, question)
        self._create_executor(config, received.parent, within_s)
        app = stored_app(self._home, store.find(self._home, study))
        began = time.monotonic()

        def give_way() -> None:
            self._give_way(question, time.monotonic() - began)

        try:
            return self._executor.check_requirements(app, received, beat=give_way, dataset_path=wheelhouse)
        except NoReplyError as err:
            return Report(unchecked=str(err))
        finally:
            self._executor.settle()

    def _create_executor(self, config: PodConfig, work: Path, within_s: float) -> None:
        config = dataclasses.replace(
            config,
            idle_s=0.0,
            retries=0,
            require_network_policy=False,  # network_checks reports it, and the other checks can still run
            start_within_s=min(config.start_within_s, within_s),
        )
        self._executor = self._runner_executor.sibling(self._cluster, config, work, is_isolated=self._is_isolated)

    def _check_devices(self) -> None:
        """Tell a missing GPU from a busy one, which the scheduler describes in the same words."""
        with contextlib.suppress(FLError):
            devices = DeviceWatch(self._cluster, self._config, self._home, lambda _: None).found()
            if devices.problem:
                fix = "install the GPU's device plugin, or correct the chart's gpu.count and gpu.resourceName"
                raise NoReplyError(f"the cluster lacks {devices.problem}", fix, status="failed")

    def _give_way(self, question: task.Question, waited_s: float) -> None:
        has_hung_up, _, _ = select.select([self._client], [], [], 0)
        if has_hung_up:
            raise ConnectionAbortedError
        runner_problem = self._runner_executor.problem
        if runner_problem and runner_problem.lacks_room and conformance.is_busy(self._home):
            cause = f"a run's task waits for room in the cluster: {runner_problem.detail or runner_problem.summary}"
            raise NoReplyError(cause, TRY_WHEN_IDLE, status="skipped")
        problem = self._executor.problem
        if problem is None or not problem.lacks_room or waited_s < ROOM_WITHIN_S:
            return
        obstacle = problem.detail or problem.summary
        if self._runner_executor.has_pod:
            raise NoReplyError(f"there is no room beside a run's pod: {obstacle}", TRY_WHEN_IDLE, status="skipped")
        if question.uses_gpu:  # the same pod without a GPU has run
            raise self._explain_unavailable_gpu(obstacle)

    def _explain_unavailable_gpu(self, obstacle: str) -> NoReplyError:
        self._cluster.tick = lambda: None  # a retry of the following calls must not lead here again
        _, digest = task.bundle()
        test_pods = self._cluster.pods(f"{spec.APP}={digest[:32]}")
        tolerations = [toleration for pod in test_pods for toleration in pod["spec"].get("tolerations") or ()]
        nodes = self._cluster.nodes(self._config.node_selector) or ()
        return gpu_scheduling.explain(obstacle, self._config, nodes, tolerations)

    def suggest_fix(self) -> str:
        """Return what to do about a task that did not reply."""
        if self._executor.is_image_refused:
            return f"replace {self._config.image} with the task image of the site's release"
        problem = self._executor.problem
        if problem and problem.is_image:
            return f"import {self._config.image} on the node, or correct the chart's tasks.image and data"
        if problem and problem.lacks_room:
            return "lower the chart's tasks.resources.requests, or correct tasks.quota, tasks.nodeSelector or data"
        if problem and problem.is_resource_kill:
            return "raise the chart's tasks.resources.limits.memory"
        return (
            "check the chart's data, tasks.image and tasks.resources, and that task pods reach the site's port "
            f"{self._config.port}; see kubectl -n {self._config.namespace} get events, and the site's {PRIVATE_LOG}"
        )

    def network_checks(self) -> list[Check]:
        """Return whether any pod could connect to the port that its NetworkPolicy denies."""
        name = "network policy"
        is_required = self._config.require_network_policy
        if self._is_isolated and not isolation.is_unenforced(self._home, self._home.site()):
            return [Check(name, "ok", "a task pod cannot connect to a port that its NetworkPolicy denies")]
        if self._is_isolated is None:
            return [Check(name, "failed" if is_required else "skipped", isolation.UNKNOWN, isolation.UNKNOWN_FIX)]
        isolation.record(self._home, is_isolated=False)  # a later pod may have withdrawn the warning
        consequence = "; custom code is refused, and built-in tasks still run" if is_required else ""
        return [Check(name, "warning", isolation.UNENFORCED + consequence, isolation.FIX)]
