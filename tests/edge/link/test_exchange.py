"""The link's messages and replies, against a scripted centre."""

import asyncio
import contextlib
import errno

import pytest

from edge.link import exchange, intake, outbox, show, status
from edge.owner import egress
from edge.owner.egress.log import read_head
from edge.request import SiteRequest
from edge.spool import datagrams, standby, studies
from edge.spool.datagrams import NotificationSocket
from edge.spool.inbox import Inbox
from fl.causes import Cause, Reason
from fl.errors import StorageError
from fl.flower.wire import heads, messages
from fl.link import link_pb2 as wire
from fl.link.envelope import DIRECT_PROTOCOL, INLINE_FILE_BYTES
from fl.protocol.study import Study
from tests.support.link.direct_centre import answer, arrived, id_of, scenario
from tests.support.link.fleet_centre import RUN, object_id
from tests.support.link.world import SuperNode, link, until
from tests.support.permits import permit_reply

RETRY, RECEIVED, CANCELLED, REFUSED = wire.Settlement.Outcome.values()
LARGE = b"u" * (INLINE_FILE_BYTES + 1)


@pytest.fixture(autouse=True)
def short_polls(monkeypatch):
    monkeypatch.setattr(intake, "POLL_S", 0.05)
    monkeypatch.setattr(exchange, "POLL_S", 0.05)
    monkeypatch.setattr(outbox, "RETRY_S", 0.05)


def is_empty(home):
    return not (Inbox(home).held() or list((home.files / "up").iterdir()))


def rows(it):
    return show.rows({**it.status.as_dict(), "gpus": [], "gpu_problem": ""}, 0)


@scenario()
async def test_only_the_first_message_of_a_run_costs_calls_and_small_files_travel_inline(it):
    for number, model in enumerate((b"a model", b"the next model"), start=1):
        message = await it.centre.deliver(model=model, is_inline=True)
        await arrived(it.home, message)
        assert (it.home.files / object_id(model)).read_bytes() == model
        assert not Inbox(it.home).next().files
        await answer(it.home, message, b"an update")
        await until(lambda number=number: len(it.centre.answers) == number)
        assert it.centre.answers[-1].files == {object_id(b"an update"): b"an update"}
        assert not is_empty(it.home)
        await it.centre.settle(message, RECEIVED)
        await until(lambda: is_empty(it.home))
    assert [call.method for call in it.centre.calls] == ["get-run", "get-fab"]
    assert not it.centre.file_calls
    assert Inbox(it.home).app(it.centre.fab_name) == it.centre.fab
    assert (it.home.studies / f"{RUN}.json").exists()
    assert studies.load(it.home, RUN) == Study()
    assert {("current run", str(RUN)), ("outbox", "0 replies, 0 B; 2 sent")} <= set(rows(it))
    it.status.centre.limits.flush()
    today = it.status.centre.limits.usage.today()
    assert today.up_bytes >= sum(reply.ByteSize() for reply in it.centre.answers)
    assert today.down_bytes > message.ByteSize()
    await it.centre.send(ended_runs=[RUN])
    await until(lambda: not Inbox(it.home).has_run(RUN))
    assert it.status.current_run_id == 0


@scenario()
async def test_messages_cause_no_report_and_no_status_write(it, monkeypatch):
    monkeypatch.setattr(outbox, "UNSENT_S", 60)
    monkeypatch.setattr(status, "ROUTINE_WRITE_S", 60)
    ticks, as_dict = [], it.status.as_dict
    monkeypatch.setattr(it.status, "as_dict", lambda: ticks.append(None) or as_dict())

    async def tick():
        count = len(ticks)
        await until(lambda: len(ticks) > count + 1)

    message = await it.centre.deliver()
    await until(lambda: (status.read(it.home) or {}).get("run_id") == RUN)
    changes = []
    monkeypatch.setattr(it.status, "change", lambda: changes.append(None))
    written = it.home.status.read_bytes()
    await answer(it.home, message)
    await tick()
    await it.centre.settle(message, RECEIVED)
    await tick()
    await arrived(it.home, await it.centre.deliver())
    await tick()
    assert (changes, it.home.status.read_bytes()) == ([], written)


