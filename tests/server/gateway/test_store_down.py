"""While the store is unavailable, the gateway makes sites retry instead of rejecting them, and logs that once."""

import dataclasses
import logging
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import httpx
import pytest

from fl.system.network import ports
from server.gateway import process, store_access
from server.store import postgres as driver
from server.store.backends import VARIABLE
from tests.support import members
from tests.support.gateway import player
from tests.support.gateway.tls import stub_of
from tests.support.postgres import PostgresServer, programs
from tests.support.waiting import wait_until


def hello(joined, port):
    """The first call of a site's link."""
    with stub_of(joined, port) as stub:
        return stub.Hello(player.hello(), timeout=60)


def code_of(joined, port):
    with pytest.raises(grpc.RpcError) as caught:
        hello(joined, port)
    return caught.value.code()


@pytest.mark.extended
def test_sites_retry_during_a_postgresql_outage_and_a_revocation_holds_afterwards(tmp_path, monkeypatch, caplog):
    if programs() is None:
        pytest.skip("no PostgreSQL is installed")
    server = PostgresServer()
    try:
        monkeypatch.setenv(VARIABLE, server.database())
        centre = members.make_centre(tmp_path / "home")
        centre.refresh()
        stays, goes = members.join(centre, "berlin"), members.join(centre, "potsdam")
        with members.running_gateway(centre) as port:
            assert hello(stays, port).site == "berlin"
            assert hello(goes, port).site == "potsdam"
            centre.registry.revoke("potsdam", "sold")
            server.stop()
            caplog.clear()
            for site in (stays, goes) * 5:
                assert code_of(site, port) is grpc.StatusCode.UNAVAILABLE
            lines = {record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR}
            assert 1 <= len(lines) <= 2, lines  # it was cut off in the middle, and then could not be reached
            assert all(line.startswith("cannot use PostgreSQL fedfleet") for line in lines)
            assert sum(record.levelno >= logging.ERROR for record in caplog.records) == len(lines)
            server.start()
            assert hello(stays, port).site == "berlin"
            assert code_of(goes, port) is grpc.StatusCode.PERMISSION_DENIED
        centre.close()
    finally:
        server.end()


def probe(address, path):
    try:
        return httpx.get(f"http://{address}{path}", timeout=20, trust_env=False)
    except httpx.ConnectError:
        return None


@pytest.fixture
def centre(postgres, tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, postgres.database())
    made = members.make_centre(tmp_path / "home")
    made.refresh()
    yield made
    made.close()


@pytest.fixture
def gateways(monkeypatch):
    """The gateways that ``members.running_gateway`` creates."""
    made = []
    monkeypatch.setattr(members, "Gateway", lambda *a, **k: made.append(process.Gateway(*a, **k)) or made[-1])
    return made


@pytest.mark.extended
def test_a_hung_postgresql_fails_calls_and_readiness_but_not_liveness(postgres, centre, gateways, monkeypatch):
    stays, goes, new = (members.join(centre, site) for site in ("berlin", "potsdam", "halle"))
    health = f"127.0.0.1:{ports.free_port()}"
    with members.running_gateway(centre, health=health) as port:
        assert (hello(stays, port).site, hello(goes, port).site) == ("berlin", "potsdam")
        assert probe(health, "/ready").json()["store"] is True
        centre.registry.revoke("potsdam", "sold")
        node = next(node for node in gateways[0].nodes if node.site == "berlin")
        with postgres.frozen(), monkeypatch.context() as patch, ThreadPoolExecutor(30) as pool:
            patch.setattr(store_access, "LOOKUP_S", 1.0)
            hung_at = time.monotonic()
            codes = pool.map(lambda site: code_of(site, port), (stays, goes, new) * 10)
            centre.home.notify_gateway()
            assert probe(health, "/live").status_code == 200
            assert set(codes) == {grpc.StatusCode.UNAVAILABLE}
            assert probe(health, "/ready").json()["store"] is False
            assert node.contact_at > hung_at  # the outage does not count against the site
        assert hello(stays, port).site == "berlin"
        assert hello(new, port).site == "halle"
        assert code_of(goes, port) is grpc.StatusCode.PERMISSION_DENIED
        assert probe(health, "/ready").json()["store"] is True
        wait_until(lambda: [node.site for node in gateways[0].nodes if node.is_quarantined] == ["potsdam"], 20)


@pytest.mark.extended
def test_hung_connections_are_replaced_and_a_revocation_needs_no_notification(postgres, centre, gateways, monkeypatch):
    monkeypatch.setattr(driver, "PING_S", 1.0)
    stays, goes = members.join(centre, "berlin"), members.join(centre, "potsdam")
    with members.running_gateway(centre) as port:
        assert (hello(stays, port).site, hello(goes, port).site) == ("berlin", "potsdam")
        with postgres.frozen(accepts_connections=True):
            centre.registry.revoke("potsdam", "sold")
            assert hello(stays, port).site == "berlin"
            wait_until(lambda: [node.site for node in gateways[0].nodes if node.is_quarantined] == ["potsdam"], 20)
            assert code_of(goes, port) is grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.extended
def test_a_gateway_that_starts_during_an_outage_answers_probes_and_then_frees_their_port(postgres, centre, monkeypatch):
    health = f"127.0.0.1:{ports.free_port()}"
    config = centre.config
    centre.home.write_config(dataclasses.replace(config, gateway=dataclasses.replace(config.gateway, health=health)))
    monkeypatch.setattr(process, "PROBES_AFTER_S", 0.0)
    postgres.stop()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(process._wait_for_store, centre.home)
        try:
            wait_until(lambda: probe(health, "/live"), 20)
            assert (probe(health, "/live").status_code, probe(health, "/ready").status_code) == (200, 503)
        finally:
            postgres.start()
        waiting.result()
    assert probe(health, "/live") is None
