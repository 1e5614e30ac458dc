"""Refusals by the owner's policy are counted, and reported to the run, the centre and the owner."""

import asyncio
import datetime
import json
import time

import httpx
import pytest

from edge.status.usage import Usage
from fl.flower.grid import FAILURES
from fl.flower.wire import messages
from fl.link import report
from tests.support.link.fleet_centre import FleetCentre, object_id, reply_to
from tests.support.link.world import SuperNode, read, until, world
from tests.support.policies import OPEN

pytestmark = pytest.mark.guarantee


def an_hour_that_is_not_now():
    now = datetime.datetime.now(datetime.UTC)
    start = (now.hour + 3) % 24
    return f"daily {start:02d}:00-{(start + 1) % 24:02d}:00 UTC"


async def refused(it):
    """Wait for the only error reply, and return it."""
    await until(lambda: it.centre.replies)
    ((message_id, reply),) = it.centre.replies.items()
    await until(lambda: it.centre.is_whole(message_id))
    return reply


@pytest.mark.parametrize(
    ("policy", "words"),
    [
        (f'[hours]\nwork = ["{an_hour_that_is_not_now()}"]', "outside hours.work of this site's policy"),
        (f'[hours]\ntransfer = ["{an_hour_that_is_not_now()}"]', "outside hours.transfer of this site's policy"),
        ("[limits]\nmib_per_day = 0", "limits.mib_per_day are spent"),
        ("[limits]\ngpu_minutes_per_day = 0", "limits.gpu_minutes_per_day are spent"),
        ("[limits]\nmib_per_dya = 0", "this site's policy file cannot be used: fl site status tells its owner why"),
    ],
    ids=["work hours", "transfer hours", "traffic", "gpu", "invalid policy"],
)
def test_the_link_sends_an_error_reply_for_a_message_that_the_policy_refuses(tmp_path, policy, words):
    async def scenario():
        async with world(tmp_path) as it:
            it.home.policy.write_text(policy)
            message_id = it.centre.post([b"a model"])
            pulling = asyncio.create_task(SuperNode(it).pull())
            reply = await refused(it)
            assert reply.metadata.reply_to_message_id == message_id
            assert reply.metadata.run_id == 7
            assert FAILURES[reply.error.code] == "refused"
            assert words in reply.error.reason
            assert "the policy of site site-1" in reply.error.reason
            reason, until_s = messages.split_retry_time(reply.error.reason)
            assert (until_s is not None) == ("[hours]" in policy)
            assert until_s is None or time.time() < until_s < time.time() + 86_400
            assert "again from" not in reason
            # the owner and the centre
            await until(lambda: it.home.status.exists() and read(it.home.status)["refused"])
            (entry,) = read(it.home.status)["refused"]
            assert words in entry["reason"]
            assert (entry["count"], entry["run_id"]) == (1, 7)
            await until(lambda: it.centre.reports and report.from_json(it.centre.reports[-1]).refused)
            (passed_on,) = report.from_json(it.centre.reports[-1]).refused
            assert words in passed_on.reason
            assert (passed_on.until_s is None) == (until_s is None)
            hours = report.from_json(it.centre.reports[-1]).hours
            assert (hours is None) == ("[hours]" not in policy)
            assert not hours or abs(hours[0][0] - until_s) < 60
            # the SuperNode never saw it
            it.home.policy.write_text(OPEN)
            await until(lambda: not it.status.outbox.waiting)
            wanted = it.centre.post([b"another model"])
            assert (await pulling).messages_list[0].metadata.message_id == wanted

    asyncio.run(scenario())


