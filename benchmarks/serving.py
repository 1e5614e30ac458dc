"""The model server beside MLServer, version switches, automatic rollback, and batch prediction.

python -m benchmarks.serving [--quick] [--json] [NAME …]

The first run installs MLServer in its own environment, under ~/.cache/fedfleet.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import http.client
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.prediction import prediction
from benchmarks.support.processes import cpu_s
from benchmarks.support.report import Row, main
from edge.home import Home
from edge.serving.controller import Controller
from edge.site_file import ServingSettings, SiteFile
from fl.policy.loader import Policy
from fl.policy.site_tables import ServingPolicy
from fl.predict.manifest import Input
from fl.serving import directory
from fl.serving.release import Limits, Release
from fl.system.network.ports import free_port
from tests.support import peers
from tests.support.artifacts import tabular_artifact
from tests.support.model_server import add_version, request, until

NAME = "production"
INPUTS = (
    *(Input(name=f"number{n}", kind="number") for n in range(10)),
    *(Input(name=f"category{n}", kind="category", values=("low", "normal", "high")) for n in range(3)),
)
"""As many columns as the UCI heart data has."""
RATE_PER_S = 20
KEY = "0" * 64


def _body(first: float = 1.5) -> bytes:
    columns = {spec.name: ["high" if spec.values else 0.25] for spec in INPUTS}
    return json.dumps(request(columns | {"number0": [first]})).encode()


BODY = _body()


@dataclasses.dataclass
class _Server:
    """A server's process, and one keep-alive connection to it."""

    process: subprocess.Popen[bytes]
    connection: http.client.HTTPConnection

    def post(self, body: bytes = BODY) -> dict[str, Any] | None:
        """Return the response, or ``None`` if the request failed. Nothing is retried."""
        try:
            self.connection.request("POST", f"/v2/models/{NAME}/infer", body, {"Content-Type": "application/json"})
            response = self.connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException):
            self.connection.close()
            assert self.process.poll() is None, "the server has exited"
            return None
        return json.loads(content) if response.status == 200 else None

    def version(self, body: bytes = BODY) -> int:
        """Return the version that answers a request; 0 if the request failed."""
        return int((self.post(body) or {}).get("model_version", 0))

    def cpu_ms_per_request(self, count: int) -> float:
        until(self.post)  # reconnects after an idle period
        began_s = cpu_s(self.process.pid)
        assert all(self.post() for _ in range(count))
        return 1000 * (cpu_s(self.process.pid) - began_s) / count

    def rss_mib(self) -> float:
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


@contextlib.contextmanager
def _started(argv: list[Any], port: int, cwd: Path | None = None) -> Iterator[_Server]:
    quiet = subprocess.DEVNULL
    with subprocess.Popen(argv, cwd=cwd, env=peers.ENVIRONMENT, stdout=quiet, stderr=quiet) as process:
        try:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
                yield _Server(process, connection)
        finally:
            process.terminate()


def _fedfleet(models: Path, *options: str) -> contextlib.AbstractContextManager[_Server]:
    """Start the server as a site does, so that digest checks, polling and drift histograms are included."""
    port = free_port()
    return _started([sys.executable, "-m", "fl.serving", "--models", models, "--port", str(port), *options], port)


def _mlserver(folder: Path, model: Path, program: Path) -> contextlib.AbstractContextManager[_Server]:
    """Start MLServer in its fastest configuration: one process, and no access log."""
    folder.mkdir(exist_ok=True)
    shutil.copy(Path(__file__).parent / "support/mlserver_runtime.py", folder)
    ports = {f"{kind}_port": free_port() for kind in ("http", "grpc", "metrics")}
    settings = {"host": "127.0.0.1", "debug": False, "parallel_workers": 0, **ports}
    runtime = {"name": NAME, "implementation": "mlserver_runtime.Runtime", "parameters": {"uri": str(model)}}
    (folder / "settings.json").write_text(json.dumps(settings))
    (folder / "model-settings.json").write_text(json.dumps(runtime))
    return _started([program, "start", folder], ports["http_port"], folder)


def beside_mlserver(quick: bool) -> list[Row]:
    """Compare start-up, CPU time per one-row JSON request, and memory. Ratios are medians of interleaved pairs."""
    program = peers.python("mlserver").with_name("mlserver")
    with tempfile.TemporaryDirectory() as temporary:
        models = Path(temporary) / "models"
        directory.write_state(models, NAME, directory.State(active=add_version(models, NAME, 1, inputs=INPUTS)))
        starters: tuple[Callable[[], contextlib.AbstractContextManager[_Server]], ...] = (
            lambda: _fedfleet(models),
            lambda: _mlserver(Path(temporary) / "mlserver", directory.model_path(models, NAME, 1), program),
        )
        with starters[0]() as ours, starters[1]() as theirs:  # also fills the bytecode and page caches
            answers = [until(server.post, 300)["outputs"] for server in (ours, theirs)]
            for one, other in zip(*answers, strict=True):
                np.testing.assert_allclose(one["data"], other["data"], atol=1e-6)
            blocks, size = (4, 500) if quick else (16, 1000)
            cpu_ms = [(ours.cpu_ms_per_request(size), theirs.cpu_ms_per_request(size)) for _ in range(blocks)][1:]
            rss_mib = [(ours.rss_mib(), theirs.rss_mib())]
        starts = [[_start_up_s(start) for start in starters] for _ in range(2 if quick else 7)]
    return [
        _ratio("request_cpu", cpu_ms, "ms", 0.75),
        _ratio("memory", rss_mib, "MiB", 0.6),
        _ratio("start_up", [(ours[0], theirs[0]) for ours, theirs in starts], "s", 0.4),
        _ratio("start_up_cpu", [(ours[1], theirs[1]) for ours, theirs in starts], "s", 0.4),
    ]


