"""The gain of the patches to SuperLink: CPU time per request, and the delay until the executor gets a run's task."""

from __future__ import annotations

import contextlib
import ssl
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from flwr.proto import fleet_pb2, message_pb2, node_pb2, runtime_pb2
from flwr.supercore.constant import TaskType
from flwr.supercore.interceptors import RuntimeTokenHttpInterceptor, SuperExecAuthHttpInterceptor
from flwr.supercore.runtime import RuntimeHttpClient
from google.protobuf.message import Message

from benchmarks.link.centre import Site
from benchmarks.support.processes import cpu_s
from benchmarks.support.report import Row
from fl.flower.wire.control import Control
from fl.system import ports, processes
from server.flower import certificates, fab
from server.processes import superlink
from tests.support.gateway.bare import BareStub

APP = Path(__file__).parents[1] / "apps" / "link"
BATCH = 25
"""Requests of one kind between two readings of CPU time."""


def superlink_patches(quick: bool) -> Iterator[Row]:
    """Compare a patched and an unpatched SuperLink. Both use TLS, node authentication and a database file."""
    turns = 1 if quick else 4
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name, contextlib.ExitStack() as stack:
        links = plain, patched = [_SuperLink(stack, Path(name) / value, unpatched=value) for value in "10"]
        for link in links:
            link.connect(stack)
        for _ in range(turns):
            for request in plain.requests:
                _measure_batch(links, request)
        for request in plain.requests:
            plain_ms, value = (1e3 * link.used_s[request] / (turns * BATCH) for link in links)
            target = "at most 1.1 times unpatched"
            yield Row(request, value, "CPU-ms", f"{plain_ms:.1f} ms, unpatched", "", target, value <= 1.1 * plain_ms)
        plain_s = plain.start_delay_s(poll_interval_s=1.0, runs=turns)
        delay_s = patched.start_delay_s(poll_interval_s=0.05, runs=turns)
        yield Row("start_delay", delay_s, "s", f"{plain_s:.2f} s, unpatched", "", "below unpatched", delay_s < plain_s)


def _measure_batch(links: list[_SuperLink], request: str) -> None:
    """Alternate between the SuperLinks with every request, so that all see the same machine load."""
    for link in links:
        link.renew_task()
        link.requests[request]()  # the first request of a kind opens the connection and compiles its SQL
    before_s = [cpu_s(link.pid) for link in links]
    for _ in range(BATCH):
        for link in links:
            link.requests[request]()
    for link, began_s in zip(links, before_s, strict=True):
        link.used_s[request] += cpu_s(link.pid) - began_s


class _SuperLink:
    """A SuperLink and the clients of a node, an executor and a ServerApp."""

    def __init__(self, stack: contextlib.ExitStack, home: Path, *, unpatched: str) -> None:
        home.mkdir()
        self.used_s = Counter[str]()
        self._files, self._port = certificates.create(home / "keys"), ports.free_port()
        self._group = stack.enter_context(processes.Group())
        env = processes.environment(home=home / "flower", extra={superlink.UNPATCHED: unpatched})
        superlink.start(self._group, home=home / "superlink", port=self._port, files=self._files, env=env)
        self.pid = self._group.children[superlink.SUPERLINK].process.pid
        self._group.wait(
            lambda: superlink.is_healthy(self._port, self._files.ca), what="SuperLink", timeout_s=300, say=print
        )

    def connect(self, stack: contextlib.ExitStack) -> None:
        """Activate a node, start a run, and claim its task."""
        address, ca = f"{superlink.HOST}:{self._port}", self._files.ca
        self._control = stack.enter_context(Control(address, ca))
        key = ec.generate_private_key(ec.SECP384R1())
        public = key.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        self._site = Site("site-1", key, public, b"", b"", b"", self._control.register_node(public, name="site-1"))
        self._fleet = stack.enter_context(contextlib.closing(BareStub(address, ca, self._site.node_id)))
        self._call_fleet("activate-node", fleet_pb2.ActivateNodeRequest(public_key=public, heartbeat_interval=300))

        def runtime(interceptor: SuperExecAuthHttpInterceptor | RuntimeTokenHttpInterceptor) -> RuntimeHttpClient:
            verify = ssl.create_default_context(cafile=str(ca))
            client = RuntimeHttpClient(f"https://{address}", interceptors=[interceptor], verify=verify)
            return stack.enter_context(contextlib.closing(client))

        secret, methods = self._files.executor_secret.read_bytes(), {"/flwr.proto.Runtime/AcquireTask"}
        self._executor = runtime(SuperExecAuthHttpInterceptor(master_secret=secret, protected_methods=methods))
        self._bundle = fab.from_directory(APP)
        run_id = self._control.start_run(self._bundle, {})
        self._server_app = runtime(RuntimeTokenHttpInterceptor(self._acquire_task(0.05)))
        self._server_app.PullTaskInput(runtime_pb2.PullTaskInputRequest())
        node = node_pb2.Node(node_id=self._site.node_id)
        pull_object = message_pb2.PullObjectRequest(node=node, run_id=run_id, object_id="0" * 64)
        self.requests: dict[str, Callable[[], object]] = {
            "node_poll": lambda: self._call_fleet("pull-messages", fleet_pb2.PullMessagesRequest(node=node)),
            "node_pull_object": lambda: self._call_fleet("pull-object", pull_object),
            "serverapp_poll": lambda: self._server_app.PullMessages(runtime_pb2.PullAppMessagesRequest()),
            "list_runs": self._control.runs,
        }

    def renew_task(self) -> None:
        """Send the ServerApp's heartbeat."""
        assert self._server_app.SendTaskHeartbeat(runtime_pb2.SendTaskHeartbeatRequest()).success

    def start_delay_s(self, *, poll_interval_s: float, runs: int) -> float:
        """Mean time from submitting a run until the executor has its task; submissions are spread over a second."""
        delays_s = []
        with ThreadPoolExecutor(1) as pool:
            for number in range(runs):
                task = pool.submit(self._acquire_task, poll_interval_s)
                time.sleep((number + 0.5) / runs)
                self._control.start_run(self._bundle, {})
                began_s = time.monotonic()
                task.result()
                delays_s.append(time.monotonic() - began_s)
        return statistics.mean(delays_s)

    def _acquire_task(self, poll_interval_s: float) -> str:
        """Poll as Flower's executor does; returns the task's token."""
        request = runtime_pb2.AcquireTaskRequest(supported_task_types=[TaskType.SERVER_APP])
        while not (token := self._executor.AcquireTask(request).token):
            time.sleep(poll_interval_s)
        return str(token)

    def _call_fleet(self, method: str, request: Message) -> None:
        answer = self._fleet.post(f"fleet/{method}", request.SerializeToString(), self._site.signature())
        assert answer.status == 200, answer
