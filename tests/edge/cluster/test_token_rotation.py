"""A runner's client of the API server outlives its service account's token."""

import datetime
import http.server
import json
import ssl
import threading
import types

from kubernetes.config import incluster_config

from edge.cluster.api import ApiServer
from fl.link import certificates


class EchoToken(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.dumps({"token": self.headers["Authorization"].split()[-1]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def test_each_rotated_token_is_used(tmp_path, monkeypatch):
    for name, content in zip(("ca", "certificate", "key"), certificates.for_loopback("api"), strict=True):
        (tmp_path / name).write_bytes(content)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
    now = datetime.datetime.now()
    clock = types.SimpleNamespace(datetime=types.SimpleNamespace(now=lambda: now), timedelta=datetime.timedelta)
    monkeypatch.setattr(incluster_config, "datetime", clock)
    monkeypatch.setattr(incluster_config, "SERVICE_TOKEN_FILENAME", str(tmp_path / "token"))
    monkeypatch.setattr(incluster_config, "SERVICE_CERT_FILENAME", str(tmp_path / "ca"))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    (tmp_path / "token").write_text("first")

    with http.server.HTTPServer(("127.0.0.1", 0), EchoToken) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        api = ApiServer(60, retries=False)
        for token in ("first", "second", "third"):
            (tmp_path / "token").write_text(token)
            now += datetime.timedelta(minutes=2)
            threading.Thread(target=server.handle_request, daemon=True).start()
            assert api.request("GET", "/version") == {"token": token}
        api.close()
