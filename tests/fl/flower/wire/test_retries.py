"""Which failures Flower's HTTP clients retry once they are patched."""

import contextlib
import signal
import socket
import ssl
import threading

import httpx
import pytest
from flwr.proto.runtime_pb2 import PullTaskInputRequest
from flwr.supercore.protobuf.translation import PROTOBUF_REQUEST_TYPES
from flwr.supercore.retry import http_retry

from fl.flower.wire.lease import HEARTBEAT
from fl.flower.wire.retries import ACQUIRE_TASK, MAX_POLL_RETRIES, PULL_TASK_INPUT, retry_cut_connections
from server.flower import certificates

TRIES = 3


def hang_up(connection, context):
    connection.recv(65536)


def stay_silent(connection, context):
    while connection.recv(65536):
        pass


def shake_hands(connection, context):
    context.wrap_socket(connection, server_side=True).close()


@contextlib.contextmanager
def serving(files, answer):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)

    def serve():
        with contextlib.suppress(OSError):  # the listener was shut down
            while connection := listener.accept()[0]:
                with connection, contextlib.suppress(OSError):
                    answer(connection, context)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=serve)).start()
        try:
            yield f"https://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def tries(url, ca, timeout_s):
    """Return how often a new client of Flower makes a call that always fails."""
    invoker, made = http_retry.make_simple_http_retry_invoker(), []
    invoker.max_tries, invoker.wait_function = TRIES, lambda seconds: None

    def call():
        made.append(url)
        httpx.get(url, verify=ssl.create_default_context(cafile=ca), timeout=timeout_s, trust_env=False)

    with pytest.raises(httpx.TransportError):
        invoker.invoke(call)
    return len(made)


@pytest.mark.parametrize(
    ("answer", "timeout_s", "expected"), [(hang_up, 30, TRIES), (stay_silent, 0.1, TRIES), (shake_hands, 30, 1)]
)
def test_a_cut_connection_is_retried_and_a_wrong_certificate_is_not(answer, timeout_s, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(http_retry, "RetryInvoker", http_retry.RetryInvoker)  # restores it afterwards
    retry_cut_connections()
    with serving(certificates.create(tmp_path / "server"), answer) as url:
        assert tries(url, certificates.create(tmp_path / "other").ca, timeout_s) == expected


@pytest.fixture
def invoker(monkeypatch):
    """A patched invoker, for which Flower's SIGINT to its own process raises ``InterruptedError``."""

    def interrupt(*_):
        raise InterruptedError

    monkeypatch.setattr(http_retry, "RetryInvoker", http_retry.RetryInvoker)
    retry_cut_connections()
    patched = http_retry.make_simple_http_retry_invoker()
    patched.wait_function = lambda seconds: None
    previous = signal.signal(signal.SIGINT, interrupt)
    yield patched
    signal.signal(signal.SIGINT, previous)


def refused_call(path, times):
    """Return a call that gets status 401 this many times, and then succeeds."""
    request = httpx.Request("POST", f"https://127.0.0.1{path}")
    statuses = iter([401] * times + [200])
    return lambda: httpx.Response(next(statuses), request=request).raise_for_status()


def test_the_executor_survives_any_number_of_clock_steps(invoker):
    for _ in range(3):
        assert invoker.invoke(refused_call(ACQUIRE_TASK, MAX_POLL_RETRIES)).is_success


@pytest.mark.parametrize(("path", "times"), [(ACQUIRE_TASK, MAX_POLL_RETRIES + 1), (HEARTBEAT, 1)])
def test_a_wrong_secret_or_a_revoked_token_still_ends_the_process(invoker, path, times):
    with pytest.raises(InterruptedError):
        invoker.invoke(refused_call(path, times))


def test_the_route_of_a_serverapps_input_is_flowers():
    assert PROTOBUF_REQUEST_TYPES["POST", PULL_TASK_INPUT] is PullTaskInputRequest
