"""The gateway keeps one link for each site, and tells a cloned identity from a restart."""

import contextlib
import json

import grpc
import pytest

from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc, report
from server.gateway import duplicates, presence
from tests.support.centre import channel
from tests.support.gateway.direct import WAIT_S, DirectCentre
from tests.support.gateway.player import hello
from tests.support.waiting import wait_until

RETRY, REFUSED = grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED
DUPLICATE = "another machine uses this site's identity"


@pytest.fixture
def centre(tmp_path, monkeypatch):
    monkeypatch.setattr(presence, "TICK_S", 0.01)
    monkeypatch.setattr(duplicates, "TICK_S", 0.01)
    monkeypatch.setattr(duplicates, "ALIVE_S", 600.0)
    with DirectCentre(tmp_path) as made:
        yield made


class Link(contextlib.ExitStack):
    """A link process. Like those of all releases, it opens a new connection for each ``Hello``."""

    def __init__(self, centre, site, instance):
        super().__init__()
        self.centre, self.site, self.instance = centre, site, instance
        centre.enter_context(self)

    def hello(self, metadata=None):
        """Return the status of a refusal; ``None`` if the link is admitted."""
        files = self.site.authorities_file, self.site.key_file, self.site.chain_file
        self.connection = self.enter_context(channel(self.centre.gateway.address, *files))
        self.stub = link_pb2_grpc.LinkStub(self.connection)
        request = hello(instance=self.instance)
        try:
            self.stub.Hello(request, timeout=WAIT_S, metadata=metadata)
        except grpc.RpcError as err:
            self.details = err.details()
            is_marked = ("fl-duplicate", "1") in err.trailing_metadata()
            assert is_marked == self.details.startswith(DUPLICATE)
            self.close()
            return err.code()
        return None

    def report(self):
        """Return the centre's message."""
        reply = self.stub.Report(link.SiteReport(json=report.SiteReport(run_id=7).to_json()), timeout=WAIT_S)
        assert reply.has_duplicate == reply.message.startswith(DUPLICATE)
        return reply.message


def stored(centre):
    return report.from_json(centre.registry.reports[-1][1])


def pair(centre):
    site = centre.add_site()
    first, second = Link(centre, site, "first"), Link(centre, site, "second")
    assert (first.hello(), first.report()) == (None, "")
    return first, second


def test_a_lasting_second_link_is_refused_and_reported_until_it_stops(centre, monkeypatch, caplog):
    original, copy = pair(centre)
    assert (copy.hello(), original.report(), stored(centre).duplicate) == (RETRY, "", None)
    monkeypatch.setattr(duplicates, "CONFIRM_S", 0.0)
    assert copy.hello() == REFUSED
    assert copy.details.startswith(DUPLICATE)
    assert (stored(centre).duplicate[0], stored(centre).run_id) == ("127.0.0.1", 7)
    assert original.report().startswith(f"{DUPLICATE}, from 127.0.0.1")
    assert stored(centre).duplicate
    assert f"site {copy.site.site} runs on two machines" in caplog.text

    monkeypatch.setattr(duplicates, "FORGET_S", 0.0)
    assert copy.hello() == REFUSED
    wait_until(lambda: stored(centre).duplicate is None)
    assert original.report() == ""


def test_a_duplicate_takes_over_only_when_the_site_is_offline(centre, monkeypatch):
    monkeypatch.setattr(duplicates, "CONFIRM_S", 0.0)
    monkeypatch.setattr(presence, "GRACE_S", 600.0)
    original, copy = pair(centre)
    assert copy.hello() == REFUSED
    original.close()
    assert copy.hello() == REFUSED
    restarted = Link(centre, original.site, "restarted")
    wait_until(lambda: restarted.hello() is None)
    assert copy.hello() == REFUSED

    restarted.close()
    monkeypatch.setattr(presence, "GRACE_S", 0.0)
    wait_until(lambda: centre.registry.offline)
    assert copy.hello() == REFUSED  # the other machine may be rebooting
    monkeypatch.setattr(duplicates, "TAKEOVER_S", 0.0)
    assert (copy.hello(), copy.report(), stored(centre).duplicate) == (None, "", None)


def test_a_pod_that_overlaps_with_its_predecessor_is_not_reported(centre, monkeypatch):
    monkeypatch.setattr(duplicates, "CONFIRM_S", 600.0)
    predecessor, successor = pair(centre)
    assert (successor.hello(), successor.hello(), predecessor.report()) == (RETRY, RETRY, "")
    predecessor.close()
    wait_until(lambda: successor.hello() is None)
    assert successor.report() == ""
    assert not [text for _, text in centre.registry.reports if json.loads(text)["duplicate"]]


def test_a_restarted_site_replaces_a_silent_connection(centre, monkeypatch):
    monkeypatch.setattr(duplicates, "ALIVE_S", 0.05)
    monkeypatch.setattr(duplicates, "CONFIRM_S", 600.0)
    old, new = pair(centre)
    states = []
    old.connection.subscribe(states.append)
    wait_until(lambda: new.hello() is None)
    wait_until(lambda: states and states[-1] != grpc.ChannelConnectivity.READY)
    assert (new.report(), stored(centre).duplicate) == ("", None)


def test_a_link_may_open_a_second_connection_as_after_a_renewal(centre):
    original, _ = pair(centre)
    assert (original.hello(), original.report()) == (None, "")


def test_a_refused_link_does_not_take_over_when_the_gateway_restarts(centre):
    original, copy = pair(centre)
    centre.restart()
    assert copy.hello(metadata=[("fl-duplicate", "1")]) == REFUSED
    assert original.hello() is None
    assert original.report().startswith(DUPLICATE)
    assert not centre.registry.offline