@scenario()
async def test_large_files_are_transferred_separately_and_kept_until_the_settlement(it):
    objects, ahead = b"objects", b"a later model"
    it.centre.files |= {object_id(objects): objects, object_id(ahead): ahead}
    object_file, prefetch = (wire.FileRef(digest=object_id(file), size_bytes=len(file)) for file in (objects, ahead))
    message = await it.centre.deliver(model=b"a model", object_file=object_file, prefetch=prefetch)
    await until(lambda: all((it.home.files / digest).exists() for digest in it.centre.files))
    it.centre.file_calls.clear()
    await answer(it.home, message, LARGE, notify=False)
    await until(lambda: it.centre.answers)
    assert (it.centre.file_calls, it.centre.answers[0].files) == (["put"], {})
    assert it.status.outbox.size_bytes > len(LARGE)
    it.centre.uploads.clear()  # the centre is restored from a backup
    await it.centre.settle(message, RETRY)
    await until(lambda: len(it.centre.answers) == 2)
    assert it.centre.uploads == {object_id(LARGE): LARGE}
    await it.centre.settle(message, CANCELLED)
    await until(lambda: is_empty(it.home))
    assert (it.status.outbox.size_bytes, it.status.outbox.given_up) == (0, [])


@pytest.mark.parametrize("size_bytes", [10, 1 << 60], ids=["refused", "too large for the disk"])
@scenario()
async def test_a_failed_prefetch_is_not_an_error(it, size_bytes):
    message = await it.centre.deliver(prefetch=wire.FileRef(digest="0" * 64, size_bytes=size_bytes))
    await answer(it.home, message)
    assert not (await it.centre.error()).reason


@pytest.mark.parametrize(
    ("policy", "app", "words"),
    [
        ("[limits]\nmib_per_day = 0", b"an app", "limits.mib_per_day are spent"),
        ("# nothing is forbidden", b"another app", "but the run names"),
    ],
)
@scenario()
async def test_a_refusal_is_logged_reported_and_sent_as_an_error_reply(it, policy, app, words):
    it.home.policy.write_text(policy)
    it.centre.fab = app
    await it.centre.deliver()
    error = await it.centre.error()
    assert (error.code, words in error.reason) == (messages.REFUSED, True)
    assert Inbox(it.home).next() is None
    assert not Inbox(it.home).has_app(it.centre.fab_name)
    assert any(words in path.read_text() for path in it.home.egress.glob("*.jsonl"))
    await until(lambda: any(words in report for report in it.centre.reports))


@scenario()
async def test_a_site_with_traffic_limits_takes_no_inline_files_in_either_direction(it):
    await until(lambda: it.centre.frames)
    it.home.policy.write_text("[limits]\nupload_mbit_per_s = 100")
    await until(lambda: len(it.centre.frames) == 2)
    assert [(frame.HasField("inline_bytes"), frame.inline_bytes) for frame in it.centre.frames] == [
        (True, INLINE_FILE_BYTES),
        (True, 0),
    ]
    await answer(it.home, await it.centre.deliver(), b"an update")
    await until(lambda: it.centre.answers)
    assert (it.centre.answers[0].files, list(it.centre.uploads.values())) == ({}, [b"an update"])


@scenario()
async def test_a_new_stream_lists_what_the_site_holds_and_repeats_its_replies(it):
    answered = await it.centre.deliver()
    await answer(it.home, answered)
    running = await it.centre.deliver()
    await arrived(it.home, running)
    await until(lambda: it.centre.answers)
    it.centre.end_stream()
    await until(lambda: len(it.centre.answers) == 2)
    assert set(it.centre.opened[-1].held) == {id_of(answered), id_of(running)}
    await it.centre.send(message=answered)
    await it.centre.settle(running, CANCELLED)
    await until(lambda: not Inbox(it.home).has_message(id_of(running)))
    assert Inbox(it.home).next() is None


