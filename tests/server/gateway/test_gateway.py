"""The gateway in front of a real SuperLink, with a scripted site."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fl.link import link_pb2 as link
from server.flower.certificates import private_pem
from tests.support.centre import ec
from tests.support.gateway.player import Player, Refused, hello, player
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, pytest.mark.timeout(600)]


def status_of(centre, name):
    return {node.name: node.status for node in centre.control.nodes()}[name]


@pytest.mark.extended
def test_a_restarted_site_is_accepted_again_and_stays_online(running):
    """SuperLink alone refuses the node for a minute."""
    name = running.pair[0]
    with player(running, name) as site:
        site.activate()
        assert site.activate() == site.node_id  # as after a power cut: the node never deactivated
        assert status_of(running, name) == "online"


def test_a_long_poll_keeps_a_node_online_and_a_silent_one_is_offline_until_it_calls(running):
    polling, silent = running.pair
    with running.channel(polling) as channel, ThreadPoolExecutor() as pool:
        site = Player(running.sites[polling], channel).greeted()
        site.activate()
        poll = pool.submit(site.pull, hold_s=25.0)
        with player(running, silent) as other:
            other.activate()
            assert status_of(running, silent) == "online"
        wait_until(lambda: status_of(running, silent) == "offline", 30)  # lost_after_s is 5 here
        assert status_of(running, polling) == "online"
        site.pull(hold_s=0.0)
        assert poll.result() == []
    with player(running, silent) as other:
        other.heartbeat()  # the SuperNode never noticed
        wait_until(lambda: status_of(running, silent) == "online", 30)


def test_a_quarantined_site_stays_connected_and_gets_no_work(running):
    name = running.pair[0]
    with player(running, name) as site:
        site.activate()
        wait_until(lambda: status_of(running, name) == "online")
        running.sites[name].state = "quarantined"
        running.gateway.changed()
        assert site.heartbeat()
        wait_until(lambda: status_of(running, name) == "offline")
        assert site.pull(hold_s=0.0) == []
        assert site.stub.Hello(hello()).state == "quarantined"
        assert site.activate() == site.node_id
        with pytest.raises(Refused, match="is quarantined"):
            site.fab(run_id=1)
        running.sites[name].state = "active"
        running.gateway.changed()
        site.heartbeat()
        wait_until(lambda: status_of(running, name) == "online")


def test_a_supernode_with_a_stale_node_id_is_made_to_restart(running):
    with player(running, running.pair[0]) as site:
        site.activate()
        site.node.node_id += 1
        for ask in (site.heartbeat, site.pull):
            with pytest.raises(Refused) as caught:
                ask()
            assert caught.value.args[0] == 401
        site.node.node_id = site.activate()
        assert site.heartbeat()


def test_an_hour_of_clock_skew_is_reported(running):
    import datetime

    with player(running, running.pair[0]) as site:
        reply = site.stub.Hello(hello(clock_s=time.time() + 3600))
        assert "clock is 3600 s ahead of" in reply.message
        assert reply.clock_s <= site.stub.Report(link.SiteReport(json="{}")).clock_s <= time.time()
        late = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=1)
        with pytest.raises(Refused, match=r"created 36.. s ago by the centre's clock; check both clocks"):
            site.activate(signature=site.site.signature(at=late))


def test_a_new_certificate_of_the_gateway_is_used_without_a_restart(running):
    home, name = running.home, running.pair[0]
    with player(running, name) as site:
        assert site.stub.Hello(hello()).site == name
    before = presented(running, name)
    key = ec.generate_private_key(ec.SECP256R1())
    (home / "gateway" / "server.key").write_bytes(private_pem(key))
    (home / "gateway" / "server.crt").write_bytes(running.authority.issue(key))
    wait_until(lambda: presented(running, name) != before, 20)
    with player(running, name) as site:
        assert site.stub.Hello(hello()).site == name


def presented(running, name):
    import socket
    import ssl

    from fl.link.identity import GATEWAY_NAME
    from tests.support.gateway.tls import context

    host, _, port = running.address.rpartition(":")
    plain = socket.create_connection((host, int(port)), timeout=10)
    with (
        plain,
        context(ssl.TLSVersion.TLSv1_3, running.sites[name]).wrap_socket(plain, server_hostname=GATEWAY_NAME) as spoken,
    ):
        return spoken.getpeercert(binary_form=True)
