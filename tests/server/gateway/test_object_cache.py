"""The cache of the runs and apps that several sites download."""

import asyncio
import contextlib

import pytest

from server.gateway.superlink import downloads
from server.gateway.superlink.downloads import MAX_OBJECT_BYTES, Fetched, ObjectCache
from server.settings.gateway import MIB


class SuperLink:
    """A fake SuperLink that responds once ``may`` is set, and counts the requests."""

    def __init__(self, *answers):
        self.answers, self.requests, self.may = list(answers), 0, asyncio.Event()

    async def fetch(self):
        self.requests += 1
        await self.may.wait()
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer


def asked_by(sites, *answers, object_id="a", kept=None):
    """Request an object for several sites at once; return their results and the number of SuperLink requests."""

    results = []

    async def ask():  # returns nothing, because asyncio's SIGINT handler would format all 8 MiB of a result
        superlink, it = SuperLink(*answers), kept or ObjectCache()
        tasks = [asyncio.ensure_future(it.get(7, object_id, superlink.fetch)) for _ in range(sites)]
        await asyncio.sleep(0)
        superlink.may.set()
        results.extend((await asyncio.gather(*tasks, return_exceptions=True), superlink.requests))

    asyncio.run(ask())
    return tuple(results)


WHOLE = Fetched(200, bytes(100))


def test_a_thousand_sites_ask_superlink_once():
    found, requests = asked_by(1000, WHOLE)
    assert found == [WHOLE] * 1000
    assert requests == 1


def test_an_error_status_affects_only_the_site_that_fetched():
    found, requests = asked_by(3, Fetched(401, b"your clock"), WHOLE)
    assert found == [Fetched(401, b"your clock"), WHOLE, WHOLE]
    assert requests == 2


def test_an_oversized_object_is_streamed_to_each_site():
    found, _ = asked_by(3, Fetched(200, None))
    assert found == [Fetched(200, None)] * 3


def test_a_connection_error_reaches_all_waiters_and_is_not_cached():
    kept = ObjectCache()
    found, _ = asked_by(2, ConnectionError("gone"), kept=kept)
    assert all(isinstance(it, ConnectionError) for it in found)
    assert asked_by(1, WHOLE, kept=kept) == ([WHOLE], 1)


def test_a_cancelled_request_does_not_cancel_the_shared_fetch():
    async def ask():
        superlink, it = SuperLink(WHOLE), ObjectCache()
        first, second = (asyncio.ensure_future(it.get(7, "a", superlink.fetch)) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        superlink.may.set()
        return await second

    assert asyncio.run(ask()) == WHOLE


def test_memory_is_bounded_and_the_least_recently_used_object_is_evicted():
    kept, long = ObjectCache(), Fetched(200, bytes(MAX_OBJECT_BYTES))
    for number in range(8):
        asked_by(1, long, object_id=str(number), kept=kept)
    assert asked_by(1, long, object_id="0", kept=kept)[1] == 0
    asked_by(1, WHOLE, object_id="more", kept=kept)
    assert asked_by(1, long, object_id="0", kept=kept)[1] == 0
    assert asked_by(1, long, object_id="1", kept=kept)[1] == 1
    assert sum(len(content) for content in kept._cached.values()) <= 64 * MIB


def test_memory_held_for_slow_sites_is_bounded_too():
    kept, long = ObjectCache(), Fetched(200, bytes(MAX_OBJECT_BYTES))
    with contextlib.ExitStack() as sites:
        for number in range(9):
            for _ in range(100):  # an object sent to many sites is in memory only once
                sites.enter_context(kept.sending(7, str(number), long.content))
        assert asked_by(1, long, object_id="new", kept=kept) == ([Fetched(200, None)], 0)
    assert asked_by(1, long, object_id="new", kept=kept) == ([long], 1)


def test_runs_do_not_share_objects_with_the_same_id():
    async def ask():
        superlink, it = SuperLink(WHOLE), ObjectCache()
        superlink.may.set()
        for run_id in (7, 8):
            await it.get(run_id, "a", superlink.fetch)
        return superlink.requests

    assert asyncio.run(ask()) == 2


def test_cached_objects_expire(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(downloads, "KEEP_S", 0.01)

    async def ask():
        superlink, it = SuperLink(WHOLE), ObjectCache()
        superlink.may.set()
        for _ in range(2):
            await it.get(7, "a", superlink.fetch)
            await asyncio.sleep(0.05)
        return superlink.requests, it._bytes

    assert asyncio.run(ask()) == (2, 0)
