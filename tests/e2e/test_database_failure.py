"""A real centre with two sites completes a run while PostgreSQL hangs, fails over and restarts."""

import contextlib
import functools
import os
import ssl
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from fl.journal.event_log import load_state
from fl.system.network import ports
from server.settings.gateway import GatewayConfig
from server.store.backends import VARIABLE
from tests.support import gates, real_centre
from tests.support.postgres import PostgresServer

pytestmark = [pytest.mark.federation, pytest.mark.extended]

ROUNDS = 12
RUN = f"""
secagg = false
[run]
name = "outage"
rounds = {ROUNDS}
[task]
name = "digits"
network = "mlp"
[round]
min_online = 2
quorum = 1.0
"""


@pytest.fixture
def stack():
    with contextlib.ExitStack() as made:
        yield made


def test_a_followed_run_completes_despite_a_hang_a_failover_and_restarts(postgres, tmp_path, monkeypatch, stack):
    database = postgres.database().rpartition("/")[2]
    replica = PostgresServer(primary=postgres)
    stack.callback(replica.end)
    monkeypatch.setenv(VARIABLE, f"postgresql://fl@127.0.0.1:{postgres.port},127.0.0.1:{replica.port}/{database}")
    health = f"127.0.0.1:{ports.free_port()}"
    monkeypatch.setattr(real_centre, "GatewayConfig", functools.partial(GatewayConfig, health=health))
    centre = real_centre.RealCentre(tmp_path)
    stack.callback(centre.end)
    client = stack.enter_context(centre.client())
    trust = ssl.create_default_context(cafile=centre.home.control / "authorities.pem")
    http = stack.enter_context(httpx.Client(verify=trust, timeout=60, trust_env=False))

    def statuses(*urls):
        with ThreadPoolExecutor(len(urls)) as pool:
            return {response.status_code for response in pool.map(http.get, urls)}

    liveness = f"http://{health}/live", f"{client.url}/livez"
    readiness = f"http://{health}/ready", f"{client.url}/healthz"
    gates.write_run_file(tmp_path, tomllib.loads(RUN))
    gate = gates.gates_of(tmp_path)["site-1"]
    gate.allow(2)
    output = tmp_path / "follower.log"
    argv = [sys.executable, "-m", "fl.cli", "run", "start", str(tmp_path / "run.toml"), "--home", str(centre.home.path)]
    with output.open("wb") as log:
        follower = subprocess.Popen(argv, stdout=log, stderr=log, env={**os.environ, "COLUMNS": "4000"})
    stack.callback(follower.wait)
    stack.callback(follower.kill)
    centre.wait(lambda: "round 1:" in output.read_text() or follower.poll() is not None, "the first round")
    assert follower.poll() is None, output.read_text()
    (journal,) = centre.home.runs.iterdir()
    processes = sorted(centre.pids("server", "gateway", "--home"))

    replica.catch_up(postgres)
    with postgres.frozen():
        assert statuses(*readiness * 25) == {503}
        assert statuses(*liveness) == {200}
        rounds = load_state(journal).committed_rounds
        assert rounds < ROUNDS
        replica.promote()  # the old primary stays frozen, as if its node were lost
        gate.allow(ROUNDS // 2)
        centre.wait(lambda: load_state(journal).committed_rounds > rounds, "a round after the failover")

        replica.stop()
        assert statuses(*readiness) == {503}
        assert statuses(*liveness) == {200}
        replica.start()
        centre.wait(lambda: statuses(*readiness) == {200}, "readiness after the restart")
        assert sorted(centre.pids("server", "gateway", "--home")) == processes
        gate.allow()
        centre.wait(lambda: follower.poll() is not None, "the run")
        assert follower.returncode == 0, output.read_text()

        assert all(f"round {number}: 2 sites" in output.read_text() for number in range(1, ROUNDS + 1))
        assert [entry.state for entry in client.rounds(journal.name)] == ["committed"] * ROUNDS
        assert client.run(journal.name).row.lives == 1
        assert client.verify_audit().holds
    assert "Traceback" not in centre.log.read_text()
