"""File transfers are atomic, send each byte once, and upload an attachment before its reply."""

import asyncio
import datetime
import errno
import hashlib
import os
import random

import numpy as np
import pytest

from edge.connection import limits
from edge.connection.files import Files
from edge.link import show
from edge.spool.datagrams import NotificationSocket
from fl.flower.wire import deadlines
from fl.link.files import DamagedError
from fl.link.link_pb2 import Difference, FileRef, Settlement
from tests.fl.updates.test_difference import transfer
from tests.support.link.direct_centre import answer, arrived, id_of
from tests.support.link.file_centre import FileCentre
from tests.support.link.fleet_centre import RUN, object_id
from tests.support.link.wires import Line
from tests.support.link.world import link, until, world

MIB = 1 << 20
CONTENT = random.Random(5).randbytes(3 * MIB + 17)
DIGEST = hashlib.sha256(CONTENT).hexdigest()
HOUR_S, DAY_S = 3600, 86_400
NOON_S = datetime.datetime(2031, 3, 4, 12, tzinfo=datetime.UTC).timestamp()


async def deliver_at_noon(it, up_bytes, deadline_s, spent_bytes=0):
    """Stop the link's clock at noon, and send a model. Return the message and a list that holds the time."""
    now_s = [NOON_S]
    it.status.centre.limits.clock = lambda: now_s[0]
    it.status.centre.limits.count(up=spent_bytes)
    times = {"deadline_s": deadline_s, "created_at": NOON_S, "ttl": deadlines.ttl_for(deadline_s)}
    return await it.centre.deliver_model(CONTENT, up_bytes=up_bytes, **times), now_s


def slow_line(port):
    return Line(port, bytes_per_s=4 * MIB)


def test_a_model_download_resumes_at_the_next_byte_after_an_outage(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, line=slow_line) as it:
            part = it.home.files / f"{DIGEST}.part"
            await centre.deliver_model(CONTENT)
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

    asyncio.run(scenario())


def test_a_reply_is_sent_after_its_attachment_and_both_are_removed(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, line=slow_line) as it:
            message = await centre.deliver_model()
            await answer(it.home, message, CONTENT)
            await until(lambda: centre.answers or centre.came(id_of(message), CONTENT))
            assert centre.came(id_of(message), CONTENT)
            assert centre.counters.total.up_bytes == len(CONTENT)
            await until(lambda: centre.answers)
            await centre.settle(message, Settlement.RECEIVED)
            await until(lambda: not it.status.outbox.message_ids())
            assert not list((it.home.files / "up").iterdir())
            assert it.status.outbox.size_bytes == 0

    asyncio.run(scenario())


def test_a_restarted_link_uploads_the_rest_of_a_file(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, line=slow_line, start=False) as it:
            async with link(it):
                message = await centre.deliver_model()
                await answer(it.home, message, CONTENT)
                await until(lambda: centre.counters.total.up_bytes > MIB)
            assert not centre.came(id_of(message), CONTENT)
            async with link(it):
                await until(lambda: centre.answers)
            assert centre.came(id_of(message), CONTENT)
            assert centre.counters.total.up_bytes == len(CONTENT), "a byte was sent twice"

    asyncio.run(scenario())


