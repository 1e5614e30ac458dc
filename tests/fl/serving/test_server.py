"""The model server's process: limits, token, TLS, shutdown, command lines and imports."""

import concurrent.futures
import contextlib
import dataclasses
import datetime
import http.client
import inspect
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import httpx
import pytest

from fl.errors import BusyError, ConfigError
from fl.link import certificates
from fl.serving import server as server_module
from fl.serving.__main__ import main, parse_arguments
from fl.serving.credentials import read_tokens
from fl.serving.settings import Settings
from server.commands.model import model_serve
from tests.support.artifacts import INPUTS, tabular_artifact
from tests.support.errors import raises_error
from tests.support.model_server import request, running, until

INFER = "/v2/models/ward/infer"
HEAD = b"POST /v2/models/ward/infer HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tabular_artifact(tmp_path_factory.mktemp("model") / "ward.onnx")


@contextlib.contextmanager
def stalled(server):
    """Hold the real model's runs until the block ends."""
    predictor, release = server.repository.model("ward").active.predictor, threading.Event()
    predictor.run = lambda encoded, run=predictor.run: release.wait(60) and run(encoded)
    try:
        yield
    finally:
        release.set()


def connect(server):
    return socket.create_connection(("127.0.0.1", httpx.URL(server.url).port), timeout=60)


def wait_for_queue(server, length):
    until(lambda: f"queue_length {length}.0" in server.http.get(f"{server.status_url}/metrics").text)


def test_a_full_queue_sheds_requests_without_counting_them_and_a_shutdown_answers_the_rest(model):
    with running(file=model, max_queue=2, drain_s=1000) as server, concurrent.futures.ThreadPoolExecutor() as pool:
        with stalled(server):
            queued = [pool.submit(server.http.post, INFER, json=request()) for _ in range(2)]
            wait_for_queue(server, 2)
            shed = server.http.post(INFER, json=request())
            assert (shed.status_code, shed.headers["retry-after"]) == (503, "1")
            server.stop()
            assert server.http.get("/v2/health/ready").status_code == 503
            assert server.http.get("/v2/health/live").status_code == 200
            server.stop()
            until(lambda: not server_is_listening(server))
        assert [future.result().status_code for future in queued] == [200, 200]
        counters = server.repository.status().model("ward").version(1).counters
        assert (counters.requests, counters.server_errors) == (2, 0)


def server_is_listening(server):
    with contextlib.suppress(ConnectionError), connect(server):
        return True
    return False


def test_the_bodies_in_memory_are_bounded_together(model):
    with running(file=model, max_body_mib=0.01) as server, contextlib.ExitStack() as stack:
        with stalled(server):
            body = httpx.Request("POST", server.url, json=request()).content.ljust(10_485)
            for _ in range(4):
                stack.enter_context(connect(server)).sendall(HEAD % len(body) + body)
            wait_for_queue(server, 4)
            assert "too many large requests" in server.http.post(INFER, json=request()).json()["error"]
        until(lambda: server.http.post(INFER, json=request()).status_code == 200)


def test_a_client_that_stops_sending_is_disconnected(model):
    with running(file=model, read_timeout_s=0.5) as server, contextlib.ExitStack() as stack:
        silent, in_head, in_body = (stack.enter_context(connect(server)) for _ in range(3))
        in_head.sendall((HEAD % 100)[:40])
        in_body.sendall(HEAD % 100 + b"{")
        assert silent.recv(100) == b""
        assert in_head.recv(12) == in_body.recv(12) == b"HTTP/1.1 408"
        assert server.repository.status().model("ward").version(1).counters.requests == 0


def test_connections_over_the_limit_are_refused_while_probes_succeed(model):
    with running(file=model, max_connections=2) as server:
        with connect(server), connect(server):
            assert "too many connections" in server.http.get("/v2").json()["error"]
            assert server.http.get(f"{server.status_url}/v2/health/live").status_code == 200
        until(lambda: server.http.post(INFER, json=request()).status_code == 200)


