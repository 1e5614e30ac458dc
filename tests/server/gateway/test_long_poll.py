"""Long polls against a fake SuperLink that counts requests, with a real event loop and generous timeouts.

Each scenario chooses whether the gateway can read SuperLink's database of pending messages.
"""

import asyncio
import contextlib
import types

import pytest

from fl.errors import RefusedError, StorageError
from server.gateway.superlink.long_poll import CHECK_INTERVAL_S, LongPolls, Polled, RoundRobin
from server.settings.gateway import GatewayConfig


class Counting:
    """A fake SuperLink that delivers each node's message once and records which nodes were polled."""

    def __init__(self, *, noticed=False, readable=True):
        self.mail, self.asked, self.noticed, self.status = {}, [], noticed, 200
        self.readable, self.looks = readable, 0

    async def ask(self, node):
        self.asked.append(node.node_id)
        await asyncio.sleep(0)
        body = self.mail.pop(node.node_id, b"") if self.status == 200 else b""
        return Polled(self.status, body, has_message=bool(body), is_noticed=self.noticed)

    def undelivered(self):
        self.looks += 1
        if not self.readable:
            raise StorageError("cannot read state.db: it is elsewhere")
        return set(self.mail)


def node(number):
    return types.SimpleNamespace(node_id=number)


@contextlib.asynccontextmanager
async def long_polls(superlink, **config):
    box = LongPolls(GatewayConfig(**config), superlink.ask, superlink.undelivered)
    task = asyncio.create_task(box.run())
    yield box
    task.cancel()


async def until(condition, timeout_s=20):
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.01)


both_ways = pytest.mark.parametrize("readable", [True, False], ids=["database", "round-robin"])


@both_ways
def test_a_pending_message_is_returned_to_a_long_poll(readable):
    async def scenario():
        superlink = Counting(readable=readable)
        superlink.mail[1] = b"hello"
        async with long_polls(superlink) as box:
            return await box.wait(node(1), 20)

    assert asyncio.run(scenario()).body == b"hello"


def test_a_long_poll_returns_empty_after_its_hold_time():
    async def scenario():
        async with long_polls(Counting()) as box:
            began = asyncio.get_running_loop().time()
            answer = await box.wait(node(1), 0.5)
            return answer, asyncio.get_running_loop().time() - began, box.waiting

    answer, took_s, waiting = asyncio.run(scenario())
    assert (answer.status, answer.body, waiting) == (200, b"", 0)
    assert took_s >= 0.45


@both_ways
def test_a_notice_immediately_polls_exactly_the_nodes_that_it_names(readable):
    async def scenario():
        superlink = Counting(noticed=True, readable=readable)
        # The rates are so low that no round-robin poll follows the first one.
        async with long_polls(superlink, polls_per_s=0.001, busy_polls_per_s=0.001) as box:
            waits = {number: asyncio.create_task(box.wait(node(number), 60)) for number in range(50)}
            await until(lambda: box.waiting == 50 and (readable or superlink.asked))
            superlink.asked.clear()
            superlink.mail |= {7: b"seven", 11: b"eleven"}
            box.notice([7, 11])
            async with asyncio.timeout(5):
                answers = [await waits[7], await waits[11]]
            asked = sorted(superlink.asked)
            for wait in waits.values():
                wait.cancel()
            return answers, asked

    answers, asked = asyncio.run(scenario())
    assert [answer.body for answer in answers] == [b"seven", b"eleven"]
    assert asked == [7, 11]


@both_ways
def test_a_notice_for_a_node_that_does_not_wait_yet_is_kept_for_it(readable):
    async def scenario():
        superlink = Counting(noticed=True, readable=readable)
        async with long_polls(superlink, polls_per_s=0.001, busy_polls_per_s=0.001) as box:
            await box.wait(node(1), 0.1)
            superlink.mail[1] = b"later"
            box.notice([1])
            async with asyncio.timeout(5):
                return await box.wait(node(1), 30)

    assert asyncio.run(scenario()).body == b"later"


def test_idle_nodes_are_not_polled_while_the_database_is_readable():
    async def scenario():
        superlink = Counting()
        async with long_polls(superlink) as box:
            waits = {number: asyncio.create_task(box.wait(node(number), 60)) for number in range(1000)}
            await until(lambda: superlink.looks >= 3)
            assert superlink.asked == []
            superlink.mail |= {7: b"seven", 11: b"eleven"}  # without a notice
            async with asyncio.timeout(5):
                answers = [await waits[7], await waits[11]]
            for wait in waits.values():
                wait.cancel()
            return answers, sorted(superlink.asked)

    answers, asked = asyncio.run(scenario())
    assert [answer.body for answer in answers] == [b"seven", b"eleven"]
    assert asked == [7, 11]