def test_an_upload_resumes_at_the_next_byte_after_an_outage(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, line=slow_line) as it:
            message = await centre.deliver_model()
            await arrived(it.home, message)
            it.line.when_up = (it.line.up_bytes + MIB + MIB // 2, it.line.cut)
            await answer(it.home, message, CONTENT)
            await until(lambda: it.line.when_up is None)
            it.line.reset()  # drop the connection; new ones hang
            it.line.bytes_per_s = None
            await until(lambda: it.status.centre.channel.connection is None)
            assert not centre.answers
            it.line.mend()
            await until(lambda: centre.answers)
            assert centre.came(id_of(message), CONTENT)
            assert centre.counters.total.up_bytes == len(CONTENT), "a byte was sent twice"

    asyncio.run(scenario())


def test_a_damaged_partial_model_is_downloaded_again(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre, start=False) as it:
            it.home.files.mkdir()
            (it.home.files / f"{DIGEST}.part").write_bytes(bytes(MIB))
            async with link(it):
                await arrived(it.home, await centre.deliver_model(CONTENT))
                await until(lambda: (it.home.files / DIGEST).exists())
            assert (it.home.files / DIGEST).read_bytes() == CONTENT

    asyncio.run(scenario())


def test_the_runner_is_notified_if_the_centre_no_longer_has_the_model(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            runner = NotificationSocket(it.home.runner_socket)
            message = centre.model_message(CONTENT)
            (centre.files.directory / "7" / DIGEST).unlink()
            await centre.send(message=message)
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
            message = await centre.deliver_model()
            path = await answer(it.home, message, CONTENT)
            path.write_bytes(CONTENT[:-1] + b"?")  # before the link's next turn
            assert (await centre.error()).reason.endswith("its file was damaged on this site's disk")
            await centre.settle(message, Settlement.RECEIVED)
            await until(lambda: it.status.outbox.given_up)
            assert it.status.outbox.given_up == ["its file was damaged on this site's disk"]
            assert not list(centre.files.directory.rglob(f"{id_of(message)}.*"))

    asyncio.run(scenario())


def test_an_upload_pauses_while_the_daily_budget_is_spent(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            message = await centre.deliver_model()
            await arrived(it.home, message)
            await until((it.home.files / object_id(b"a model")).exists)
            it.home.policy.write_text("[limits]\nmib_per_day = 2\n")
            left_bytes = it.status.centre.limits.bytes_left()
            assert 2 * MIB - 1000 < left_bytes < 2 * MIB
            await answer(it.home, message, CONTENT)
            await until(lambda: centre.counters.total.up_bytes >= left_bytes)
            await asyncio.sleep(0.5)
            assert centre.counters.total.up_bytes == left_bytes
            it.home.policy.write_text("[limits]\nmib_per_day = 20\n")
            await until(lambda: centre.answers)
            assert centre.came(id_of(message), CONTENT)
            assert centre.counters.total.up_bytes == len(CONTENT)

    asyncio.run(scenario())


def test_a_round_larger_than_the_daily_budget_takes_the_announced_days(tmp_path, monkeypatch):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 1.75\n")
            site, total, per_day = it.status.centre.limits, centre.counters.total, 7 * MIB // 4
            message, now_s = await deliver_at_noon(it, len(CONTENT), 3 * DAY_S)
            await arrived(it.home, message)
            for day in (1, 2, 3):
                if day == 2:
                    await until((it.home.files / DIGEST).exists)
                    await answer(it.home, message, CONTENT)
                await until(lambda day=day: site.closed() and total.down_bytes + total.up_bytes >= day * per_day - 999)
                assert total.down_bytes + total.up_bytes <= day * per_day
                assert it.status.report().transfer_ends_s == pytest.approx(NOON_S + 2.5 * DAY_S, abs=5)
                assert (
                    "transfer",
                    f"needs at least {84 - 24 * day} h 00 min more, because of the policy's limits",
                ) in (show.rows(it.status.as_dict() | {"gpus": [], "gpu_problem": ""}, now_s[0]))
                site.flush()
                now_s[0] += DAY_S
            await until(lambda: centre.answers)
            assert centre.came(id_of(message), CONTENT)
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
            await deliver_at_noon(it, up_bytes, HOUR_S, spent_bytes=2 * MIB)
            reason = await centre.reason()
            assert words in reason.text
            assert (reason.until_s is not None) == is_for_now
            assert centre.counters.total.down_bytes == 0

    asyncio.run(scenario())


def test_a_cached_model_is_neither_downloaded_nor_counted_again(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            it.home.policy.write_text("[limits]\nmib_per_day = 4\n")
            for _ in range(2):
                await arrived(it.home, await centre.deliver_model(CONTENT))
                await until((it.home.files / DIGEST).exists)
            assert not centre.answers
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
            await arrived(it.home, await centre.deliver_model(CONTENT))
            await until(lambda: notes.extend(runner.receive()) or any("missing" in note for note in notes))
            assert {
                "missing": DIGEST,
                "reason": "it cannot be written to the site's disk",
                "cause": "disk_full",
            } in notes
            runner.close()

    write = os.write
    monkeypatch.setattr(os, "write", full)
    asyncio.run(scenario())


@pytest.mark.parametrize("fault", ["", "lacks the old model", "wrong values", "malformed", "withdrawn"])
def test_a_model_is_computed_from_its_difference_or_else_downloaded_whole(tmp_path, fault):
    old, new = np.random.default_rng(1).normal(size=(2, MIB // 4)).astype(np.float32)
    content, old_file, new_file, _ = transfer([old.size], old, new)
    content = {"wrong values": content[:9000] + bytes(50) + content[9050:], "malformed": content[:9000]}.get(
        fault, content
    )
    name, old_name, new_name = (hashlib.sha256(it).hexdigest() for it in (content, old_file, new_file))

    async def scenario():
        centre = FileCentre(tmp_path / "files")
        async with world(tmp_path, centre=centre) as it:
            if fault != "lacks the old model":
                await centre.deliver_model(old_file)
                await until((it.home.files / old_name).exists)
            before = centre.counters.total.down_bytes
            message = centre.model_message(new_file)
            file = FileRef(digest=name, size_bytes=len(content))
            message.transfer.difference.CopyFrom(Difference(file=file, old_model=old_name, new_model=new_name))
            if fault != "withdrawn":
                (centre.files.directory / str(RUN) / name).write_bytes(content)
            await centre.send(message=message)
            await until((it.home.files / new_name).exists)
            assert (it.home.files / new_name).read_bytes() == new_file
            await until(lambda: not list(it.home.files.glob(f"{name}*")))
            return centre.counters.total.down_bytes - before

    is_fetched = fault not in ("lacks the old model", "withdrawn")
    assert asyncio.run(scenario()) == len(content) * is_fetched + len(new_file) * bool(fault)