def test_with_tls_and_tokens_only_health_is_open(model, tmp_path):
    authority, certificate, key = certificates.for_loopback("model server")
    files = {"tls_cert": certificate, "tls_key": key, "token_file": b"\xef\xbb\xbfone\r\n", "status_token_file": b"two"}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    trusted = ssl.create_default_context(cadata=authority.decode())
    with (
        running(file=model, **{name: tmp_path / name for name in files}) as server,
        httpx.Client(base_url=server.url, verify=trusted, trust_env=False) as client,
    ):
        assert server.url.startswith("https://127.0.0.1:")
        assert client.get("/v2/health/ready").status_code == 200
        for value, expected in (("", (401, 401)), ("Bearer on", (401, 401)), ("Basic one", (401, 401)),
                                ("Bearer one", (200, 401)), ("bearer two", (401, 200))):  # fmt: skip
            client.headers["Authorization"] = value
            codes = {client.get(path).status_code for path in ("/v2", "/v2/models", "/v2/models/ward", "/metrics")}
            codes.add(client.post(INFER, json=request()).status_code)
            assert (*codes, client.get(f"{server.status_url}/status").status_code) == expected
        with pytest.raises(httpx.TransportError):
            client.get(server.url.replace("https", "http"))


def test_a_port_in_use_is_named(model):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(BusyError, match=r"port \d+ is in use"):
        server_module.ModelServer(Settings(file=model, port=0, status_port=taken.getsockname()[1]))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "either a model file or --models"),
        ("{model} --models {folder}", "either a model file or --models"),
        ("{folder}/absent.onnx", "no such file"),
        ("{folder}/empty", "export"),
        ("{model} --name a/b", "not valid as a model alias"),
        ("{model} --max-rows 0", "--max-rows is 0, must be at least 1"),
        ("{model} --host 0.0.0.0", "anyone on the network"),
        ("{model} --token-file {folder}/empty", "must contain one line"),
        ("{model} --token-file {folder}/absent", "cannot read the token"),
        ("{model} --tls-cert {model}", "must be given together"),
        ("{model} --tls-cert {model} --tls-key {model}", "not a matching certificate and key"),
    ],
)
def test_a_bad_command_line_is_refused_before_a_port_is_opened(model, tmp_path, monkeypatch, capsys, options, message):
    (tmp_path / "empty").touch()
    monkeypatch.setattr("fl.system.logs.log_records.configure", lambda: None)
    monkeypatch.setattr("fl.system.machine.memory.reuse_buffers", lambda: None)
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr(server_module, "_listen", lambda *_: pytest.fail("a port was opened"))
    assert main(options.format(model=model, folder=tmp_path).split()) == 2
    assert message in capsys.readouterr().err


def test_a_network_address_without_a_token_is_warned_about(model, caplog):
    settings = Settings(file=model, host="0.0.0.0", allow_unauthenticated=True, behind_tls_proxy=True)
    server_module._check_exposure(settings)
    assert [record.message.partition(":")[0] for record in caplog.records] == ["no token"]


@pytest.mark.parametrize(
    "exposed",
    [
        {"host": "0.0.0.0", "token_file": Path("token")},
        {"host": "0.0.0.0", "allow_unauthenticated": True},
        {"status_host": "0.0.0.0", "status_port": 0, "status_token_file": Path("token")},
    ],
)
def test_a_network_address_needs_tls_or_a_stated_proxy(model, exposed):
    with raises_error(ConfigError, "needs_tls"):
        server_module._check_exposure(Settings(file=model, **exposed))
    server_module._check_exposure(Settings(file=model, **exposed, behind_tls_proxy=True))


def test_both_command_lines_have_the_defaults_of_the_settings(model):
    defaults = dataclasses.asdict(Settings(file=model))
    assert dataclasses.asdict(parse_arguments([str(model)])) == defaults
    _, *options = inspect.signature(model_serve.serve).parameters.values()
    assert {option.name: option.default for option in options}.items() <= defaults.items()