def test_an_unreadable_database_is_logged_once_and_used_again_later(caplog):
    async def scenario():
        superlink = Counting(readable=False)
        async with long_polls(superlink, polls_per_s=0.001, busy_polls_per_s=0.001) as box:
            await until(lambda: superlink.looks >= 3)
            superlink.readable = True
            superlink.mail |= dict.fromkeys(range(20), b"mail")
            async with asyncio.timeout(5):
                return [(await box.wait(node(number), 60)).body for number in range(20)]

    assert asyncio.run(scenario()) == [b"mail"] * 20
    assert [record.message.partition(":")[0] for record in caplog.records] == [
        "cannot check for pending messages; polling sites round-robin"
    ]


class Clock:
    """Drives the round-robin fallback with a fake clock."""

    def __init__(self, monkeypatch, **config):
        self.now = 1000.0
        monkeypatch.setattr("time.monotonic", lambda: self.now)
        self.turns = RoundRobin(GatewayConfig(**config))

    def taken(self, waiting, seconds):
        """Return the nodes that are polled within a period, in order."""
        found = []
        for _ in range(round(seconds / CHECK_INTERVAL_S)):
            found += self.turns.pop_due(waiting)
            self.now += CHECK_INTERVAL_S
        return found


def test_round_robin_polls_every_node_within_the_rate(monkeypatch):
    clock = Clock(monkeypatch, polls_per_s=5.0)
    taken = clock.taken(range(1000), 210)
    assert len(taken) == pytest.approx(5 * 210, abs=6)  # the rate plus the burst
    assert set(taken) == set(range(1000))


def test_round_robin_does_not_starve_a_node_that_waits_intermittently(monkeypatch):
    clock = Clock(monkeypatch, polls_per_s=1.0)
    taken = []
    for _ in range(20):  # each half waits while the other one does not
        taken += clock.taken(range(10), 1) + clock.taken(range(10, 20), 1)
    assert set(taken) == set(range(20))


def test_round_robin_polls_a_few_idle_nodes_every_two_seconds(monkeypatch):
    assert len(Clock(monkeypatch).taken(range(3), 20)) == pytest.approx(3 * 10, abs=3)


def test_round_robin_speeds_up_after_an_unannounced_message_most_of_all_for_its_node(monkeypatch):
    clock = Clock(monkeypatch, polls_per_s=0.5, busy_polls_per_s=40.0)
    clock.taken(range(1000), 5)
    clock.turns.expect(3)
    taken = clock.taken(range(1000), 30)
    assert taken.count(3) >= 30 / 0.4
    assert set(taken) == set(range(1000))
    assert len(clock.taken(range(1000), 100)) < 40 * 31 + 0.5 * 71  # a minute later it is as before


def test_a_site_that_loses_admission_during_a_long_poll_is_refused_at_once():
    def check(waiting):
        if waiting.node_id == 2:
            raise RefusedError("site-2 is revoked")

    async def scenario():
        async with long_polls(Counting()) as box:
            first, second = (asyncio.create_task(box.wait(node(number), 60)) for number in (1, 2))
            await until(lambda: box.waiting == 2)
            box.recheck(check)
            with pytest.raises(RefusedError, match="site-2 is revoked"):
                await second
            assert not first.done()
            first.cancel()

    asyncio.run(scenario())


def test_a_second_long_poll_replaces_the_first():
    async def scenario():
        superlink = Counting(noticed=True)
        async with long_polls(superlink, polls_per_s=0.001, busy_polls_per_s=0.001) as box:
            first = asyncio.create_task(box.wait(node(1), 60))
            await until(lambda: box.waiting == 1)
            second = asyncio.create_task(box.wait(node(1), 60))
            await until(first.done)
            superlink.mail[1] = b"one"
            box.notice([1])
            async with asyncio.timeout(5):
                return first.result().body, (await second).body

    assert asyncio.run(scenario()) == (b"", b"one")


@both_ways
def test_a_superlink_outage_does_not_end_a_long_poll(readable):
    async def scenario():
        superlink = Counting(readable=readable)
        superlink.status, superlink.mail = 503, {1: b"back"}
        async with long_polls(superlink) as box:
            wait = asyncio.create_task(box.wait(node(1), 30))
            await until(lambda: len(superlink.asked) >= 2)
            assert not wait.done()
            superlink.status = 200
            async with asyncio.timeout(10):
                return (await wait).body

    assert asyncio.run(scenario()) == b"back"


def test_a_signature_that_superlink_refuses_ends_the_wait():
    async def scenario():
        superlink = Counting()
        superlink.status, superlink.mail = 401, {1: b"mail"}
        async with long_polls(superlink) as box:
            return await box.wait(node(1), 30)

    assert asyncio.run(scenario()).status == 401
