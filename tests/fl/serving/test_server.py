"""The model server's process: limits, token, TLS, shutdown, command lines and imports."""

import concurrent.futures
import contextlib
import dataclasses
import inspect
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import threading

import httpx
import pytest

from fl.errors import BusyError
from fl.link import certificates
from fl.serving import server as server_module
from fl.serving.__main__ import main, parse_arguments
from fl.serving.settings import Settings
from server.commands.model import model_serve
from tests.support.artifacts import tabular_artifact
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
    monkeypatch.setattr("fl.system.memory.reuse_buffers", lambda: None)
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr(server_module, "_listen", lambda *_: pytest.fail("a port was opened"))
    assert main(options.format(model=model, folder=tmp_path).split()) == 2
    assert message in capsys.readouterr().err


def test_a_network_address_without_token_or_tls_is_warned_about(model, caplog):
    server_module._check_exposure(Settings(file=model, host="0.0.0.0", allow_unauthenticated=True))
    assert [record.message.partition(":")[0] for record in caplog.records] == ["no token", "no TLS"]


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
                received = responses.read()
            assert received.count(b"HTTP/1.1 ") == received.count(plain.content) == 3