@pytest.mark.parametrize("is_module", [True, False], ids=["python -m fl.serving", "fl model serve"])
def test_the_process_has_no_telemetry_and_no_heavy_imports_and_exits_cleanly(model, tmp_path, is_module):
    (tmp_path / "sitecustomize.py").write_text(
        "import atexit, os, sys\n"
        "def hook(event, arguments):\n"
        "    if event == 'import' and arguments[0].startswith('onnxruntime'):\n"
        "        print('telemetry off:', os.environ.get('ORT_DISABLE_TELEMETRY'))\n"
        "        assert os.environ.get('ORT_DISABLE_TELEMETRY') == '1'  # stops the import\n"
        "sys.addaudithook(hook)\n"
        "atexit.register(lambda: print('modules:', *sys.modules))\n"
    )
    env = {**os.environ, "PYTHONPATH": str(tmp_path), "ORT_DISABLE_TELEMETRY": "0"}
    program = ["-m", "fl.serving"] if is_module else ["-c", "from fl.cli import main; main()", "model", "serve"]
    argv = [sys.executable, *program, model, "--port", "0"]
    with subprocess.Popen(argv, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            url = re.search(r"http://127\.0\.0\.1:\d+/v2/models/ward", process.stderr.readline())[0]
            assert httpx.post(f"{url}/infer", json=request(), trust_env=False, timeout=60).status_code == 200
        finally:
            process.send_signal(signal.SIGTERM if is_module else signal.SIGINT)
            out, err = process.communicate(timeout=60)
    assert (process.returncode, err) == (0, "")
    assert "telemetry off: 1" in out
    heavy = {"torch", "flwr", "pyarrow", "pandas", "grpc", "sqlalchemy", "onnx"}
    if is_module:
        heavy |= {"cryptography", "typer", "rich", "starlette", "yaml"}
    assert not heavy & set(out.partition("modules:")[2].split())


def test_an_offer_to_upgrade_is_ignored_and_the_connection_stays_usable(model):
    with running(file=model) as server:
        plain = server.http.post(INFER, json=request())
        body = plain.request.content
        head = b"POST %s HTTP/1.1\r\nHost: a\r\nUpgrade: h2c\r\nConnection: Upgrade" % INFER.encode()
        sized = b"\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
        chunked = b"\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
        stream = head + sized + head + chunked + head + b", close" + sized
        for size in (len(stream), 1):
            with connect(server) as connection, connection.makefile("rb") as responses:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for start in range(0, len(stream), size):
                    connection.sendall(stream[start : start + size])
                connection.settimeout(20)  # before the server would close it for being idle
                received = responses.read()
            assert received.count(b"HTTP/1.1 ") == received.count(plain.content) == 3


def answer_to(server, data, *, half_close=False):
    """Send bytes, and return all that arrives until the server closes the connection."""
    with connect(server) as connection, connection.makefile("rb") as responses:
        connection.sendall(data)
        if half_close:
            connection.shutdown(socket.SHUT_WR)
        return responses.read()


@pytest.fixture(scope="module")
def plain(model):
    with running(file=model) as server:
        yield server


@pytest.mark.parametrize("version", [b"1.0", b"1.1\r\nConnection: close"])
@pytest.mark.parametrize(("name", "code"), [(b"ward", b"413"), (b"other", b"404")])
def test_a_refused_body_is_drained_before_the_connection_closes(plain, version, name, code):
    head = b"POST /v2/models/%s/infer HTTP/%s\r\nContent-Length: 18000000\r\n\r\n" % (name, version)
    assert answer_to(plain, head + bytes(18_000_000)).startswith(b"HTTP/1.1 " + code)


def test_a_client_that_has_finished_sending_gets_its_responses(plain):
    body = json.dumps(request()).encode()
    assert answer_to(plain, (HEAD % len(body) + body) * 2, half_close=True).count(b"HTTP/1.1 200") == 2
    assert answer_to(plain, HEAD % len(body) + body[:-1], half_close=True) == b""


@pytest.mark.parametrize(("hosts", "code"), [(0, b"200"), (1, b"200"), (2, b"400")])
def test_only_a_second_host_header_is_refused(plain, hosts, code):
    head = b"GET /v2 HTTP/1.1\r\n" + b"Host: a\r\n" * hosts + b"Connection: close\r\n\r\n"
    assert answer_to(plain, head).startswith(b"HTTP/1.1 " + code)


def test_a_wrong_method_is_told_the_allowed_ones(plain):
    responses = plain.http.get(INFER), plain.http.post("/v2"), plain.http.delete(f"{plain.status_url}/metrics")
    found = [(response.status_code, response.headers["allow"]) for response in responses]
    assert found == [(405, "POST"), (405, "GET, HEAD"), (405, "GET, HEAD")]


def test_a_refused_expectation_closes_the_connection_and_an_accepted_one_does_not(plain):
    head = b"POST /v2/models/%s/infer HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n"
    following, body = b"GET /v2 HTTP/1.1\r\nConnection: close\r\n\r\n", json.dumps(request()).encode()
    for size_bytes in (7, 1000):  # the following request is longer, or shorter, than the announced body
        with connect(plain) as connection, connection.makefile("rb") as responses:
            connection.sendall(head % (b"other", size_bytes))
            assert responses.readline().startswith(b"HTTP/1.1 404")
            connection.sendall(following)
            rest = responses.read()
        assert (b"connection: close" in rest, b"HTTP/1.1" in rest) == (True, False)
    with connect(plain) as connection, connection.makefile("rb") as responses:
        connection.sendall(head % (b"ward", len(body)))
        assert responses.readline().startswith(b"HTTP/1.1 100")
        connection.sendall(body + following)
        assert responses.read().count(b"HTTP/1.1 200") == 2


@pytest.mark.parametrize("idle", [3, 9])
def test_the_liveness_probe_is_answered_however_many_connections_are_idle(model, idle):
    with running(file=model, max_connections=2) as server, contextlib.ExitStack() as stack:
        for _ in range(idle):
            stack.enter_context(connect(server))
        assert answer_to(server, b"GET /v2/health/live HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 200")
        assert answer_to(server, b"GET /v2 HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 503")
        assert len(server._listeners[0].server_state.connections) <= 5


def test_an_optional_input_that_is_left_out_is_missing(tmp_path):
    inputs = (INPUTS[0], dataclasses.replace(INPUTS[1], is_optional=True))
    with running(file=tabular_artifact(tmp_path / "ward.onnx", inputs=inputs)) as server:
        left_out = server.http.post(INFER, json=request({"age": [61.0, 18.0]}))
        null = server.http.post(INFER, json=request({"age": [61.0, 18.0], "ward": [None, None]}))
        assert (left_out.status_code, left_out.json()) == (200, null.json())
        assert "missing input 'age';" in server.http.post(INFER, json=request({"ward": ["surgery"]})).json()["error"]
        assert server.http.post(INFER, json={"inputs": []}).status_code == 400


class MountedSecret:
    """A directory that is updated as the kubelet does: each file is a link through ``..data``, which is replaced."""

    def __init__(self, path, **files):
        self.path, self.files, self.updates = path, {}, 0
        self.update(**files)
        for name in files:
            (path / name).symlink_to(f"..data/{name}")

    def update(self, **files):
        self.files, self.updates = self.files | files, self.updates + 1
        (directory := self.path / f"..{self.updates}").mkdir()
        for name, content in self.files.items():
            (directory / name).write_bytes(content)
            (directory / name).chmod(0o440)
            os.utime(directory / name, (0, 0))
        (self.path / "..data_tmp").symlink_to(directory.name)
        (self.path / "..data_tmp").replace(self.path / "..data")


def test_a_certificate_that_expires_soon_is_reported_until_it_is_replaced(model, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(server_module, "POLL_S", 0.01)
    key = certificates.ec.generate_private_key(certificates.ec.SECP256R1())

    def certificate(days_left):
        ends = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days_left)
        return certificates.pem(certificates.authority(key, "a", since=ends - datetime.timedelta(days=365), until=ends))

    secret = MountedSecret(tmp_path, tls_cert=certificate(29), tls_key=certificates.private_pem(key))
    with running(file=model, **{name: tmp_path / name for name in secret.files}) as server:
        (warning,) = server.http.get(f"{server.status_url}/status").json()["problems"]
        assert "certificate expires on" in warning
        assert 'file_error{file="certificate_expiry"} 1.0' in server.http.get(f"{server.status_url}/metrics").text
        until(lambda: warning in caplog.text)
        secret.update(tls_cert=certificate(31))
        until(lambda: not server.http.get(f"{server.status_url}/status").json()["problems"])


def test_tokens_and_certificates_change_without_a_restart_and_broken_ones_are_reported(model, tmp_path, monkeypatch):
    monkeypatch.setattr(server_module, "POLL_S", 0.01)
    (old_ca, old_cert, old_key), (new_ca, new_cert, new_key) = (certificates.for_loopback(name) for name in "ab")
    secret = MountedSecret(tmp_path, token_file=b"first\nlab: second\n", tls_cert=old_cert, tls_key=old_key)

    with running(file=model, **{name: tmp_path / name for name in secret.files}) as server:

        def connection(authority):
            trusted = ssl.create_default_context(cadata=authority.decode())
            return contextlib.closing(http.client.HTTPSConnection(server.url[8:], context=trusted, timeout=60))

        def code(token, authority, opened=None):
            with contextlib.suppress(ssl.SSLCertVerificationError), connection(authority) as new:
                (opened or new).request("GET", "/v2", headers={"Authorization": f"Bearer {token}"})
                with (opened or new).getresponse() as response:
                    return response.read() and response.status
            return None

        def problems():
            return server.http.get(f"{server.status_url}/status").json()["problems"]

        with connection(old_ca) as opened:
            assert [code(token, old_ca, opened) for token in ("first", "second", "third")] == [200, 200, 401]
            secret.update(token_file=b"# ehr: first\nlab: second\npacs: third\n", tls_cert=new_cert, tls_key=new_key)
            until(lambda: code("third", new_ca) == 200)
            assert [code(token, old_ca, opened) for token in ("first", "second")] == [401, 200]
        assert code("second", old_ca) is None

        secret.update(token_file=b"lab: second\nforgotten-name\n", tls_key=old_key)
        tokens, certificate = until(lambda: len(found := problems()) == 2 and found)
        assert ("previous tokens: line 2 of" in tokens, "forgotten" in tokens) == (True, False)
        assert "not a matching certificate and key" in certificate
        assert 'file_error{file="certificate"} 1.0' in server.http.get(f"{server.status_url}/metrics").text
        assert code("third", new_ca) == 200

        secret.update(token_file=b"lab: second\n", tls_cert=old_cert)
        until(lambda: not problems())
        assert [code(token, old_ca) for token in ("second", "third")] == [200, 401]


@pytest.mark.parametrize("rest", [b"", b"# ehr: only\n"])
def test_deleting_the_last_token_revokes_it_and_admits_nobody(model, tmp_path, monkeypatch, rest):
    monkeypatch.setattr(server_module, "POLL_S", 0.01)
    secret = MountedSecret(tmp_path, token_file=b"ehr: only\n")
    with running(file=model, token_file=tmp_path / "token_file") as server:

        def code(**headers):
            return server.http.post(INFER, json=request(), headers=headers).status_code

        assert code(Authorization="Bearer only") == 200
        secret.update(token_file=rest)
        until(lambda: code(Authorization="Bearer only") == 401)
        assert [code(), code(Authorization="Bearer")] == [401, 401]
        secret.update(token_file=b"lab: new\n")
        until(lambda: code(Authorization="Bearer new") == 200)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("#a:b=", {b"#a:b=": "default"}),
        ("two words\n", {b"two words": "default"}),
        ("ehr: one\n", {b"one": "ehr", b"ehr: one": "ehr"}),  # 0.2.0 read the line as one token
        ("ehr: one\r\n\r\n#ehr: old\r\nehr:  two\r\n", {b"one": "ehr", b"two": "ehr"}),
        ("#tokens\nehr: one\n#lab:two\n", {b"one": "ehr"}),
        ("ehr: one # radiology\nlab: two\n", "has a space"),
        ("ehr: \n", "line 1 of"),
        ("ehr: one\nlab: one\n", "repeats a token"),
        ("ehr: café\n", "line 1 of"),
        ("# ehr: one\n", "must contain one line"),
    ],
)
def test_the_format_of_a_token_file(tmp_path, text, expected):
    (tmp_path / "tokens").write_bytes(text.encode())
    if isinstance(expected, dict):
        assert read_tokens(tmp_path / "tokens") == expected
    else:
        with pytest.raises(ConfigError, match=expected):
            read_tokens(tmp_path / "tokens")


