"""A reply in the outbox leaves only while the owner allows it."""

import asyncio
import os
import random

import pytest
from flwr.proto.message_pb2 import Message

from edge.link import clearance
from edge.link.outbox import DirectOutbox
from edge.owner.egress import site_pause
from edge.owner.permits import permit, store
from edge.spool.inbox import Inbox
from fl.causes import Cause, Reason
from fl.flower.wire import messages
from fl.flower.wire.heads import error_envelope, pending_message
from fl.link import link_pb2 as wire
from tests.support.approvals import a_request
from tests.support.egress import entries
from tests.support.link.direct_centre import answer, arrived, id_of, scenario
from tests.support.link.world import link, until
from tests.support.permits import TRAINING, decide, declare, permit_for

pytestmark = pytest.mark.guarantee

POLICY = "version = 3\ndata.selections = 'any'\nsecagg.unmasked = 'allow'\n"
UPDATE = random.Random(1).randbytes(300_000)


@pytest.fixture(autouse=True)
def short_polls(monkeypatch):
    monkeypatch.setattr(clearance, "POLL_S", 0.05)
    monkeypatch.setattr(permit, "SETTLE_S", 0)


async def admitted(it):
    """Do the runner's part up to the permit. Return the permit's file, and a function that delivers the reply."""
    it.home.policy.write_text(POLICY)
    declare(it.home)
    message = await it.centre.deliver()
    await arrived(it.home, message)
    path = store.path_of(it.home, id_of(message))
    store.write(it.home, path, permit_for(it.home, a_request(task=TRAINING)))
    return path, lambda: answer(it.home, message, UPDATE, is_permitted=False)


def heads(it):
    return [Message.FromString(reply.head) for reply in it.centre.answers]


def has_update(it):
    inline = [content for reply in it.centre.answers for content in reply.files.values()]
    return UPDATE in [*inline, *it.centre.uploads.values()]


async def refusal(it):
    await until(lambda: heads(it) and heads(it)[-1].error.code == messages.REFUSED)
    assert not has_update(it)
    assert not list(it.home.files.glob("up/*"))
    return await it.centre.reason()


def withheld(it):
    return [entry["outcome"] for entry in entries(it.home, "withheld")]


@scenario()
async def test_a_rejected_reply_is_replaced_by_a_refusal(it):
    path, deliver = await admitted(it)
    decide(it.home, "reject")
    await deliver()
    assert "the owner rejected study" in (await refusal(it)).text
    assert (len(heads(it)), withheld(it), store.read(it.home, path)) == (1, ["unsent"], None)


@scenario()
async def test_a_pause_stops_an_upload(it):
    _, deliver = await admitted(it)
    it.home.policy.write_text(POLICY + "limits.upload_mbit_per_s = 0.05\n")
    await deliver()
    await until(lambda: "put" in it.centre.file_calls)
    site_pause.pause(it.home)
    reason = await refusal(it)
    assert reason.cause is Cause.OWNER
    assert reason.until_s
    assert withheld(it) == ["interrupted"]


@scenario()
async def test_a_reply_waits_while_an_owners_file_is_invalid(it, caplog):
    path, deliver = await admitted(it)
    it.home.datasets.write_text("oops")
    await deliver()
    await until(lambda: "a reply waits" in caplog.text)
    assert (heads(it), has_update(it)) == ([], False)
    declare(it.home)
    await until(lambda: has_update(it))
    await it.centre.send(settlements=[wire.Settlement(message_id=path.stem, outcome=wire.Settlement.RECEIVED)])
    await until(lambda: not path.exists())
    assert withheld(it) == []


@pytest.mark.parametrize("content", [None, b"", b"[]", b'{"format": 2}', b'{"format": 1, "error_reply": "another"}'])
@scenario()
async def test_a_reply_without_a_valid_permit_is_withheld_and_logged(it, content):
    path, deliver = await admitted(it)
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    await deliver()
    reason = await refusal(it)
    assert reason.text == clearance.UNPERMITTED
    assert reason.until_s
    (entry,) = entries(it.home, "withheld")
    assert (entry["outcome"], entry["run_id"], entry["reason"]) == ("unsent", "7", clearance.UNPERMITTED)
    assert entries(it.home, "reply")[-1]["refusal"] == clearance.UNPERMITTED


