"""Each process of a real centre and site is frozen. It is replaced and named, and the federation then works."""

import contextlib
import json
import os
import signal
import ssl
import time

import httpx
import psutil
import pytest

from fl.system.network import ports
from fl.system.processes import liveness
from tests.support.real_centre import RealCentre
from tests.support.up import fl, processes_of, processes_of_site

# Cold, because a start from the fork server of the tests blocks the supervisor for longer than the short limit.
pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.cold]

LIMIT_S = 8
RUN = {"run": {"rounds": 1}, "task": {"name": "digits", "network": "linear"}, "round": {"quorum": 1.0}, "secagg": False}


@pytest.fixture(scope="module")
def health_port():
    return ports.free_port(reserve=True)


@pytest.fixture(scope="module")
def centre(tmp_path_factory, health_port):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(liveness.LIMIT_ENV_VAR, str(LIMIT_S))
        centre = RealCentre(tmp_path_factory.mktemp("hung"), sites=0, control={"standby_after_s": 0})
        try:
            site = {"standby_after_s": 0}
            centre.start_sites({"site-1": site | {"health": f"127.0.0.1:{health_port}"}, "site-2": site})
            train(centre)
            yield centre
        finally:
            centre.end()


def train(centre):
    with centre.client() as client:
        name = client.start_run(config=RUN)
        centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run")
        assert client.run(name).row.state == "completed"


def hung(centre):
    """Return the series of ``/metrics`` that name a hang; ``None`` while the control plane restarts."""
    facts = json.loads((centre.home.path / "control.json").read_text())
    headers = {"authorization": f"Bearer {facts['token']}"}
    context = ssl.create_default_context(cafile=facts["ca"])
    with contextlib.suppress(httpx.TransportError):
        response = httpx.get(f"{facts['url']}/metrics", headers=headers, verify=context, trust_env=False, timeout=60)
        lines = response.raise_for_status().text.splitlines()
        return {line.removesuffix(" 1.0") for line in lines if "process_hung{" in line and line.endswith(" 1.0")}


def wait_for_series(centre, series):
    centre.wait(lambda: series in (hung(centre) or ()), series)


def status(centre):
    return json.loads(fl("server", "status", "--json", home=centre.home.path).stdout)["troubles"]


def freeze_until_replaced(centre, pid):
    os.kill(pid, signal.SIGSTOP)
    centre.wait(lambda: pid not in processes_of(centre.folder), "the replacement")


@contextlib.contextmanager
def frozen(pids):
    def send(number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def test_a_suspension_of_all_processes_replaces_none(centre):
    with frozen(list(processes_of(centre.folder))):
        time.sleep(3 * LIMIT_S)
    train(centre)
    assert hung(centre) == set()
    assert "restarting" not in centre.log.read_text()


@pytest.mark.parametrize(
    ("process", "word"),
    [
        ("superlink", "flower-superlink"),
        ("superlink executor", "flower-superexec"),
        ("fork server", "fl.flower.serverapp_process"),
        ("gateway", "server\0gateway"),
        ("control plane", "server.control_plane"),
    ],
)
def test_a_hung_process_of_the_centre_is_replaced_and_named(centre, process, word):
    oldest = min(centre.pids(word), key=lambda pid: psutil.Process(pid).create_time())
    freeze_until_replaced(centre, oldest)
    wait_for_series(centre, f'fedfleet_process_hung{{process="{process}"}}')
    assert ("process_hung", process) in [(problem["kind"], problem["subject"]) for problem in status(centre)]
    train(centre)


@pytest.mark.parametrize(
    ("process", "word", "age"),
    [
        ("task process", "edge.runner", 2),
        ("runner", "edge.runner", 1),
        ("SuperNode", "flower-supernode", 0),
        ("link", "edge.link", 0),
    ],
)
def test_a_hung_process_of_a_site_is_replaced_and_named(centre, process, word, age):
    home = centre.folder / "site-1"
    freeze_until_replaced(centre, processes_of_site(home, word)[age].pid)
    wait_for_series(centre, f'fedfleet_site_process_hung{{process="{process}",site="site-1"}}')
    train(centre)
    assert f"its {process} hung at" in str(status(centre))
    assert f"the {process} did not answer" in " ".join(fl("site", "status", home=home).stdout.split())


def test_a_runner_that_blocks_during_its_start_is_replaced(centre):
    def hangs():
        return (home / "site.log").read_text().count("runner did not answer")

    home = centre.folder / "site-1"
    before = hangs()
    record = home / "runner/task.json"
    centre.wait(lambda: not record.exists(), "the last task")
    os.mkfifo(record)
    processes_of_site(home, "edge.runner")[0].kill()
    centre.wait(lambda: hangs() > before, "the replacement")
    record.unlink()
    train(centre)


def test_a_hung_supervisor_is_named_and_fails_the_liveness_probe(centre, health_port):
    def liveness():
        return httpx.get(f"http://127.0.0.1:{health_port}/livez", trust_env=False, timeout=60).status_code

    with frozen([centre.up.pid, centre.sites.children["site-1"].process.pid]):
        wait_for_series(centre, 'fedfleet_process_hung{process="supervisor"}')
        wait_for_series(centre, 'fedfleet_site_process_hung{process="supervisor",site="site-1"}')
        assert liveness() == 503
    centre.wait(lambda: liveness() == 200, "the supervisor's answer")
    assert not [series for series in hung(centre) if "site-2" in series]