@scenario(start=False)
async def test_the_activation_of_the_node_reopens_a_stream_that_the_gateway_has_ended(it, monkeypatch):
    monkeypatch.setattr(exchange, "FIRST_PAUSE_S", 3600)
    async with link(it):
        await until(lambda: it.centre.stream)
        it.centre.end_stream()
        await SuperNode(it).activate()
        it.clients.pop().close()
        await until(lambda: len(it.centre.opened) == 2)


@scenario()
async def test_the_stream_moves_to_the_new_connection_after_a_renewal(it):
    await until(lambda: it.centre.opened)
    await it.status.centre.channel.reconnect()
    await until(lambda: len(it.centre.opened) == 2)
    await arrived(it.home, await it.centre.deliver())


@pytest.mark.parametrize("damaged", ["nothing", "file", "missing file", "reply"])
@scenario(start=False)
async def test_a_restarted_link_resends_an_intact_reply_and_forgets_a_damaged_one(it, damaged):
    async with link(it):
        message = await it.centre.deliver()
        path = await answer(it.home, message, b"an update")
        await until(lambda: it.centre.answers)
    if damaged == "missing file":
        path.unlink()
    elif damaged != "nothing":
        (path if damaged == "file" else next(it.home.outbox.iterdir())).write_bytes(b"an upd")
    it.centre.frames.clear()
    async with link(it):
        await until(lambda: it.centre.opened)
        if damaged == "nothing":
            await until(lambda: it.centre.answers)
            assert (list(it.centre.opened[0].held), path.exists()) == ([id_of(message)], True)
        else:
            assert (list(it.centre.opened[0].held), is_empty(it.home)) == ([], True)
            await it.centre.send(message=message)
            await arrived(it.home, message)


@scenario(start=False)
async def test_a_restarted_link_resumes_a_running_message_and_its_download(it):
    async with link(it):
        message = await it.centre.deliver(model=b"a model", is_inline=True)
        await arrived(it.home, message)
    async with link(it):
        await until(lambda: len(it.centre.opened) == 2 and (it.home.files / object_id(b"a model")).exists())
        assert list(it.centre.opened[1].held) == [id_of(message)]
        await answer(it.home, message)
        assert not (await it.centre.error()).reason


@scenario(start=False)
async def test_a_centre_with_a_lower_protocol_gets_no_call_and_the_status_has_the_fix(it):
    async with link(it):
        await answer(it.home, await it.centre.deliver(), b"an update")
        await until(lambda: it.centre.answers)
    it.centre.protocol = DIRECT_PROTOCOL - 1
    it.centre.frames.clear()
    it.centre.calls.clear()
    async with link(it):
        await it.connected()
        assert (await SuperNode(it).beat()).success
        it.clients.pop().close()
        shown = dict(rows(it))
        assert shown["state"] == "refused"
        assert shown["waits for"].endswith("the centre has protocol 2, and this site 3: upgrade the centre first")
        assert (it.centre.frames, it.centre.calls) == ([], [])
        it.centre.protocol = DIRECT_PROTOCOL
        await it.status.centre.channel.reconnect()
        await until(lambda: it.centre.answers)


@scenario(route="superlink")
async def test_the_key_route_has_no_effect(it):
    await arrived(it.home, await it.centre.deliver())
    assert it.centre.hellos[0].protocol == DIRECT_PROTOCOL


@scenario(start=False)
async def test_files_without_a_reply_are_deleted_but_not_while_the_runner_may_be_writing_one(it, monkeypatch):
    monkeypatch.setattr(outbox, "SWEEP_EVERY_S", 0.01)
    monkeypatch.setattr(outbox, "SWEEP_RETRY_S", 0.01)
    stray = it.home.files / "up" / f"{'a' * 64}.{'b' * 64}"
    async with link(it):
        update = await answer(it.home, await it.centre.deliver(), b"an update")
        await arrived(it.home, running := await it.centre.deliver())
        stray.touch()
        await asyncio.sleep(0.2)
        assert stray.exists()
        await it.centre.settle(running, CANCELLED)
        await until(lambda: not stray.exists())
        assert update.exists()