def test_refusals_are_counted_by_reason(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 0")
            pulling = asyncio.create_task(SuperNode(it).pull())
            for number in range(3):
                it.centre.post([b"model %d" % number], run_id=number + 1)
                await until(lambda n=number: len(it.centre.replies) == n + 1)
            await until(lambda: it.home.status.exists() and read(it.home.status)["refused"])
            await until(lambda: read(it.home.status)["refused"][0]["count"] == 3)
            assert read(it.home.status)["refused"][0]["run_id"] == 3
            pulling.cancel()

    asyncio.run(scenario())


def test_an_app_that_is_allowed_runs(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            it.home.policy.write_text(f'[apps]\nallow = ["{object_id(b"an app")}"]')
            it.centre.post([b"a model"])
            node = SuperNode(it)
            assert (await node.pull()).messages_list
            assert (await node.get_fab(it.centre.fab_name)).fab.content == b"an app"

    asyncio.run(scenario())


def test_an_app_under_another_ones_digest_is_refused(tmp_path):
    async def scenario():
        centre = FleetCentre()
        async with world(tmp_path, centre=centre) as it:
            it.home.policy.write_text(f'[apps]\nallow = ["{centre.fab_name}"]')
            centre.fab = b"another app"
            it.centre.post([b"a model"])
            node = SuperNode(it)
            assert (await node.pull()).messages_list
            with pytest.raises(httpx.HTTPStatusError) as caught:
                await node.get_fab(centre.fab_name)
            assert caught.value.response.status_code == 403
            reply = await refused(it)
            assert f"the received app is {object_id(b'another app')}" in reply.error.reason

    asyncio.run(scenario())


def test_a_policy_change_applies_immediately(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            node = SuperNode(it)
            it.centre.post([b"first"])
            assert (await node.pull()).messages_list
            it.home.policy.write_text("[limits]\nmib_per_day = 0")
            it.centre.post([b"second"])
            pulling = asyncio.create_task(node.pull())
            await refused(it)
            it.home.policy.write_text(OPEN)
            third = it.centre.post([b"third"])
            assert (await pulling).messages_list[0].metadata.message_id == third

    asyncio.run(scenario())


def test_an_upload_waits_for_the_transfer_window(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            it.home.policy.write_text(f'[hours]\ntransfer = ["{an_hour_that_is_not_now()}"]')
            reply = await SuperNode(it).reply(*reply_to("m" * 64, [b"an update" * 10_000]))
            await until(lambda: it.home.status.exists() and "hours.transfer" in read(it.home.status)["waits_for"])
            assert object_id(b"an update" * 10_000) not in it.centre.received
            it.home.policy.write_text(OPEN)
            await until(lambda: it.centre.is_whole(reply))

    asyncio.run(scenario())


def test_transferred_bytes_are_counted(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 100")
            node = SuperNode(it)
            model = b"m" * 3_000_000
            message_id = it.centre.post([model])
            await node.pull()
            await node.pull_object(object_id(model))
            reply = await node.reply(*reply_to(message_id, [b"u" * 2_000_000]))
            await until(lambda: it.centre.is_whole(reply))
            await until(lambda: not it.status.outbox.waiting)
            it.status.centre.limits.flush()
            today = Usage(it.home.usage, it.status.centre.limits.policy.now()).today()
            assert 3_000_000 <= today.down_bytes < 3_001_000
            assert 2_000_000 <= today.up_bytes < 2_001_000

    asyncio.run(scenario())


def test_a_report_with_missing_or_unknown_keys_is_read():
    made = report.SiteReport(
        waits_for="nothing",
        refused=(report.Refused(reason="no", count=2, last_s=1.0, run_id=3),),
        hours=((1.0, 2.0),),
        facts={"cores": 2},
    )
    assert report.from_json(made.to_json()) == made
    newer = {**json.loads(made.to_json()), "colour": "blue", "version": 2}
    newer["refused"][0]["severity"] = "high"
    assert report.from_json(json.dumps(newer)).refused == made.refused
    assert report.from_json("{}") == report.SiteReport()
    for text in ("[]", "{", '{"refused": 3}', '{"hours": [[1, Infinity]]}', '{"hours": [3]}', " " * 70_000):
        with pytest.raises(ValueError):
            report.from_json(text)


@pytest.mark.parametrize("state", ["open", "closed", "lost"])
def test_the_centre_learns_the_state_of_the_policy(tmp_path, state):
    async def scenario():
        async with world(tmp_path) as it:
            await until(lambda: it.centre.reports)
            if state == "closed":
                it.home.policy_upgrade.unlink()
                it.home.policy.write_text("version = 2\n")
            elif state == "lost":
                it.home.policy.unlink()
            sent = report.from_json(it.status.report().to_json())
            facts = {"open": sent.runs_any_code, "closed": sent.has_closed_policy, "lost": sent.has_lost_policy}
            assert [name for name, is_true in facts.items() if is_true] == [state]

    asyncio.run(scenario())
