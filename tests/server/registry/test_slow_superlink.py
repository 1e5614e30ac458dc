"""The gateway's heartbeat does not depend on SuperLink."""

import threading

from server.registry import registrar
from server.store.tables import GatewayHeartbeat
from tests.support import members
from tests.support.waiting import wait_until


def test_the_gateways_heartbeat_is_stored_while_superlink_does_not_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(registrar, "TICK_S", 0.01)
    monkeypatch.setattr(registrar, "FLUSH_EVERY_S", 0.01)
    called = threading.Event()
    awake = threading.Event()

    def connect():
        called.set()
        awake.wait()
        return members.SuperLinkNodes()

    def has_heartbeat():
        with centre.registry.store.read() as session:
            return session.query(GatewayHeartbeat).count() == 1

    with registrar.Registrar(members.copy_home(tmp_path / "home"), connect=connect) as centre:
        try:
            assert called.wait(60)
            assert not has_heartbeat()
            centre.heartbeat()
            wait_until(has_heartbeat)
        finally:
            awake.set()
