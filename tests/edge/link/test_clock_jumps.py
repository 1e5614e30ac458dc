"""The link after the wall clock has jumped."""

import asyncio
import time

import grpc
import httpx
import pytest

from edge.connection.channel import LostError
from edge.link import renewal, status
from tests.edge.link.test_channel import aged, channel
from tests.support.link.world import SuperNode, link, until, world

DAY_S = 86_400


def jump(monkeypatch, seconds):
    before = time.time
    monkeypatch.setattr(time, "time", lambda: before() + seconds)


def test_a_jump_is_reported_at_once_and_does_not_make_the_supernode_seem_silent(tmp_path, monkeypatch):
    monkeypatch.setattr(status, "REPORT_EVERY_S", 3600.0)

    async def scenario():
        async with world(tmp_path) as it:
            await SuperNode(it).activate()
            await until(lambda: it.centre.reports and "SuperNode" not in it.centre.reports[-1])
            reports = len(it.centre.reports)
            jump(monkeypatch, 600)
            await until(lambda: len(it.centre.reports) > reports and not it.status.waits_for())

    asyncio.run(scenario())


def test_a_certificate_that_is_not_valid_yet_at_the_centre_is_due_for_renewal(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            await it.connected()
            renewer = renewal.Renewal(channel(it), on_message=print)
            assert renewer.due_s() > time.time()
            channel(it).clock_offset_s = -3 * DAY_S
            assert renewer.due_s() < time.time()

    asyncio.run(scenario())


def test_a_jump_ends_the_pause_between_renewals(tmp_path, monkeypatch):
    monkeypatch.setattr(renewal, "QUIET_S", 3600.0)

    async def scenario():
        async with world(tmp_path, start=False) as it:
            aged(it, 5)
            async with link(it):
                await until(lambda: len(it.centre.hellos) == 2)
                jump(monkeypatch, 6 * DAY_S)
                await until(lambda: it.centre.renewals > 1)

    asyncio.run(scenario())


def test_the_expiry_of_a_replaced_certificate_does_not_mark_the_site_as_refused(tmp_path):
    async def call_across_a_renewal(it):
        async with channel(it).calling():
            await renewal.Renewal(channel(it), on_message=print).renew()
            empty = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.PERMISSION_DENIED, empty, empty, "the certificate expired")

    async def scenario():
        async with world(tmp_path) as it:
            with pytest.raises(LostError):
                await call_across_a_renewal(it)
            assert (channel(it).refused, channel(it).wait_reason) == ("", "")

    asyncio.run(scenario())


def test_a_call_that_was_signed_before_a_jump_is_not_forwarded_but_may_be_retried(tmp_path, monkeypatch):
    async def scenario():
        async with world(tmp_path) as it:
            jump(monkeypatch, 600)  # Flower signs with datetime.now, which does not move
            with pytest.raises(httpx.HTTPStatusError) as caught:
                await SuperNode(it).pull()
            assert caught.value.response.status_code == 503
            assert not it.centre.calls

    asyncio.run(scenario())
