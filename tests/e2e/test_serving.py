"""A model's way from training to serving on a real federation, while processes are killed at each step of a release."""

import contextlib
import io
import json
import os
import signal
import ssl
import subprocess
import threading
import tomllib
from pathlib import Path

import httpx
import pytest

from fl import cli
from tests.support import artifacts
from tests.support.up import FL, Up, fl, processes_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.federation

RUN_FILE = 'secagg = false\n[run]\nrounds = 2\n[task]\nname = "digits"\nnetwork = "mlp"\n[round]\nmin_online = 2\n'
SITES = ("site-1", "site-2")
ROW = [
    {"name": "age", "shape": [1], "datatype": "FP64", "data": [61.0]},
    {"name": "ward", "shape": [1], "datatype": "BYTES", "data": ["surgery"]},
]
NO_AUTHORITIES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""By default, each HTTP client loads all certificate authorities, which takes longer than its request."""
VICTIMS = {
    "server": lambda argv: "fl.serving" in argv and "site-1" in argv,
    "link": lambda argv: "edge.link" in argv and "site-1" in argv,
    "centre": lambda argv: " server gateway " in argv or "server.control_" in argv,
}


def output_of(*arguments, home):
    """Run a command in this process, which is cheap enough for polling. Return its exit status and output."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        return cli.run([*arguments, "--home", str(home)]), output.getvalue()


class Federation:
    """Two sites that serve ``digits``, a real export, and ``risk``, whose versions the tests make."""

    def __init__(self, directory):
        self.directory, self.home, self.key = directory, directory / "home", directory / "release.key"
        subprocess.run([FL, "model", "key", self.key, "digits"], check=True, capture_output=True)
        serving = ("--serve-key", f"{self.key}.pub", "--serve-model", "digits", "--serve-model", "risk")
        self.up = Up(self.home, "--num-sites", "2", "--task", "digits", *serving)
        self.version = 0

    def train(self):
        (self.directory / "run.toml").write_text(RUN_FILE)
        self.fl("run", "start", self.directory / "run.toml")
        wait_until(lambda: json.loads(self.fl("model", "list", "--json")), timeout_s=30, tick_s=0.5)
        for alias in ("digits", "risk"):
            self.fl("model", "promote", "1", alias)
        self.digest = json.loads(self.fl("model", "show", "1", "--json"))["digest"]

    def fl(self, *arguments):
        done = fl(*arguments, home=self.home)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def release(self, *options, **artifact):
        self.version += 1
        path = artifacts.tabular_artifact(
            self.directory / f"{self.version}.onnx",
            bias=-self.version,
            lineage={"parameters_digest": self.digest},
            **artifact,
        )
        self.fl("model", "release", "risk", "--key", self.key, "--file", path, "--detach", *options)
        return self.version

    @contextlib.contextmanager
    def client(self, site):
        home = self.home / "sites" / site
        address = tomllib.loads((home / "site.toml").read_text())["serving"]["address"]
        headers = {"Authorization": f"Bearer {(home / 'keys/serving.token').read_text().strip()}"}
        options = {"headers": headers, "verify": NO_AUTHORITIES, "trust_env": False, "timeout": 30}
        with httpx.Client(base_url=f"http://{address}", **options) as client:
            yield client

    def answering(self, site):
        """The version of ``risk`` that answers a request; 0 if none does."""
        with contextlib.suppress(httpx.TransportError, FileNotFoundError), self.client(site) as client:
            response = client.post("/v2/models/risk/infer", json={"inputs": ROW})
            return int(response.json()["model_version"]) if response.is_success else 0
        return 0

    def wait_for(self, version):
        wait_until(lambda: all(self.answering(site) == version for site in SITES), timeout_s=180, tick_s=0.2)

    def state(self):
        """The newest version of ``risk`` at site-1, and its state."""
        _, output = output_of("site", "model", "status", "risk", "--json", home=self.home / "sites/site-1")
        models = json.loads(output)["models"] if output else []
        return (models[0]["latest"], models[0]["state"]) if models else (0, "")

    def pids(self, victim):
        pids = []
        for pid, argv in processes_of(self.home).items():
            with contextlib.suppress(OSError):
                name = Path(f"/proc/{pid}/comm").read_text()  # a fork has the fork server's command line
                if VICTIMS[victim](f"{argv} {name}"):
                    pids.append(pid)
        return pids

    def signal(self, victim, number):
        wait_until(lambda: self.pids(victim), timeout_s=60)
        for pid in self.pids(victim):
            with contextlib.suppress(ProcessLookupError):  # a fork ends with its client
                os.kill(pid, number)

    @contextlib.contextmanager
    def slow_downloads(self):
        policy = self.home / "sites/site-1/policy.toml"
        before = policy.read_text()
        policy.write_text(before.replace("[limits]", "[limits]\ndownload_mbit_per_s = 0.5", 1))
        yield
        policy.write_text(before)

    @contextlib.contextmanager
    def traffic(self):
        """Send site-1 up to 20 requests a second, and collect the version that answered each."""
        answers, done = [], threading.Event()

        def send():
            while not done.wait(0.05):
                answers.append(self.answering("site-1"))

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield answers
        finally:
            done.set()
            thread.join()


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    running = Federation(tmp_path_factory.mktemp("serving"))
    try:
        running.train()
        running.wait_for(running.release())
        yield running
    finally:
        running.up.end()


