"""A real link reports its requests' states, and keeps the task of an interrupted run, against a scripted centre."""

import asyncio
import contextlib
import os

import pytest
from flwr.proto import message_pb2

from edge.link import activity
from edge.runner import heartbeat as heartbeat_module
from edge.spool import datagrams, stored_replies, studies
from edge.spool.datagrams import NotificationSocket
from edge.spool.inbox import Inbox
from edge.status import work_directories
from fl.flower.wire import deadlines
from fl.link import link_pb2 as link
from fl.link import link_pb2 as wire
from fl.protocol.study import Study
from tests.support.link.direct_centre import answer, arrived, id_of, scenario
from tests.support.link.fleet_centre import RUN
from tests.support.link.world import until

CANCELLED = wire.Settlement.CANCELLED


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(activity, "TICK_S", 0.02)
    monkeypatch.setattr(activity, "FIRST_AFTER_S", 0.0)
    monkeypatch.setattr(activity, "INTERVAL_S", 0.5)
    monkeypatch.setattr(heartbeat_module, "INTERVAL_S", 0.0)


async def started(it, *, run="heart", is_resumable=True):
    """Deliver a message, and start its task as the runner does."""
    it.centre.study = Study(run=run).to_json()
    message = await it.centre.deliver(content=b"round 1")
    await arrived(it.home, message)
    heartbeat = heartbeat_module.Heartbeat(it.home)
    heartbeat.begin(id_of(message))
    heartbeat.is_resumable, heartbeat.shares_progress = is_resumable, True
    heartbeat.note_progress(0.39)
    heartbeat.send_if_due()
    return message, heartbeat


async def reported(it, message, state, heartbeat=None, **fields):
    def is_reported():
        if heartbeat:
            heartbeat.send_if_due()
        return it.centre.activity and expected in it.centre.activity[-1].requests

    expected = wire.RequestState(message_id=id_of(message), state=state, **fields)
    it.centre.activity.clear()
    await until(is_reported)


@scenario()
async def test_the_state_follows_the_runners_heartbeat_and_is_silent_without_it(it, monkeypatch):
    with contextlib.closing(NotificationSocket(it.home.runner_socket)):
        message, heartbeat = await started(it)
        await reported(it, message, "working", heartbeat, tenths=3)
        await reported(it, waiting := await it.centre.deliver(), "queued", heartbeat)
        monkeypatch.setattr(activity, "RUNNER_SILENT_S", 0.1)
        await reported(it, message, "silent", tenths=3)
        await reported(it, waiting, "silent")
        await answer(it.home, waiting)
        await reported(it, waiting, "working")


@scenario()
async def test_waking_from_standby_is_not_silence(it, monkeypatch):
    monkeypatch.setattr(activity, "RUNNER_SILENT_S", 0.01)
    message = await it.centre.deliver()
    for _ in range(2):
        await reported(it, message, "starting")
    monkeypatch.setattr(activity, "RUNNER_START_S", 0.0)
    await reported(it, message, "silent")


@scenario()
async def test_a_new_fraction_waits_for_the_interval_and_never_decreases(it, monkeypatch):
    message, heartbeat = await started(it)
    await reported(it, message, "working", heartbeat, tenths=3)
    monkeypatch.setattr(activity, "INTERVAL_S", 600.0)
    for fraction in (0.7, 0.1, float("nan"), float("inf"), -1.0, "a record", None):
        heartbeat.note_progress(fraction)
    await reported(it, await it.centre.deliver(), "queued", heartbeat)
    assert it.centre.activity[-1].requests[0].tenths == 3
    monkeypatch.setattr(activity, "INTERVAL_S", 0.5)
    await reported(it, message, "working", heartbeat, tenths=7)


@scenario()
async def test_nothing_is_sent_for_a_young_request(it, monkeypatch):
    await until(lambda: it.centre.stream is not None)
    monkeypatch.setattr(activity, "FIRST_AFTER_S", 600.0)
    await started(it)
    await asyncio.sleep(0.2)
    assert not it.centre.activity


@scenario()
async def test_the_task_of_an_interrupted_run_continues_for_the_resumed_run(it):
    orphan, heartbeat = await started(it)
    await it.centre.settle(orphan, CANCELLED, is_interrupted=True)
    await it.centre.send(ended_runs=[RUN])
    it.centre.study = Study(run="another").to_json()
    await arrived(it.home, other := await it.centre.deliver(run_id=20, content=b"round 1"))
    await reported(it, other, "queued", heartbeat)
    assert list(it.centre.activity[-1].kept) == [wire.KeptWork(run="heart", run_id=RUN, is_running=True)]
    it.centre.study = Study(run="heart").to_json()
    await arrived(it.home, probe := await it.centre.deliver(run_id=21, kind="query"))
    await it.centre.settle(probe, CANCELLED)
    repeated = await it.centre.deliver(run_id=21, content=b"round 1")
    await reported(it, repeated, "working", heartbeat, tenths=3)
    update = await answer(it.home, orphan, b"an update")
    await until(lambda: not update.exists())
    assert (Inbox(it.home).messages(), it.centre.answers) == ([repeated, other], [])


