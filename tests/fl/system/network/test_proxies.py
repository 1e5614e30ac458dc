"""All HTTP clients follow one table of proxies and trusted certificates, with a real Squid and a real TLS server."""

import asyncio
import contextlib
import http.server
import json
import os
import socket
import ssl
import subprocess
import threading
import types

import httpx
import pytest

import fl
from edge.fleet.downloads import client as downloads
from edge.fleet.rollout import audit_reporter
from fl.cli import run
from fl.commands.wheels import download as wheels
from fl.config import remembered_login
from fl.errors import UnreachableError
from fl.notify import webhook
from fl.protocol import handshake
from fl.system.network import proxies
from server.api import oidc
from tests.support.proxies import Squid, missing_squid

pytestmark = pytest.mark.skipif(bool(missing_squid()), reason=missing_squid())

NAME = "centre.test"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.routes.append(self.server.route)
        body = json.dumps({"name": "ada", "role": "viewer", "projects": [], "csrf": ""}).encode()
        if "authorities" in self.path:
            body = b'{"pem": ""}'
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header(handshake.API_HEADER, str(handshake.REVISION))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass


def certificate(directory, names):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out ca.pem -subj /CN=a"
    subprocess.run(
        [*command.split(), "-addext", f"subjectAltName={names}"], cwd=directory, check=True, capture_output=True
    )
    return directory / "ca.pem"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    """One port on two loopback addresses. Only Squid connects to the second."""
    directory = tmp_path_factory.mktemp("http")
    ca = certificate(directory, f"DNS:{NAME},IP:127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ca, directory / "key")
    (directory / "token").touch(0o600)
    (directory / "token").write_text("a" * 40)
    routes = []
    port = 0
    with contextlib.ExitStack() as stack:
        for host, route in (("127.0.0.1", "direct"), ("127.0.0.2", "proxy")):
            server = stack.enter_context(http.server.ThreadingHTTPServer((host, port), Handler))
            server.socket = context.wrap_socket(server.socket, server_side=True)
            vars(server).update(routes=routes, route=route)
            port = server.server_port
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
        squid = stack.enter_context(Squid(dict.fromkeys((NAME, "alias.test"), "127.0.0.2")))
        yield types.SimpleNamespace(port=port, ca=ca, proxy=squid.url, routes=routes, token=directory / "token")


@pytest.fixture
def network(servers, monkeypatch, tmp_path):
    resolve = socket.getaddrinfo

    def only_loopback(host, *arguments, **options):
        if os.fsdecode(host) not in (NAME, "127.0.0.1"):
            raise socket.gaierror("unknown name")
        return resolve("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HTTPS_PROXY", servers.proxy)
    monkeypatch.setenv("SSL_CERT_FILE", str(servers.ca))
    monkeypatch.setenv(remembered_login.VARIABLE, str(tmp_path / "login.json"))
    monkeypatch.chdir(tmp_path)
    servers.routes.clear()
    return servers


def centre(url, network):
    with fl.connect(url, token_file=network.token, proxy="environment") as client:
        client.me()


def bundle(url, network):
    with contextlib.closing(downloads.Client()) as client:
        client.read(url)


def wheel(url, network):
    list(wheels._read(types.SimpleNamespace(url=url, file_name="a.whl")))


def sign_on(url, network):
    with oidc.Provider(types.SimpleNamespace(secret=str, ca_file=None))._client as client:
        client.get(url)


def audit(url, network):
    config = types.SimpleNamespace(control_plane=url, token_file=network.token, ca_file=None, timeout_s=30)
    with audit_reporter.AuditReporter(config, print)._http as client:
        client.get("me")


def notification(url, network):
    config = types.SimpleNamespace(ca_file=None, url_file=None, receiver="it", format="json")
    asyncio.run(webhook._post(config, url, {}, b"", 30, "environment"))


@pytest.mark.parametrize("send", [centre, bundle, wheel, sign_on, audit, notification])
@pytest.mark.parametrize(
    ("host", "no_proxy", "route"),
    [
        (NAME, "", "proxy"),
        (NAME, "fd00::/8", "proxy"),
        (NAME, "fd00::/8, .test", "direct"),
        ("127.0.0.1", "", "direct"),
    ],
)
def test_every_client_follows_the_environment(network, monkeypatch, send, host, no_proxy, route):
    monkeypatch.setenv("NO_PROXY", no_proxy)
    send(f"https://{host}:{network.port}", network)
    assert network.routes == [route]


@pytest.mark.parametrize("send", [centre, bundle, wheel, sign_on, audit, notification])
def test_every_client_reaches_a_range_of_no_proxy_directly(network, monkeypatch, send):
    monkeypatch.setattr(proxies, "is_loopback", lambda host: False)  # the server stands for a remote one
    url = f"https://127.0.0.1:{network.port}"
    assert proxies.proxy_for(httpx.URL(url))
    monkeypatch.setenv("NO_PROXY", "fd00::/8,127.0.0.0/24")
    send(url, network)
    assert network.routes == ["direct"]


def test_the_centres_client_ignores_the_environment_unless_it_is_asked(network):
    url = f"https://{NAME}:{network.port}"
    with fl.Client(url, "token") as client, pytest.raises(UnreachableError, match="CERTIFICATE_VERIFY_FAILED"):
        client.me()
    with fl.Client(url, "token", ca=network.ca) as client:
        client.me()
    assert network.routes == ["direct"]
    with fl.Client(f"https://alias.test:{network.port}", "token") as client, pytest.raises(UnreachableError) as raised:
        client.me()
    assert "--proxy environment" in raised.value.hint


def test_a_pinned_ca_and_name_stay_the_only_trusted_ones_through_a_proxy(network, tmp_path):
    for pinned in ({"ca": certificate(tmp_path, f"DNS:{NAME}")}, {"name": "other.test"}):
        client = fl.Client(f"https://{NAME}:{network.port}", "token", proxy="environment", **pinned)
        with client, pytest.raises(UnreachableError, match="CERTIFICATE_VERIFY_FAILED"):
            client.me()
    assert not network.routes


def test_a_login_remembers_its_proxy_and_verifies_another_name_through_it(network, monkeypatch):
    monkeypatch.delenv("HTTPS_PROXY")
    login = f"server login https://alias.test:{network.port} --token-file {network.token} --ca {network.ca} --timeout 0"
    assert run([*login.split(), "--tls-name", NAME, "--proxy", network.proxy]) == 0
    network.routes.clear()
    with fl.connect() as client:
        assert client.me().name == "ada"
    assert network.routes == ["proxy"]


def test_a_command_takes_a_proxy_but_not_its_password(network, capsys):
    command = f"run list --server https://{NAME}:{network.port} --token-file {network.token} --ca {network.ca} --proxy"
    assert run([*command.split(), network.proxy.replace("//", "//ada:hunter2@")]) == 2
    assert "hunter2" not in capsys.readouterr().err
    assert not network.routes
    run([*command.split(), network.proxy])  # the server is no control plane
    assert set(network.routes) == {"proxy"}