@pytest.mark.extended
def test_a_trained_model_is_exported_released_and_served(federation):
    from sklearn.datasets import load_digits

    federation.fl("model", "release", "digits", "--key", federation.key)
    digits = load_digits()
    for site in SITES:
        with federation.client(site) as client:
            (spec,) = client.get("/v2/models/digits").json()["inputs"]
            pixels = {**spec, "shape": [200, *spec["shape"][1:]], "data": digits.data[:200].ravel().tolist()}
            outputs = client.post("/v2/models/digits/infer", json={"inputs": [pixels]}).json()["outputs"]
        (labels,) = [output["data"] for output in outputs if output["name"] == "label"]
        assert sum(int(label) == target for label, target in zip(labels, digits.target, strict=False)) > 140
    assert federation.key.read_bytes() not in b"".join(
        path.read_bytes() for path in federation.home.rglob("*") if path.is_file() and path.stat().st_size < 10**7
    )


@pytest.mark.extended
@pytest.mark.parametrize("victim", VICTIMS)
def test_a_release_survives_a_kill_at_each_step(federation, victim):
    before = federation.answering("site-1")
    with federation.traffic() as answers:
        with federation.slow_downloads():
            version = federation.release("--shadow", "5s", size_bytes=4_000_000)
            wait_until(lambda: federation.state() == (version, "downloading"), timeout_s=90, tick_s=0.3)
            federation.signal(victim, signal.SIGKILL)
        wait_until(lambda: federation.state() in ((version, "shadow"), (version, "active")), timeout_s=180, tick_s=0.3)
        federation.signal(victim, signal.SIGKILL)
        federation.wait_for(version)
        federation.signal(victim, signal.SIGKILL)
        federation.wait_for(version)

    def is_complete():
        status, output = output_of("model", "status", "risk", "--json", home=federation.home)
        return status == 0 and json.loads(output)[0]["releases"][0]["state"] == "completed"

    wait_until(is_complete, timeout_s=180, tick_s=0.3)
    assert set(answers) - {version} == ({before, 0} if victim == "server" else {before})


@pytest.mark.extended
def test_a_site_rolls_a_bad_release_back_while_the_centre_is_unreachable(federation):
    good = federation.answering("site-1")
    bad = federation.release(broken="nonfinite")
    wait_until(lambda: federation.state() == (bad, "active"), timeout_s=120, tick_s=0.3)
    federation.signal("centre", signal.SIGSTOP)
    try:
        wait_until(lambda: federation.answering("site-1") == good, timeout_s=60)
        assert federation.state() == (bad, "rolled_back")
    finally:
        federation.signal("centre", signal.SIGCONT)
    wait_until(lambda: "rolled back" in output_of("model", "status", home=federation.home)[1], 120, tick_s=0.3)
    assert "release.site_failed" in federation.fl("server", "audit", "list", "--json")
    federation.fl("model", "withdraw", "risk")
    federation.wait_for(good)
