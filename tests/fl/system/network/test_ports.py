import contextlib
import socket

import pytest

from fl.errors import BusyError
from fl.system.network import ports


def test_chosen_ports_are_free():
    assert ports.is_free(ports.free_port())


def test_a_port_without_a_reservation_needs_no_socket_option():
    port = ports.free_port()
    with socket.socket() as server:
        server.bind(("127.0.0.1", port))
        assert server.getsockname()[1] == port


@pytest.mark.parametrize("reserve", [False, True])
def test_a_reserved_port_is_not_chosen_again_while_its_server_starts(monkeypatch, reserve):
    port = ports.free_port(reserve=True)
    monkeypatch.setattr(ports, "PORT_RANGE", range(port, port + 1))
    with pytest.raises(BusyError, match="no free port"):
        ports.free_port(reserve=reserve)
    assert not ports.accepts_connections("127.0.0.1", port)
    assert ports.check_port(port) == port
    with socket.create_server(("127.0.0.1", port)):
        assert ports.accepts_connections("127.0.0.1", port)


def test_a_port_in_use_is_refused_with_a_hint():
    with contextlib.closing(socket.socket()) as server:
        server.bind(("127.0.0.1", 0))
        server.listen()
        port = server.getsockname()[1]
        assert ports.accepts_connections("127.0.0.1", port)
        with pytest.raises(BusyError, match=f"port {port} is in use") as caught:
            ports.check_port(port)
    assert "--port" in caught.value.hint
    assert ports.check_port(port) == port
    assert not ports.accepts_connections("127.0.0.1", port)
