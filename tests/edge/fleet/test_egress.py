"""The doctor's connection check, with real curl, Squid and HAProxy and a gRPC server that requires mTLS."""

import base64
import concurrent.futures
import shutil
import subprocess

import grpc
import pytest

from edge.fleet.doctor import _egress
from edge.fleet.facts.network import LOGIN_VARIABLE, Reaches
from edge.fleet.facts.survey import Survey, plain
from server.registry.ca import TransportCA
from tests.support import proxies

MISSING = proxies.missing_squid() or proxies.missing_haproxy() or ("" if shutil.which("curl") else "needs curl")
pytestmark = pytest.mark.skipif(bool(MISSING), reason=MISSING)

LOGIN = "anna:p#/?%41@ \\\"'$x"
HOSTS = {"fl.test": "127.0.0.1"}


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    """The port of a server with the gateway's certificate, and the CA."""
    folder = tmp_path_factory.mktemp("gateway")
    authority = TransportCA(folder / "ca")
    authority.create()
    authority.refresh_gateway(folder, ["fl.test"], days=1)
    pair = ((folder / "server.key").read_bytes(), (folder / "server.crt").read_bytes())
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(1))
    credentials = grpc.ssl_server_credentials([pair], authority.bundle(), require_client_auth=True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    server.start()
    yield port, authority.bundle().decode()
    server.stop(0).wait()


def check(address, authorities, proxy="", login="", **arguments):
    survey = Survey([(Reaches, {"address": address, "proxy": proxy, "authorities": authorities, **arguments})])
    encoded = base64.b64encode(login.encode()).decode()
    script = f"read -r {LOGIN_VARIABLE}\n{survey.command}"
    done = subprocess.run(["sh", "-c", script], input=f"{encoded}\n", capture_output=True, text=True, check=True)
    assert "Authorization" not in done.stdout + done.stderr
    (reach,) = survey.read(done.stdout.splitlines()).values()
    return _egress(address, proxy, plain(reach))


def test_an_authenticating_proxy_and_an_sni_router_are_passed_like_a_site_does(gateway, tmp_path):
    port, ca = gateway
    (tmp_path / "secret").write_bytes(base64.b64encode(f"{LOGIN}\n".encode()))
    with proxies.HAProxy({"fl.test": f"127.0.0.1:{port}"}) as router, proxies.Squid(HOSTS, login=LOGIN) as squid:
        address = f"fl.test:{router.port}"
        assert check(address, ca, squid.url, LOGIN).level == "ok"
        assert check(address, ca, squid.url, read_secret=f"cat {tmp_path}/secret").level == "ok"
        assert "HTTP 407" in check(address, ca, squid.url, "anna:wrong").words
        assert "HTTP 403" in check("other.test:443", ca, squid.url, LOGIN).words
        # For an IP address a site sends the fixed name, which this router does not accept.
        assert "may not accept the SNI" in check(router.address, ca).words
        assert set(router.server_names()) == {"fl.test", "gateway.fedfleet"}


@pytest.mark.extended
def test_a_tls_inspecting_proxy_is_named_by_its_issuer(gateway):
    port, ca = gateway
    with proxies.Squid(HOSTS, inspect=True) as squid:
        finding = check(f"fl.test:{port}", ca, squid.url)
    assert finding.level == "problem"
    assert proxies.INSPECTION_CA in finding.words
    assert "exempt fl.test" in finding.command


def test_a_direct_connection_is_ok_only_if_the_certificate_was_verified(gateway, tmp_path):
    port, ca = gateway
    other = TransportCA(tmp_path)
    other.create()
    levels = [check(f"127.0.0.1:{port}", trusted).level for trusted in (ca, "", other.bundle().decode())]
    assert levels == ["ok", "warning", "problem"]