@pytest.mark.parametrize("cause", ["stopped", "withdrawn", "repetition withdrawn", "other work", "secure", "resumed"])
@scenario()
async def test_a_task_that_no_run_will_use_is_cancelled(it, cause):
    message, _ = await started(it, is_resumable=cause not in ("secure", "resumed"))
    it.centre.unwanted = [RUN] if cause == "stopped" else []
    if cause != "resumed":  # a restarted gateway settles nothing for a minute
        await it.centre.settle(message, CANCELLED, is_interrupted=cause != "withdrawn")
    if cause == "other work":
        await it.centre.deliver(run_id=21, content=b"round 2")
    elif cause in ("repetition withdrawn", "resumed"):
        await arrived(it.home, repeated := await it.centre.deliver(run_id=21, content=b"round 1"))
        await it.centre.settle(repeated, CANCELLED)
    await until(lambda: not Inbox(it.home).has_message(id_of(message)))


@scenario()
async def test_a_stop_does_not_make_the_repeated_request_start_the_work_again(it):
    orphan, heartbeat = await started(it)
    await arrived(it.home, repeated := await it.centre.deliver(run_id=21, content=b"round 1"))
    it.centre.unwanted = [RUN]
    for _ in range(2):
        await reported(it, repeated, "working", heartbeat, tenths=3)
    assert Inbox(it.home).has_message(id_of(orphan))
    await it.centre.settle(repeated, CANCELLED, is_interrupted=True)
    await until(lambda: not Inbox(it.home).held())


@scenario()
async def test_kept_replies_are_deleted_when_their_run_has_ended_or_they_are_old(it):
    for run_id in (1, 2, 3):
        studies.store(it.home, run_id, Study(run=f"run-{run_id}"))
        stored_replies.path_of(it.home, run_id, "train").mkdir(parents=True)
    os.utime(stored_replies.path_of(it.home, 3, "train"), (0, 0))
    it.centre.unwanted = [1]
    await it.centre.send(ended_runs=[1, 2])
    await until(lambda: [entry.run for entry in stored_replies.entries(it.home)] == ["run-2"])


@scenario()
async def test_a_resumable_run_keeps_its_work_directory_for_its_lifetime_but_not_its_replies(it):
    it.centre.unwanted, it.centre.resumable = [1, 2, 3], [2, 3]
    for run_id, run in enumerate(("completed", "paused", "forgotten"), 1):
        studies.store(it.home, run_id, Study(run=run))
        stored_replies.path_of(it.home, run_id, "train").mkdir(parents=True)
        directory = work_directories.note_use(it.home, run, run_id, "heart")
    os.utime(directory.path, (0, 0))
    await it.centre.send(ended_runs=[1, 2, 3])
    await until(lambda: not stored_replies.entries(it.home) and len(work_directories.entries(it.home)) < 2)
    it.centre.activity.clear()
    await it.centre.send(ended_runs=[2])
    await until(lambda: it.centre.activity)  # so the first answer has had all its effects
    assert [entry.run for entry in work_directories.entries(it.home)] == ["paused"]
    it.centre.resumable = []
    await it.centre.send(ended_runs=[2])
    await until(lambda: not work_directories.entries(it.home))


@pytest.mark.parametrize(
    ("transfer", "received_s", "due_s"),
    [
        (link.Transfer(deadline_s=60), 500, 160),
        (link.Transfer(deadline_s=60, is_flexible=True), 500, 560),
        (link.Transfer(deadline_s=60, is_flexible=True), 1090, 1100),
        (link.Transfer(), 5, 1100),
    ],
)
def test_time_in_the_queue_does_not_shorten_a_flexible_deadline(transfer, received_s, due_s):
    head = message_pb2.Message(metadata={"created_at": 100, "ttl": 1000})
    assert deadlines.due_s(head.SerializeToString(), transfer, received_s=received_s) == due_s


@scenario()
async def test_the_runner_learns_which_of_its_quiet_runs_continue(it):
    it.centre.unwanted, it.centre.suspended = [1], [2]
    await started(it)
    answers = {}

    def has_all_answers():
        answers.update({note["quiet_run"]: note["continues"] for note in runner.receive() if "quiet_run" in note})
        return len(answers) == 3

    with contextlib.closing(NotificationSocket(it.home.runner_socket)) as runner:
        for run_id in (1, 2, 3):
            studies.store(it.home, run_id, Study(run=f"run-{run_id}"))
            datagrams.send(it.home.link_socket, {"quiet_run": run_id})
        await until(has_all_answers)
    assert answers == {1: False, 2: False, 3: True}