@scenario()
async def test_a_reply_waits_while_the_site_is_refused(it):
    channel = it.status.centre.channel
    await arrived(it.home, message := await it.centre.deliver())
    it.centre.denied = "revoked by the operator"
    it.status.change()
    await until(lambda: channel.refused and it.centre.stream is None)
    await answer(it.home, message, LARGE)
    await until(lambda: it.status.outbox.delayed)
    assert (it.centre.answers, it.centre.uploads) == ([], {})
    it.centre.denied = ""
    channel.retry_now()
    assert not (await it.centre.error()).reason
    assert list(it.centre.uploads.values()) == [LARGE]


@scenario()
async def test_an_upload_outlives_a_channel_that_is_closed_under_it(it):
    it.centre.uploads_continue.clear()
    await answer(it.home, await it.centre.deliver(), LARGE)
    await until(lambda: "put" in it.centre.file_calls)
    connection = it.status.centre.channel.connection
    connection.lost.set()
    await connection.channel.close()  # gRPC cancels those who wait on it
    it.centre.uploads_continue.set()
    assert not (await it.centre.error()).reason
    assert list(it.centre.uploads.values()) == [LARGE]


@scenario()
async def test_an_unreadable_reply_becomes_an_error_reply_and_the_next_one_is_sent(it):
    update = await answer(it.home, await it.centre.deliver(), b"an update")
    await until(lambda: it.centre.answers)
    update.unlink()
    it.centre.frames.clear()
    it.centre.end_stream()
    assert (await it.centre.error()).reason == "the site could not deliver its reply: its file cannot be read"
    await answer(it.home, await it.centre.deliver(), b"the next update")
    await until(lambda: it.centre.answers[-1].files)


@scenario()
async def test_the_status_shows_a_delayed_reply_which_only_the_owner_can_read(it, monkeypatch):
    monkeypatch.setattr(outbox, "UNSENT_S", 0)
    await SuperNode(it).activate()
    await answer(it.home, await it.centre.deliver(), LARGE)
    await until(lambda: "replies to reach" in (status.read(it.home) or {}).get("waits_for", ""))
    (reply,) = Inbox(it.home).replies()
    shown = status.read(it.home)["outbox"]
    assert (shown["replies"], shown["bytes"]) == (1, reply.ByteSize() + len(LARGE))
    for path in (it.home.outbox, *it.home.outbox.iterdir(), it.home.files / "up"):
        assert path.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("outcome", "given_up"), [(RECEIVED, ["too large"]), (CANCELLED, [])])
@scenario()
async def test_a_reply_whose_file_is_refused_becomes_an_error_reply(it, outcome, given_up):
    it.centre.upload_refusal = "too large"
    message = await it.centre.deliver()
    await answer(it.home, message, LARGE)
    assert (await it.centre.error()).reason == "the site could not deliver its reply: too large"
    await it.centre.settle(message, outcome)
    await until(lambda: is_empty(it.home))
    assert it.status.outbox.given_up == given_up


@scenario()
async def test_a_reply_that_only_repeats_the_name_of_the_model_is_sent_without_a_file(it):
    message = await it.centre.deliver(model=b"a model")
    await arrived(it.home, message)
    reply = messages.split_message(messages.empty_reply(heads.pending_message(message.head).head)).head
    assert messages.file_named(reply.metadata.group_id) == object_id(b"a model")
    permit_reply(it.home, id_of(message), reply.metadata.message_id)
    Inbox(it.home).answer(id_of(message), wire.Envelope(head=reply.SerializeToString()))
    assert not (await it.centre.error()).reason


@scenario()
async def test_a_reply_that_the_centre_refuses_is_reported(it):
    message = await it.centre.deliver()
    await answer(it.home, message)
    await until(lambda: it.centre.answers)
    await it.centre.settle(message, REFUSED, "it names another run")
    await until(lambda: is_empty(it.home) and any("it names another run" in report for report in it.centre.reports))


@scenario(outbox_mib=1)
async def test_a_message_waits_while_the_outbox_is_full(it):
    first = await it.centre.deliver()
    await answer(it.home, first, bytes(1100 * 1024))
    await until(lambda: it.centre.answers)
    second = await it.centre.deliver()
    it.centre.end_stream()
    await until(lambda: len(it.centre.answers) == 2)
    assert (id_of(second) in it.centre.opened[-1].held, Inbox(it.home).next()) == (True, None)
    await it.centre.settle(first, RECEIVED)
    await arrived(it.home, second)


