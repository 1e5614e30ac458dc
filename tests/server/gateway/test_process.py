"""The ``fl server gateway`` process: health probes, crash recovery and shutdown."""

import os
import signal
import socket
import ssl
import stat

import httpx
import pytest

from fl.flower.grid.gateway_client import GatewayClient
from fl.link.identity import GATEWAY_NAME
from fl.system.network import ports
from fl.system.processes.supervision import Group
from server.home import Home
from server.processes import supervisor
from server.processes.gateway import GATEWAY, is_ready
from server.registry.registrar import init_home
from server.settings.gateway import GatewayConfig
from server.settings.server import EnrolmentConfig, ServerConfig
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    address, health = f"127.0.0.1:{ports.free_port()}", f"127.0.0.1:{ports.free_port()}"
    home = Home(tmp_path_factory.mktemp("server") / ("a-long-name-" * 9))  # longer than a socket's name can be
    gateway = GatewayConfig(listen=(address,), health=health)
    init_home(
        home,
        ServerConfig(addresses=(address,), enrolment=EnrolmentConfig(approval="automatic"), gateway=gateway),
        roster_authority=None,
    )
    return home


@pytest.fixture(scope="module")
def group(home):
    with Group() as group:
        supervisor.start(group, home, say=print)
        yield group


def health(home, path):
    with httpx.Client(trust_env=False, timeout=10) as client:
        return client.get(f"http://{home.config().gateway.health}{path}")


@pytest.mark.extended
def test_probes_report_liveness_and_superlink_readiness(home, group):
    assert health(home, "/live").status_code == 200
    ready = health(home, "/ready")
    assert ready.status_code == 200
    assert ready.json()["superlink"] is True
    assert ready.json()["sites"] == 0
    assert health(home, "/metrics").status_code == 404


def test_its_socket_and_log_are_for_its_owner_only(home, group):
    for path in (home.socket, home.gateway / "gateway.log"):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def shake_hands(home, version):
    """Return the TLS version negotiated with a client that offers only that version, with any cipher suite."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = context.maximum_version = version
    context.load_verify_locations(home.gateway / "authorities.pem")
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.set_alpn_protocols(["h2"])
    host, _, port = home.config().gateway.listen[0].rpartition(":")
    plain = socket.create_connection((host, int(port)), timeout=10)
    with plain, context.wrap_socket(plain, server_hostname=GATEWAY_NAME) as done:
        return done.version()


def test_only_tls_1_3_is_accepted(home, group):
    assert shake_hands(home, ssl.TLSVersion.TLSv1_3) == "TLSv1.3"
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_1):
        with pytest.raises(OSError, match=r"(?i)handshake|alert|reset|eof|protocol|version"):
            shake_hands(home, version)


def test_a_killed_gateway_is_restarted_and_a_serverapp_reconnects(home, group):
    client = GatewayClient(home.socket)
    assert client.file_support()
    child = group.children[GATEWAY]
    lives = child.lives
    os.kill(child.process.pid, signal.SIGKILL)
    wait_until(lambda: client.file_support() is None)

    def is_back():
        group.poll()
        return child.lives > lives and is_ready(home.path)

    wait_until(is_back)
    wait_until(client.file_support, 10)


def test_a_superlink_outage_fails_readiness_but_not_liveness(home, group):
    child = group.children["superlink"]
    os.kill(child.process.pid, signal.SIGSTOP)
    try:
        assert health(home, "/live").status_code == 200
        assert health(home, "/ready").status_code == 503
    finally:
        os.kill(child.process.pid, signal.SIGCONT)
    wait_until(lambda: health(home, "/ready").status_code == 200)


def test_the_gateway_exits_cleanly_on_sigterm(home, group):
    child = group.children[GATEWAY]
    child.process.terminate()
    assert child.process.wait(20) == 0
