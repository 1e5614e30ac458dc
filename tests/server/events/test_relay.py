"""A change published by one control plane replica reaches all replicas that share the PostgreSQL store."""

import asyncio
import contextlib
import logging

import pytest

from server.events import relay
from server.events.hub import EventHub
from server.events.relay import MAX_PAYLOAD_BYTES, Relay
from server.store import Store
from server.store import postgres as driver
from server.store.backends import from_url
from tests.support.waiting import wait_until


@pytest.fixture
def replicas(postgres):
    """Three simulated replicas, each with its store, hub, received changes and relay."""
    url, made = postgres.database(), []
    with contextlib.ExitStack() as ends:
        for _ in range(3):
            store, live, heard = Store(from_url(url, "test")), EventHub(), []
            ends.callback(store.close)
            made.append((store, live, heard, ends.enter_context(Relay(store, live, heard=heard.append))))
        assert all(one.listening.wait(10) for _, _, _, one in made)
        yield made


def since(live, number):
    """Return the changes that a watcher receives after a position, and whether any were missed."""

    async def look():
        async for batch in live.watch(lambda change: True, since=number):
            if batch.changes or batch.again:
                return [change.name for change in batch.changes], batch.again
        raise AssertionError("the watch ended")

    return asyncio.run(asyncio.wait_for(look(), 20))  # noqa: TID251 (nothing else cancels it)


def test_a_change_reaches_the_other_replicas_in_order_and_is_not_echoed(replicas):
    marks = [live.now for _, live, _, _ in replicas]
    names = [f"run-{number}" for number in range(1200)]
    for name in names:
        replicas[0][1].publish("run", name, project="p", state="running")
    wait_until(lambda: all(len(heard) == len(names) for _, _, heard, _ in replicas[1:]), 20, "all changes")
    for (_, live, _, _), mark in zip(replicas, marks, strict=True):
        assert since(live, mark) == (names, False)
    assert replicas[0][2] == []
    change = replicas[1][2][0]
    assert (change.topic, change.project) == ("run", "p")
    assert '"state":"running"' in change.text


def test_an_oversized_change_makes_the_other_replicas_reload(replicas):
    marks = [live.now for _, live, _, _ in replicas]
    replicas[2][1].publish("metric", "digits", values="é" * MAX_PAYLOAD_BYTES)
    assert since(replicas[2][1], marks[2]) == (["digits"], False)
    for index in (0, 1):
        assert since(replicas[index][1], marks[index]) == ([], True)


@pytest.mark.extended
def test_a_postgresql_outage_makes_watchers_reload_and_the_relay_then_resumes(replicas, postgres, caplog):
    caplog.set_level(logging.INFO)
    postgres.stop()
    wait_until(
        lambda: not any(one.listening.is_set() for _, _, _, one in replicas), 20, "all relays to notice the outage"
    )
    marks = [live.now for _, live, _, _ in replicas]
    replicas[0][1].publish("site", "north")  # never blocks, never fails
    postgres.start()
    assert all(one.listening.wait(20) for _, _, _, one in replicas)
    for index in (1, 2):
        assert since(replicas[index][1], marks[index])[1]
    wait_until(
        lambda: (replicas[1][1].publish("site", "south"), any(c.name == "south" for c in replicas[0][2]))[1],
        20,
        "a change",
    )
    logged = [record.message for record in caplog.records if record.name == "server.events.relay"]
    assert sum(line.startswith("live event relay (listening) paused: ") for line in logged) == 3
    assert "live event relay (listening) resumed" in logged


def test_a_hung_listener_is_replaced(postgres, monkeypatch):
    monkeypatch.setattr(driver, "PING_S", 0.5)
    monkeypatch.setattr(relay, "TICK_S", 0.05)
    live, heard = EventHub(), []
    with (
        contextlib.closing(Store(from_url(postgres.database(), "test"))) as store,
        Relay(store, EventHub(), heard=heard.append) as listener,
        Relay(store, live),
    ):
        assert listener.listening.wait(20)
        with postgres.frozen(accepts_connections=True):
            wait_until(lambda: (live.publish("site", "north"), heard)[1], 30, "a change", tick_s=0.2)


@pytest.mark.parametrize("mode", ["session", "transaction"])
@pytest.mark.extended
def test_behind_pgbouncer_changes_are_relayed_or_watchers_reload_periodically(postgres, mode, monkeypatch, caplog):
    monkeypatch.setattr(relay, "RELOAD_EVERY_S", 0.1)
    name, sender, receiver = postgres.database().rpartition("/")[2], EventHub(), EventHub()
    with (
        postgres.pgbouncer(mode) as address,
        contextlib.closing(Store(from_url(f"{address}/{name}", "test"))) as store,
        Relay(store, sender),
        Relay(store, receiver) as listener,
    ):
        wait_until(lambda: listener.listening.is_set() or "does not support LISTEN" in caplog.text, 20)
        mark = receiver.now
        sender.publish("site", "north")
        assert since(receiver, mark) == ((["north"], False) if mode == "session" else ([], True))
        assert listener.listening.is_set() == (mode == "session")


@pytest.mark.extended
def test_the_queue_stays_bounded_during_a_long_postgresql_outage(replicas, postgres, monkeypatch):
    monkeypatch.setattr("server.events.relay.MAX_QUEUED", 100)
    postgres.stop()
    wait_until(
        lambda: not any(one.listening.is_set() for _, _, _, one in replicas), 20, "all relays to notice the outage"
    )
    for number in range(1000):
        replicas[0][1].publish("run", f"run-{number}")
    assert replicas[0][3].waiting <= 100 + relay.BATCH_SIZE
    marks = [live.now for _, live, _, _ in replicas]
    postgres.start()
    for index in (1, 2):
        assert since(replicas[index][1], marks[index])[1]
