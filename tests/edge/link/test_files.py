"""File transfers are atomic, send each byte once, and upload an attachment before its reply."""

import asyncio
import datetime
import errno
import hashlib
import os
import random

import httpx
import pytest

from edge.connection import limits
from edge.connection.files import Files
from edge.link import show
from edge.spool.datagrams import NotificationSocket
from fl.flower.wire import deadlines, messages
from fl.link.files import DamagedError
from fl.link.link_pb2 import Envelope
from tests.support.link import direct_centre
from tests.support.link.file_centre import FileCentre
from tests.support.link.fleet_centre import reply_to
from tests.support.link.wires import Line
from tests.support.link.world import SuperNode, link, until, world

MIB = 1 << 20
CONTENT = random.Random(5).randbytes(3 * MIB + 17)
DIGEST = hashlib.sha256(CONTENT).hexdigest()
HOUR_S, DAY_S = 3600, 86_400
NOON_S = datetime.datetime(2031, 3, 4, 12, tzinfo=datetime.UTC).timestamp()


def leave(home, reply_id, content=CONTENT, digest=DIGEST):
    """Queue an attachment, as the runner does before it pushes a reply."""
    (home.files / "up" / f"{reply_id}.{digest}").write_bytes(content)


def answer(made, message_id="m" * 64):
    request, contents = reply_to(message_id, [b"small"])
    made.centre.expect(message_id)
    return request, contents, request.messages_list[0].metadata.message_id


def post_at_noon(it, up_bytes, deadline_s):
    """Stop the link's clock at noon, and queue a model. Return the message's id and a list that holds the time."""
    now_s = [NOON_S]
    it.status.centre.limits.clock = lambda: now_s[0]
    message_id, _ = it.centre.post_model(CONTENT, up_bytes)
    metadata = it.centre.mail[-1][0].metadata
    metadata.created_at, metadata.ttl = NOON_S, deadlines.ttl_for(deadline_s)
    metadata.group_id = deadlines.with_deadline("1", deadline_s) + metadata.group_id.removeprefix("1")
    return message_id, now_s


def slow_line(port):
    return Line(port, bytes_per_s=4 * MIB)


def test_a_model_download_resumes_at_the_next_byte_after_an_outage(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, line=slow_line) as it:
            part = it.home.files / f"{DIGEST}.part"
            centre.post_model(CONTENT)
            pulling = asyncio.create_task(SuperNode(it).pull())
            await until(lambda: part.exists() and part.stat().st_size > MIB)
            it.line.cut()
            it.line.reset()
            await until(lambda: it.status.centre.channel.connection is None)
            had = part.stat().st_size
            assert had < len(CONTENT)
            it.line.mend()
            await until(lambda: (it.home.files / DIGEST).exists())
            assert (it.home.files / DIGEST).read_bytes() == CONTENT
            assert it.status.centre.limits.usage.today().down_bytes <= len(CONTENT) + 10_000
            await pulling

    asyncio.run(scenario())


