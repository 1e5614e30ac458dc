"""The gateway reports a site as offline when its connection is gone, and only then."""

import pytest

from fl.link import link_pb2 as link
from server.gateway import presence
from tests.support.gateway.direct import DirectCentre
from tests.support.waiting import wait_until


@pytest.fixture
def centre(tmp_path, monkeypatch):
    monkeypatch.setattr(presence, "TICK_S", 0.01)
    with DirectCentre(tmp_path) as made:
        yield made


def wait_for_ticks(centre, monkeypatch):
    ticks = []
    monkeypatch.setattr(centre.registry, "heartbeat", lambda: ticks.append(1))
    wait_until(lambda: len(ticks) > 3)


@pytest.mark.parametrize("opens", [True, False], ids=["with an open stream", "without a call"])
def test_a_site_is_offline_from_the_end_of_its_connection_until_its_next_call(centre, monkeypatch, opens):
    monkeypatch.setattr(presence, "GRACE_S", 0.0)
    site = centre.add_site()
    with centre.link(site, opens=opens):
        wait_for_ticks(centre, monkeypatch)
        assert centre.registry.offline == set()
    wait_until(lambda: centre.registry.offline == {site.site})
    centre.link(site, opens=opens).stub.Trust(link.TrustRequest())
    wait_until(lambda: not centre.registry.offline)


def test_a_reconnection_within_the_grace_period_is_not_an_outage(centre, monkeypatch):
    monkeypatch.setattr(presence, "GRACE_S", 600.0)
    centre.link().close()
    wait_for_ticks(centre, monkeypatch)
    assert centre.registry.offline == set()