def _start_up_s(start: Callable[[], contextlib.AbstractContextManager[_Server]]) -> tuple[float, float]:
    """Return the wall and CPU time from the start of a process to its first prediction."""
    began_s = time.perf_counter()
    with start() as server:
        until(server.post, 300)
        return time.perf_counter() - began_s, cpu_s(server.process.pid)


def _ratio(name: str, pairs: list[tuple[float, float]], unit: str, target: float) -> Row:
    ratio = statistics.median(ours / theirs for ours, theirs in pairs)
    ours, theirs = (statistics.median(values) for values in zip(*pairs, strict=True))
    baseline = f"{ours:.3g} {unit}; MLServer {theirs:.3g} {unit}"
    return Row(name, ratio, "of MLServer's", baseline, "-", f"≤ {target}", ratio <= target)


@contextlib.contextmanager
def _site() -> Iterator[tuple[_Server, Callable[..., None]]]:
    """Yield a model server under a site's controller, without a centre, and a function that installs a release."""
    with tempfile.TemporaryDirectory() as temporary:
        home, status_port = Home(Path(temporary)), free_port()
        site = SiteFile(
            id="site", gateways=("127.0.0.1:1",), serving=ServingSettings(servers=f"127.0.0.1:{status_port}")
        )
        policy = Policy(serving=ServingPolicy(models=(NAME,), keys=(KEY,)))
        controller = Controller(home, site, lambda: policy)

        def install(number: int, **artifact: Any) -> None:
            content = tabular_artifact(home.path / "new.onnx", inputs=INPUTS, bias=-number, **artifact).read_bytes()
            digest = hashlib.sha256(content).hexdigest()
            release = Release(alias=NAME, number=number, digest=digest, size_bytes=len(content))
            controller.install(release, home.path / "new.onnx", key=KEY)

        stop = threading.Event()

        async def control() -> None:
            task = asyncio.create_task(controller.run())
            await asyncio.to_thread(stop.wait)
            task.cancel()

        thread = threading.Thread(target=asyncio.run, args=(control(),))
        with _fedfleet(home.models(site), "--status-port", str(status_port)) as server:
            thread.start()
            try:
                install(1)
                until(lambda: server.version() == 1)
                yield server, install
            finally:
                stop.set()
                thread.join()


def _paced(server: _Server, body: bytes = BODY) -> Iterator[int]:
    """Send ``RATE_PER_S`` requests per second for at most two minutes, and yield the version that answers each."""
    began_s = time.monotonic()
    for sent in range(120 * RATE_PER_S):
        time.sleep(max(0.0, began_s + sent / RATE_PER_S - time.monotonic()))
        yield server.version(body)
    raise TimeoutError("the expected version never answered")


def switch(quick: bool) -> list[Row]:
    """Count failed requests while the controller installs and activates releases of 20 MB."""
    switches, answers = 2 if quick else 10, []
    with _site() as (server, install):
        for number in range(2, 2 + switches):
            installer = threading.Thread(target=install, args=(number,), kwargs={"size_bytes": 20_000_000})
            installer.start()
            for version in _paced(server):
                answers.append(version)
                if answers.count(number) == RATE_PER_S:
                    break
            installer.join()
    failed, load = answers.count(0), f"{len(answers)} requests, {switches} switches"
    return [Row("failed_during_switch", failed, "requests", "-", load, "0", failed == 0)]


def rollback(quick: bool) -> list[Row]:
    """Measure the longest time from the request that breaches the error limit to the old version's first answer."""
    limits, times_s = Limits(), []
    harmless = _body(first=0.5)
    with _site() as (server, install):
        for number in range(2, 3 if quick else 7):
            install(number, broken="nonfinite")
            next(version for version in _paced(server, harmless) if version == number)
            assert all(server.version(harmless) == number for _ in range(limits.window))
            breached_s = 0.0
            for failures, version in enumerate(_paced(server), 1):
                if version == 1:
                    break
                if not breached_s and failures > limits.max_error_rate * limits.window:
                    breached_s = time.monotonic()
            assert breached_s, "the site rolled back before the limit was breached"
            times_s.append(time.monotonic() - breached_s)
    return [Row("rollback_seconds", max(times_s), "s", "-", f"worst of {len(times_s)}", "≤ 10", max(times_s) <= 10)]


if __name__ == "__main__":
    main(str(__doc__), [beside_mlserver, switch, rollback, prediction])
