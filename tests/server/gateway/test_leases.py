import asyncio
import time
import types

import pytest

from fl.protocol.handshake import REVISION
from server.gateway.leases import Leases
from server.gateway.nodes import Nodes
from server.settings.gateway import GatewayConfig


@pytest.fixture
def nodes():
    return Nodes()


def add(nodes, number=1, state="active"):
    who = types.SimpleNamespace(site=f"site-{number}", node_id=number, node_public_key=b"k", state=state)
    node = nodes.of(who, b"")
    node.greet(REVISION, "")
    node.contact_at = node.signed_at = time.monotonic()
    return node


class SuperLink:
    def __init__(self):
        self.beats, self.ended, self.is_there = [], [], True

    async def beat(self, node, interval_s):
        self.beats.append((node.node_id, interval_s))
        return self.is_there

    async def end(self, node):
        self.ended.append(node.node_id)


def leases(nodes, superlink, **config):
    return Leases(GatewayConfig(**config), nodes, superlink.beat, superlink.end)


def test_a_node_that_called_gets_one_heartbeat_per_interval(nodes):
    superlink, node = SuperLink(), add(nodes)
    it = leases(nodes, superlink)
    for _ in range(5):
        asyncio.run(it.tick())
    assert superlink.beats == [(1, 30.0)]
    assert node.online_until > time.monotonic() + 50


def test_a_node_is_offline_while_its_sites_disk_is_full(nodes):
    superlink, node = SuperLink(), add(nodes)
    it = leases(nodes, superlink)
    for is_full, beats in ((False, 1), (True, 1), (True, 1), (False, 2)):
        node.is_disk_full = is_full
        asyncio.run(it.tick())
        assert (node.online_until < time.monotonic(), len(superlink.beats)) == (is_full, beats)
    assert superlink.ended == [1]


def test_the_interval_grows_with_the_number_of_nodes_so_that_the_rate_does_not(nodes):
    superlink = SuperLink()
    for number in range(1, 1001):
        add(nodes, number)
    it = leases(nodes, superlink, heartbeats_per_s=4.0)
    asyncio.run(it.tick())
    assert len(superlink.beats) <= 17  # the token bucket's burst
    assert it.interval_s == 250.0


def test_a_node_that_has_been_silent_is_offline_at_once(nodes):
    superlink, node = SuperLink(), add(nodes)
    it = leases(nodes, superlink, lost_after_s=30.0)
    asyncio.run(it.tick())
    node.contact_at -= 31
    asyncio.run(it.tick())
    asyncio.run(it.tick())
    assert superlink.ended == [1]
    node.contact_at = node.signed_at = time.monotonic()
    node.renew_at = 0
    asyncio.run(it.tick())
    assert len(superlink.beats) == 2


def test_a_node_with_an_open_long_poll_is_not_silent(nodes):
    superlink, node = SuperLink(), add(nodes)
    it = leases(nodes, superlink)
    asyncio.run(it.tick())
    node.contact_at, node.calls = node.contact_at - 100, 1
    asyncio.run(it.tick())
    assert superlink.ended == []


def test_no_heartbeat_is_sent_without_a_fresh_signature(nodes):
    superlink, node = SuperLink(), add(nodes)
    node.signed_at -= 300
    asyncio.run(leases(nodes, superlink).tick())
    assert superlink.beats == []


def test_a_node_that_deactivated_itself_stays_offline(nodes):
    superlink, node = SuperLink(), add(nodes)
    node.has_left = True
    asyncio.run(leases(nodes, superlink).tick())
    assert superlink.beats == []


def test_a_quarantined_node_is_taken_offline(nodes):
    superlink, node = SuperLink(), add(nodes)
    it = leases(nodes, superlink)
    asyncio.run(it.tick())
    node.is_quarantined = True
    asyncio.run(it.tick())
    asyncio.run(it.tick())
    assert superlink.ended == [1]
    assert len(superlink.beats) == 1


def test_a_failed_heartbeat_is_retried_after_a_few_seconds(nodes):
    superlink, node = SuperLink(), add(nodes)
    superlink.is_there = False
    it = leases(nodes, superlink)
    asyncio.run(it.tick())
    asyncio.run(it.tick())
    assert len(superlink.beats) == 1
    assert 0 < node.renew_at - time.monotonic() < 4


def test_a_thousand_sites_that_connect_together_stay_online(nodes, monkeypatch):
    clock = types.SimpleNamespace(now=1e6)
    clock.monotonic = lambda: clock.now
    for module in ("leases", "limits"):
        monkeypatch.setattr(f"server.gateway.{module}.time", clock)
    superlink, expires_at = SuperLink(), {}
    it = leases(nodes, superlink)
    for number in range(1, 1001):
        node = add(nodes, number)
        node.calls, node.signed_at = 1, float("inf")
        it.activated(node, it.interval_s)
        expires_at[number] = clock.now + 2 * it.interval_s

    async def twenty_minutes():
        for _ in range(600):
            clock.now += 2.0
            assert min(expires_at.values()) > clock.now
            await it.tick()
            while superlink.beats:
                number, interval_s = superlink.beats.pop()
                expires_at[number] = clock.now + 2 * interval_s

    asyncio.run(twenty_minutes())


def test_a_slow_heartbeat_does_not_delay_the_others(nodes):
    added, both_sent = [add(nodes, 1), add(nodes, 2)], asyncio.Barrier(2)

    async def beat(node, interval_s):
        await both_sent.wait()
        return True

    tick = Leases(GatewayConfig(), nodes, beat, None).tick()
    asyncio.run(asyncio.wait_for(tick, 30))  # noqa: TID251 (nothing else cancels it)
    assert all(node.online_until > time.monotonic() for node in added)