@scenario()
async def test_a_message_gets_an_error_reply_only_when_the_runner_is_down(it, monkeypatch):
    monkeypatch.setattr(intake, "RUNNER_DOWN_S", 0.1)
    checks, has_receiver = [], datagrams.has_receiver
    monkeypatch.setattr(datagrams, "has_receiver", lambda path: checks.append(None) or has_receiver(path))
    with contextlib.closing(NotificationSocket(it.home.runner_socket)) as runner:
        message = await it.centre.deliver()
        await until(lambda: len(checks) > 3)
        assert (runner.receive(), it.centre.answers) == ([{"inbox": id_of(message)}], [])
    assert (await it.centre.error()).reason == "the site's runner has been down for 0.1 s"
    assert Inbox(it.home).next() is None


@scenario()
async def test_a_message_that_the_runner_abandons_gets_an_error_reply(it):
    message = await it.centre.deliver()
    await arrived(it.home, message)
    datagrams.send(it.home.link_socket, {"abandoned": id_of(message), "reason": "the disk is full"})
    assert (await it.centre.error()).reason == "the disk is full"


@scenario()
async def test_a_full_disk_causes_an_error_reply_without_local_paths(it, monkeypatch):
    def fail(path, *_, **__):
        raise StorageError(f"cannot write {path}: no space left") from OSError(errno.ENOSPC, "no space left")

    monkeypatch.setattr("edge.spool.inbox.write_atomic", fail)
    await it.centre.deliver()
    assert await it.centre.reason() == Reason("the message cannot be written to the site's disk", Cause.DISK_FULL)
    assert "no space left" in it.status.as_dict()["failed"][0]["reason"]


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"model": b"a model", "files": {object_id(b"a model"): b"another"}}, "does not match its digest"),
        ({"object_file": wire.FileRef(digest="../keys/node.key")}, "is not a SHA-256 digest"),
    ],
)
@scenario()
async def test_an_invalid_message_gets_an_error_reply(it, fields, words):
    await it.centre.send(message=wire.Envelope(head=b"\xff"))  # without an id, no reply is possible
    await it.centre.deliver(**fields)
    assert words in (await it.centre.error()).reason
    assert Inbox(it.home).next() is None


@scenario()
async def test_fetching_the_run_is_retried_only_while_the_centre_is_not_ready(it):
    it.centre.statuses["get-run"] = 503
    await it.centre.deliver()
    await until(lambda: len(it.calls("get-run")) > 1)
    assert not it.centre.answers
    it.centre.statuses["get-run"] = 403
    assert "could not fetch the run" in (await it.centre.error()).reason


@scenario()
async def test_a_reply_carries_the_marks_of_the_egress_log(it):
    message = await it.centre.deliver()
    request = SiteRequest(study=Study(), run_id=RUN, message_type="train", app_digest=it.centre.fab_name)
    egress.record(it.home, request, dataset="", release=None, bytes_sent=1)
    await answer(it.home, message)
    await until(lambda: it.centre.answers)
    assert it.centre.frames[-1].ledger_marks["replies"] == f"1:{read_head(it.home.egress)[0].summary.reply_digest}"


@pytest.mark.parametrize(("policy", "is_woken"), [("# no limit", True), ("[limits]\nmib_per_day = 0", False)])
@scenario()
async def test_an_announced_run_needs_the_runner_unless_the_site_takes_no_work(it, policy, is_woken):
    it.home.policy.write_text(policy)
    Inbox(it.home).store_run(RUN, b"")
    await it.centre.send(expects_run=True, ended_runs=[RUN])
    await until(lambda: not Inbox(it.home).has_run(RUN))
    standby.marker(it.home, standby.SUPERNODE).touch()
    assert standby.is_runner_needed(it.home) == is_woken
    assert standby.take_announcement(it.home) == is_woken
    assert not standby.is_runner_needed(it.home)
    assert not it.centre.calls