def test_a_reply_is_sent_after_its_attachment_and_both_are_removed(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            request, contents, reply_id = answer(it)
            leave(it.home, reply_id)
            await SuperNode(it).reply(request, contents)
            await until(lambda: centre.is_whole(reply_id))
            assert centre.came("m" * 64, CONTENT)
            assert centre.order.index("file") < centre.order.index("push-messages")
            assert centre.counters.total.up_bytes == len(CONTENT)
            await until(lambda: not it.status.outbox.waiting)
            assert not list((it.home.files / "up").iterdir())
            assert it.status.outbox.size_bytes == 0

    asyncio.run(scenario())


def test_a_restarted_link_uploads_the_rest_of_a_file(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, line=slow_line, start=False) as it:
            request, contents, reply_id = answer(it)
            async with link(it):
                leave(it.home, reply_id)
                await SuperNode(it).reply(request, contents)
                await until(lambda: centre.counters.total.up_bytes > MIB)
                for client in it.clients:
                    client.close()
            assert not centre.came("m" * 64, CONTENT)
            async with link(it):
                await until(lambda: centre.is_whole(reply_id))
            assert centre.came("m" * 64, CONTENT)
            assert centre.counters.total.up_bytes == len(CONTENT), "a byte was sent twice"

    asyncio.run(scenario())


def test_a_damaged_partial_model_is_downloaded_again(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, start=False) as it:
            it.home.files.mkdir()
            (it.home.files / f"{DIGEST}.part").write_bytes(bytes(MIB))
            async with link(it):
                centre.post_model(CONTENT)
                await SuperNode(it).pull()
                await until(lambda: (it.home.files / DIGEST).exists())
            assert (it.home.files / DIGEST).read_bytes() == CONTENT

    asyncio.run(scenario())


def test_the_runner_is_notified_if_the_centre_no_longer_has_the_model(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            runner = NotificationSocket(it.home.runner_socket)
            centre.post_model(CONTENT)
            (centre.files.directory / "7" / DIGEST).unlink()
            await SuperNode(it).pull()
            notes = []
            await until(lambda: notes.extend(runner.receive()) or any("missing" in note for note in notes))
            (note,) = [note for note in notes if "missing" in note]
            assert note == {"missing": DIGEST, "reason": f"the model {DIGEST[:16]} is no longer needed"}
            runner.close()

    asyncio.run(scenario())


def test_a_reply_with_a_damaged_attachment_is_abandoned(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            request, contents, reply_id = answer(it)
            leave(it.home, reply_id, CONTENT[:-1] + b"?")
            try:
                await SuperNode(it).reply(request, contents)
            except httpx.HTTPStatusError as err:  # the link may notice the damage before the last object is pushed
                assert err.response.status_code == 403  # noqa: PT017
            await until(lambda: it.status.outbox.given_up)
            assert it.status.outbox.given_up == ["its file was damaged on this site's disk"]
            assert not centre.is_whole(reply_id)
            assert not [path for path in centre.files.directory.rglob("*") if path.is_file()]

    asyncio.run(scenario())


def test_an_upload_pauses_while_the_daily_budget_is_spent(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 2\n")
            request, contents, reply_id = answer(it)
            leave(it.home, reply_id)
            await SuperNode(it).reply(request, contents)
            await until(lambda: centre.counters.total.up_bytes >= 2 * MIB)
            await asyncio.sleep(0.5)
            assert centre.counters.total.up_bytes == 2 * MIB
            it.home.policy.write_text("[limits]\nmib_per_day = 20\n")
            await until(lambda: centre.is_whole(reply_id))
            assert centre.came("m" * 64, CONTENT)
            assert centre.counters.total.up_bytes == len(CONTENT)

    asyncio.run(scenario())


class BothRoutes(FileCentre, direct_centre.DirectCentre):
    """A centre with the direct route that transfers files with the gateway's code."""


@pytest.mark.parametrize("is_direct", [True, False])
def test_a_round_larger_than_the_daily_budget_takes_the_announced_days(tmp_path, monkeypatch, is_direct):
    async def scenario():
        centre = (BothRoutes if is_direct else FileCentre)(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 1.75\n")
            site, total, per_day = it.status.centre.limits, centre.counters.total, 7 * MIB // 4
            message_id, now_s = post_at_noon(it, len(CONTENT), 3 * DAY_S)
            if is_direct:
                message = Envelope(head=centre.mail.pop()[0].SerializeToString())
                await centre.send(message=message)
                await direct_centre.arrived(it.home, message)
            else:
                await SuperNode(it).pull()
            for day in (1, 2, 3):
                if day == 2:
                    await until((it.home.files / DIGEST).exists)
                    if is_direct:
                        await direct_centre.answer(it.home, message, CONTENT)
                    else:
                        request, contents, reply_id = answer(it, message_id)
                        leave(it.home, reply_id)
                        await SuperNode(it).reply(request, contents)
                await until(lambda day=day: site.closed() and total.down_bytes + total.up_bytes >= day * per_day - 999)
                assert total.down_bytes + total.up_bytes <= day * per_day
                assert it.status.report().transfer_ends_s == pytest.approx(NOON_S + 2.5 * DAY_S, abs=5)
                assert (
                    "transfer",
                    f"needs at least {84 - 24 * day} h 00 min more, because of the policy's limits",
                ) in (show.rows(it.status.as_dict() | {"gpus": [], "gpu_problem": ""}, now_s[0]))
                site.flush()
                now_s[0] += DAY_S
            await until(lambda: centre.answers if is_direct else centre.is_whole(reply_id))
            assert centre.came(message_id, CONTENT)
            assert total.up_bytes == len(CONTENT)
            assert it.status.report().transfer_ends_s is None

    monkeypatch.setattr(limits, "POLL_S", 0.01)
    asyncio.run(scenario())


def test_an_inline_file_is_verified_and_protected_files_are_not_evicted(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            files = Files(tmp_path / "cache", it.status.centre, runner=tmp_path / "runner")
            contents = {hashlib.sha256(bytes([number])).hexdigest(): bytes([number]) for number in range(5)}
            digests = list(contents)
            files.protect(digests[:3])
            for digest, content in contents.items():
                files.store(digest, content)
            with pytest.raises(DamagedError):
                files.store(DIGEST, b"other")
            assert {path.name for path in files.directory.iterdir()} == {"up", *digests[:3], digests[4]}

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("policy", "up_bytes", "words", "is_for_now"),
    [
        ("mib_per_day = 5", 3 * MIB, "6.0 MiB would take 12 h 00 min with limits.mib_per_day = 5, but", False),
        (
            "mib_per_day = 7",
            3 * MIB,
            "6.0 MiB would have to be transferred, and 5.0 are left of limits.mib_per_day",
            True,
        ),
        ("upload_mbit_per_s = 100", 1 << 55, "of disk, and", False),
    ],
)
def test_a_round_that_would_not_fit_is_refused_before_any_transfer(tmp_path, policy, up_bytes, words, is_for_now):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            it.home.policy.write_text(f"[limits]\n{policy}\n")
            post_at_noon(it, up_bytes, HOUR_S)
            it.status.centre.limits.count(up=2 * MIB)
            pulling = asyncio.create_task(SuperNode(it).pull())
            await until(lambda: centre.replies)
            (reply,) = centre.replies.values()
            reason, until_s = messages.split_retry_time(reply.error.reason)
            assert words in reason
            assert (until_s is not None) == is_for_now
            assert centre.counters.total.down_bytes == 0
            pulling.cancel()

    asyncio.run(scenario())


def test_a_cached_model_is_neither_downloaded_nor_counted_again(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 4\n")
            for _ in range(2):
                centre.post_model(CONTENT)
                await SuperNode(it).pull()
                await until((it.home.files / DIGEST).exists)
            assert not centre.replies
            assert centre.counters.total.down_bytes == len(CONTENT)

    asyncio.run(scenario())


def test_a_full_disk_during_a_download_is_reported_without_a_path(tmp_path, monkeypatch):
    def full(descriptor, piece):
        if len(piece) >= MIB:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, piece)

    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            runner, notes = NotificationSocket(it.home.runner_socket), []
            centre.post_model(CONTENT)
            await SuperNode(it).pull()
            await until(lambda: notes.extend(runner.receive()) or any("missing" in note for note in notes))
            assert {"missing": DIGEST, "reason": "it cannot be written to the site's disk"} in notes
            runner.close()

    write = os.write
    monkeypatch.setattr(os, "write", full)
    asyncio.run(scenario())
