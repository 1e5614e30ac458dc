"""The gain of the long-polling patch to SuperLink: the delay until the executor gets a run's task."""

from __future__ import annotations

import contextlib
import ssl
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from flwr.proto import runtime_pb2
from flwr.supercore.constant import TaskType
from flwr.supercore.interceptors import SuperExecAuthHttpInterceptor
from flwr.supercore.runtime import RuntimeHttpClient

from benchmarks.support.report import Row
from fl.flower.wire.control import Control
from fl.system.network import ports
from fl.system.processes import supervision
from server.flower import certificates, fab
from server.processes import superlink

APP = Path(__file__).parents[1] / "apps" / "link"


def superlink_patches(quick: bool) -> Iterator[Row]:
    """Compare a patched and an unpatched SuperLink. Both use TLS and a database file."""
    turns = 1 if quick else 4
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name, contextlib.ExitStack() as stack:
        links = plain, patched = [_SuperLink(stack, Path(name) / value, unpatched=value) for value in "10"]
        for link in links:
            link.connect(stack)
        plain_s = plain.start_delay_s(poll_interval_s=1.0, runs=turns)
        delay_s = patched.start_delay_s(poll_interval_s=0.05, runs=turns)
        yield Row("start_delay", delay_s, "s", f"{plain_s:.2f} s, unpatched", "", "below unpatched", delay_s < plain_s)


class _SuperLink:
    """A SuperLink and the clients of a user and an executor."""

    def __init__(self, stack: contextlib.ExitStack, home: Path, *, unpatched: str) -> None:
        home.mkdir()
        self._files, self._port = certificates.create(home / "keys"), ports.free_port()
        self._group = stack.enter_context(supervision.Group())
        env = supervision.environment(home=home / "flower", extra={superlink.UNPATCHED: unpatched})
        superlink.start(self._group, home=home / "superlink", port=self._port, files=self._files, env=env)
        self._group.wait(
            lambda: superlink.is_healthy(self._port, self._files.ca), what="SuperLink", timeout_s=300, say=print
        )

    def connect(self, stack: contextlib.ExitStack) -> None:
        """Create the clients."""
        address, ca = f"{superlink.HOST}:{self._port}", self._files.ca
        self._control = stack.enter_context(Control(address, ca))
        secret, methods = self._files.executor_secret.read_bytes(), {"/flwr.proto.Runtime/AcquireTask"}
        interceptor = SuperExecAuthHttpInterceptor(master_secret=secret, protected_methods=methods)
        verify = ssl.create_default_context(cafile=str(ca))
        client = RuntimeHttpClient(f"https://{address}", interceptors=[interceptor], verify=verify)
        self._executor = stack.enter_context(contextlib.closing(client))
        self._bundle = fab.from_directory(APP)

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
