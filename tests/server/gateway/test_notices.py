"""Both ends of the notification channel between ServerApps and the gateway, over a real Unix socket."""

import asyncio
import socket
import threading
from types import SimpleNamespace

import pytest

from fl.flower.grid.gateway_client import GatewayClient
from fl.system.machine.portable import socket_name
from server.gateway.notices import Notices
from tests.support.waiting import wait_until


class Gateway:
    """The gateway's end, in a thread."""

    def __init__(self, path):
        self.path, self.announced, self.changes = path, [], []
        router = SimpleNamespace(announce_run=self.announced.append)
        self.notices = Notices(lambda: self.changes.append(1), dict, router)
        ready = threading.Event()

        async def serve():
            self.loop, self.end = asyncio.get_running_loop(), asyncio.Event()
            server = await self.notices.serve(path)
            ready.set()
            await self.end.wait()
            server.close()

        self.thread = threading.Thread(target=lambda: asyncio.run(serve()))
        self.thread.start()
        assert ready.wait(10)

    def close(self):
        self.loop.call_soon_threadsafe(self.end.set)
        self.thread.join(10)


@pytest.fixture
def gateway(tmp_path):
    made = Gateway(tmp_path / "gateway.sock")
    yield made
    made.close()


def test_a_run_can_request_the_training_windows(gateway):
    gateway.notices.set_training_windows("berlin", ((100.0, 200.0), (300.0, 400.0)))
    gateway.notices.set_training_windows("porto", ((100.0, 200.0),))
    gateway.notices.set_training_windows("porto", None)
    assert GatewayClient(gateway.path).hours() == {"berlin": ((100.0, 200.0), (300.0, 400.0))}
    assert GatewayClient(None).hours() == {}
    assert GatewayClient(gateway.path.with_name("nobody")).hours() == {}


def test_a_notice_for_many_sites_is_split_into_several_lines(gateway):
    sites = [f"site-{number}" for number in range(25_000)]
    GatewayClient(gateway.path).announce_run(sites)
    wait_until(lambda: len(gateway.announced) == 3)
    assert [site for line in gateway.announced for site in line] == sites


def test_a_gateway_that_comes_later_is_found(tmp_path):
    client = GatewayClient(tmp_path / "gateway.sock")
    client.announce_run(["lost"])
    made = Gateway(client.path)
    client.announce_run(["berlin"])
    wait_until(lambda: made.announced == [["berlin"]])
    made.close()


def test_a_command_can_report_a_registry_change(gateway):
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as command:
        with socket_name(gateway.path) as name:
            command.connect(name)
        command.sendall(b'{"changed": true}\n')
        wait_until(lambda: gateway.changes == [1])


@pytest.mark.parametrize("line", [b"nonsense\n", b"[]\n", b'{"changed": 1}\n', b'{"mail": "x"}\n', b"x" * 2_000_000])
def test_an_invalid_line_ends_only_its_own_connection(gateway, line):
    gateway.notices.set_has_approvals("berlin", True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as bad:
        with socket_name(gateway.path) as name:
            bad.connect(name)
        bad.settimeout(10)
        try:
            bad.sendall(line)
            assert bad.recv(10) == b""
        except ConnectionError:
            pass
    assert GatewayClient(gateway.path).with_approvals() == ["berlin"]


def test_the_socket_is_for_its_owner_only(gateway):
    assert gateway.path.stat().st_mode & 0o777 == 0o600
