"""Refusals by the owner's policy are counted, and reported to the run, the centre and the owner."""

import asyncio
import datetime
import json
import time

import pytest
from flwr.proto.message_pb2 import Message

from edge.spool.inbox import Inbox
from edge.status.usage import Usage
from fl.causes import Cause
from fl.flower.grid.grid_sites import FAILURES
from fl.link import report
from fl.link.waits import Wait
from tests.support.link.direct_centre import answer, arrived, id_of, scenario
from tests.support.link.fleet_centre import object_id
from tests.support.link.world import read, until, world
from tests.support.policies import OPEN

pytestmark = pytest.mark.guarantee


def an_hour_that_is_not_now():
    now = datetime.datetime.now(datetime.UTC)
    start = (now.hour + 3) % 24
    return f"daily {start:02d}:00-{(start + 1) % 24:02d}:00 UTC"


async def refused(it):
    """Wait for the only reply, and return its header."""
    await until(lambda: it.centre.answers)
    (reply,) = it.centre.answers
    return Message.FromString(reply.head)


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
    async def main():
        async with world(tmp_path) as it:
            it.home.policy.write_text(policy)
            message_id = id_of(await it.centre.deliver())
            reply = await refused(it)
            assert reply.metadata.reply_to_message_id == message_id
            assert reply.metadata.run_id == 7
            assert FAILURES[reply.error.code] == "refused"
            assert words in reply.error.reason
            assert "the policy of site site-1" in reply.error.reason
            reason = await it.centre.reason()
            until_s = reason.until_s
            assert (until_s is not None) == ("[hours]" in policy)
            assert until_s is None or time.time() < until_s < time.time() + 86_400
            assert reason.cause == (Cause.TRAINING_WINDOW if "[hours]" in policy else None)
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
            # the runner never saw it
            it.home.policy.write_text(OPEN)
            await arrived(it.home, wanted := await it.centre.deliver())
            assert Inbox(it.home).messages() == [wanted]

    asyncio.run(main())


def test_refusals_are_counted_by_reason(tmp_path):
    async def main():
        async with world(tmp_path) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 0")
            for number in range(3):
                await it.centre.deliver(run_id=number + 1)
                await until(lambda n=number: len(it.centre.answers) == n + 1)
            await until(lambda: it.home.status.exists() and read(it.home.status)["refused"])
            await until(lambda: read(it.home.status)["refused"][0]["count"] == 3)
            assert read(it.home.status)["refused"][0]["run_id"] == 3

    asyncio.run(main())


@scenario()
async def test_an_app_that_is_allowed_runs(it):
    it.home.policy.write_text(f'[apps]\nallow = ["{object_id(b"an app")}"]')
    await arrived(it.home, await it.centre.deliver())
    assert Inbox(it.home).app(it.centre.fab_name) == b"an app"


@scenario()
async def test_an_app_under_another_ones_digest_is_refused(it):
    it.home.policy.write_text(f'[apps]\nallow = ["{it.centre.fab_name}"]')
    it.centre.fab = b"another app"
    await it.centre.deliver()
    assert f"the received app is {object_id(b'another app')}" in (await refused(it)).error.reason
    assert not Inbox(it.home).messages()
    assert not Inbox(it.home).has_app(it.centre.fab_name)


@scenario()
async def test_a_policy_change_applies_immediately(it):
    await arrived(it.home, await it.centre.deliver())
    it.home.policy.write_text("[limits]\nmib_per_day = 0")
    second = await it.centre.deliver()
    assert (await refused(it)).metadata.reply_to_message_id == id_of(second)
    it.home.policy.write_text(OPEN)
    await arrived(it.home, await it.centre.deliver())


@scenario()
async def test_an_upload_waits_for_the_transfer_window(it):
    update = b"an update" * 10_000
    await arrived(it.home, message := await it.centre.deliver())
    it.home.policy.write_text(f'[hours]\ntransfer = ["{an_hour_that_is_not_now()}"]')
    await answer(it.home, message, update)
    await until(lambda: it.status.outbox.delayed and "hours.transfer" in read(it.home.status)["waits_for"])
    assert (it.centre.uploads, it.centre.answers) == ({}, [])
    it.home.policy.write_text(OPEN)
    await until(lambda: it.centre.answers)
    assert list(it.centre.uploads.values()) == [update]


@scenario()
async def test_transferred_bytes_are_counted(it):
    it.home.policy.write_text("[limits]\nmib_per_day = 100")
    model = b"m" * 3_000_000
    message = await it.centre.deliver(model=model)
    await until((it.home.files / object_id(model)).exists)
    await answer(it.home, message, b"u" * 2_000_000)
    await until(lambda: it.centre.answers)
    it.status.centre.limits.flush()
    today = Usage(it.home.usage, it.status.centre.limits.policy.now()).today()
    assert 3_000_000 <= today.down_bytes < 3_001_000
    assert 2_000_000 <= today.up_bytes < 2_001_000


def test_a_report_with_missing_or_unknown_keys_is_read():
    made = report.SiteReport(
        waits_for="nothing",
        wait=Wait.BLOCKED,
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
    async def main():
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

    asyncio.run(main())