def test_the_access_log_names_the_token_and_nothing_that_the_client_chose(model, tmp_path, monkeypatch):
    monkeypatch.setattr("fl.serving.access_log.MAX_BYTES", 700)
    (tmp_path / "tokens").write_text("ehr: s3cret\nlab: other\n")
    with running(file=model, token_file=tmp_path / "tokens", access_log=tmp_path / "access") as server:
        server.http.post(INFER, json=request(), headers={"Authorization": "Bearer Meier"})
        server.http.headers["Authorization"] = "Bearer s3cret"
        server.http.post(f"{INFER}?patient=Meier", json=request({"age": [1.0, 2.0], "ward": ["Meier"] * 2}, id="Meier"))
        for path in ("/v2/health/live", "/v2/models/Meier", "/Meier", "/v2/models/ward/versions/Meier"):
            server.http.get(path)
    files = [tmp_path / "access.1", tmp_path / "access"]
    text = "".join(path.read_text() for path in files)
    keys = ("client", "token", "route", "model", "version", "status", "rows")
    assert [tuple(map(json.loads(line).get, keys)) for line in text.splitlines()] == [
        ("127.0.0.1", "", "infer", "ward", 0, 401, 0),
        ("127.0.0.1", "ehr", "infer", "ward", 1, 200, 2),
        ("127.0.0.1", "ehr", "metadata", "", 0, 404, 0),
        ("127.0.0.1", "ehr", "", "", 0, 404, 0),
        ("127.0.0.1", "ehr", "metadata", "ward", 0, 404, 0),
    ]
    assert not re.search("Meier|s3cret", text)
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}


def test_a_full_disk_is_reported_once_and_fails_no_request(model, caplog):
    with running(file=model, access_log=Path("/dev/full")) as server:
        assert [server.http.post(INFER, json=request()).status_code for _ in range(3)] == [200] * 3
        assert "No space left" in server.http.get(f"{server.status_url}/status").json()["problems"][0]
    assert caplog.text.count("cannot write the access log") == 1