@scenario()
async def test_an_error_without_a_permit_is_withheld_too(it):
    message = await it.centre.deliver()
    await arrived(it.home, message)
    head = pending_message(message.head).head
    Inbox(it.home).answer(id_of(message), error_envelope(head, messages.RAISED, Reason("patient 17")))
    assert clearance.UNPERMITTED in (await refusal(it)).text
    assert len(heads(it)) == 1


@scenario(start=False)
async def test_the_links_own_refusal_has_a_permit_that_outlasts_a_restart(it):
    site_pause.pause(it.home)
    async with link(it):
        message = await it.centre.deliver()
        await refusal(it)
    assert store.path_of(it.home, id_of(message)).exists()
    async with link(it):
        await until(lambda: len(heads(it)) == 2)
    assert (heads(it)[1], withheld(it)) == (heads(it)[0], [])


@scenario()
async def test_an_error_whose_permit_cannot_be_written_leaves_from_memory_and_is_not_stored(it):
    it.home.permits.write_text("")
    site_pause.pause(it.home)
    await it.centre.deliver()
    assert site_pause.REASON in (await refusal(it)).text
    assert not Inbox(it.home).replies()


@pytest.mark.parametrize("is_error", [False, True])
@scenario(start=False)
async def test_a_permit_survives_a_power_failure(it, monkeypatch, is_error):
    it.home.policy.write_text(POLICY)
    declare(it.home)
    admission = permit_for(it.home, a_request(task=TRAINING))
    path = store.path_of(it.home, "a" * 64)
    synced = set()
    fsync = os.fsync
    monkeypatch.setattr(os, "fsync", lambda fd: (synced.add(os.fstat(fd).st_ino), fsync(fd)))
    if is_error:
        store.write_for_error(it.home, path.stem, "b" * 64)
    else:
        store.write(it.home, path, admission)
    assert {each.stat().st_ino for each in (path, it.home.permits, it.home.path)} <= synced


@scenario()
async def test_a_pause_that_the_link_never_saw_still_discards_the_reply(it):
    _, deliver = await admitted(it)
    site_pause.pause(it.home)
    site_pause.resume(it.home)
    await deliver()
    assert "paused this site after the task began" in (await refusal(it)).text


@scenario()
async def test_a_paused_site_downloads_nothing(it):
    site_pause.pause(it.home)
    await it.centre.deliver(model=b"a model")
    assert site_pause.REASON in (await refusal(it)).text
    assert not it.centre.file_calls


@scenario(start=False)
async def test_a_new_link_deletes_old_permits_except_those_of_waiting_replies(it, monkeypatch):
    async with link(it):
        needed, deliver = await admitted(it)
    it.home.datasets.write_text("oops")  # so that the reply waits
    await deliver()
    orphan = store.path_of(it.home, "orphan")
    orphan.touch()
    for path in (needed, orphan):
        os.utime(path, (0, 0))
    monkeypatch.setattr(clearance, "RETAINED_POLL_S", 0)  # before the link has verified the reply's file
    async with link(it):
        await until(lambda: not orphan.exists())
    assert needed.exists()


@scenario()
async def test_an_upload_takes_no_step_after_its_reply_is_settled(it, monkeypatch, caplog):
    """It would miss the reply's file, and store an error reply that nothing sends or removes."""
    _, deliver = await admitted(it)
    upload = DirectOutbox._deliver
    supervisors = []

    def settle_before_the_first_step(outbox, reply):
        settlement = wire.Settlement(message_id=reply.message_id, outcome=wire.Settlement.CANCELLED)
        asyncio.get_running_loop().call_soon(outbox.settle, settlement)
        supervisors.append(reply.task)
        return upload(outbox, reply)

    monkeypatch.setattr(DirectOutbox, "_deliver", settle_before_the_first_step)
    await deliver()
    await until(lambda: supervisors and supervisors[0].done())
    assert Inbox(it.home).held() == set()
    assert "sending a reply failed" not in caplog.text
