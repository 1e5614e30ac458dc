"""The model server as a real process that the site supervises."""

import contextlib
import os
import signal
import socket
import time

import httpx
import pytest

from edge.home import Home
from edge.owner.egress import acceptance, lost_state
from edge.serving import supervisor
from edge.serving.controller import Controller
from edge.serving.servers import read_server_file
from fl.policy.reloading import PolicyFile
from fl.system.installation import installing
from fl.system.network import ports
from tests.support.model_server import request
from tests.support.serving_site import ALIAS, KEY, artifact

OPT_IN = f'[serving]\nmodels = ["{ALIAS}"]\nkeys = ["{KEY}"]\n'
CRASH_ON_VERSION_2 = """
import os, signal, sys
def hook(event, arguments):
    if event == "open" and str(arguments[0]).endswith("/2/model.onnx"):
        os.kill(os.getpid(), signal.SIGKILL)
sys.addaudithook(hook)
"""


class Site:
    def __init__(self, directory):
        self.directory, self.home, self.port = directory, Home(directory / "site"), ports.free_port()
        self.home.path.mkdir()
        self.configure()
        self.home.policy.write_text(OPT_IN)
        self.warnings, self.messages = [], []
        self.supervisor = supervisor.Supervisor(self.home, warn=self.warnings.append, say=self.messages.append)
        self.controller = Controller(self.home, self.home.site(), PolicyFile(self.home.policy).now)

    def configure(self, more=""):
        serving = f'[serving]\naddress = "127.0.0.1:{self.port}"\n{more}'
        self.home.site_file.write_text(f'id = "berlin"\ngateways = ["127.0.0.1:9"]\n{serving}')

    def until(self, condition):
        deadline_s = time.monotonic() + 100
        while not condition():
            assert time.monotonic() < deadline_s, (self.warnings, self.controller.report())
            self.supervisor.poll()
            self.controller.tick()
            time.sleep(0.05)

    def release(self, number, state="active", **options):
        self.controller.install(*artifact(self.directory, number, **options), key=KEY)
        self.until(lambda: self.controller.report()[0].state == state)

    def answering(self):
        token = (self.home.keys / "serving.token").read_text().strip()
        with contextlib.suppress(httpx.TransportError):
            response = self.post({"Authorization": f"Bearer {token}"})
            return response.is_success and int(response.json()["model_version"])

    def post(self, headers):
        url = f"http://127.0.0.1:{self.port}/v2/models/{ALIAS}/infer"
        return httpx.post(url, json=request(), headers=headers, trust_env=False, verify=False)


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    yield site
    site.supervisor.close()


def test_a_network_address_needs_tls_or_a_stated_proxy(site):
    site.home.site_file.write_text(
        site.home.site_file.read_text().replace('address = "127.0.0.1', 'address = "0.0.0.0')
    )
    site.supervisor.poll()
    (warning,) = site.warnings
    assert "serving.behind_tls_proxy" in warning
    assert not read_server_file(site.home).pid
    site.home.site_file.write_text(site.home.site_file.read_text() + "behind_tls_proxy = true\n")
    assert "--behind-tls-proxy" in supervisor._arguments(site.home, site.home.site(), 0)


def test_no_token_is_honoured_until_a_restore_is_confirmed(site):
    lost_state.record(site.home, "this site was restored")
    site.supervisor.poll()
    (warning,) = site.warnings
    assert lost_state.CONFIRM in warning
    assert not read_server_file(site.home).pid
    acceptance.accept(site.home, "a new disk")
    site.until(lambda: read_server_file(site.home).pid)


def test_the_server_follows_the_policy_needs_tokens_and_is_restarted_after_a_kill(site):
    site.home.policy.write_text("# no serving\n")
    site.supervisor.poll()
    assert not site.home.serving.exists()
    site.home.policy.write_text(OPT_IN)
    site.release(1)
    server = read_server_file(site.home)
    assert (site.answering(), site.post({}).status_code) == (1, 401)
    assert httpx.get(f"http://127.0.0.1:{server.status_port}/status", trust_env=False).status_code == 401
    assert (site.home.keys / "serving.token").stat().st_mode & 0o777 == 0o600
    os.kill(server.pid, signal.SIGKILL)
    site.until(lambda: site.warnings and site.answering() == 1)
    assert site.warnings == ["the model server is not running, and will be started again: it was killed by SIGKILL"]
    site.home.policy.write_text("[serving\n")
    site.supervisor.poll()
    site.controller.tick()
    assert site.answering() == 1
    site.home.policy.write_text("# no serving\n")
    site.supervisor.poll()
    assert not ports.accepts_connections("127.0.0.1", site.port)
    assert site.messages == [
        f"starting the model server at http://127.0.0.1:{site.port}; see fl site model status",
        "the model server is stopped, because the policy allows no model",
    ]


@pytest.mark.extended
def test_a_model_that_kills_the_server_fails_and_the_active_version_returns(site, monkeypatch):
    (site.directory / "sitecustomize.py").write_text(CRASH_ON_VERSION_2)
    monkeypatch.setenv("PYTHONPATH", str(site.directory), prepend=os.pathsep)
    site.release(1)
    site.release(2, "failed")
    assert site.controller.report()[0].reason == "the model server crashed 3 times with this version"
    site.until(lambda: site.answering() == 1)


def test_a_busy_port_is_reported_without_blaming_the_model_and_a_new_address_is_picked_up(site):
    with socket.create_server(("127.0.0.1", site.port)):
        site.release(1, "loading")
        site.until(lambda: site.warnings)
        assert f"port {site.port} is in use" in read_server_file(site.home).problem
        assert read_server_file(site.home).crashes_s == ()
        site.port = ports.free_port()
        site.configure()
        site.until(lambda: site.answering() == 1)


def test_a_missing_extra_is_one_warning_and_no_error(site, monkeypatch):
    monkeypatch.setattr(supervisor, "MODULES", ("no_such_runtime",))
    monkeypatch.setattr(supervisor, "FIRST_DELAY_S", 0)
    for _ in range(3):
        site.supervisor.poll()
    (warning,) = site.warnings
    assert "no_such_runtime is not installed here" in warning
    assert warning.endswith(installing.command("serving"))


def test_a_token_file_that_others_can_read_is_refused(site):
    (site.home.path / "token").write_text("s" * 32)
    (site.home.path / "token").chmod(0o644)
    site.configure('token_file = "token"\n')
    site.supervisor.poll()
    assert read_server_file(site.home).problem.endswith(f"can be read by others; chmod 600 {site.home.path}/token")
