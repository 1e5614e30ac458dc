"""The centre's answer to a site that keeps a process or files for a run."""

import asyncio
from types import SimpleNamespace

import pytest
from sqlalchemy import update

from fl.link import link_pb2 as link
from server.gateway.retained_work import RetainedWork
from server.scheduler.states import DELETED, TRANSITIONS
from server.store.tables import Run
from tests.server.scheduler.test_suspended_runs import fleet  # noqa: F401


def test_a_run_that_returned_to_the_queue_loses_its_process_but_not_its_replies(fleet):  # noqa: F811
    name = fleet.submit("berlin")
    fleet.tick()
    run_id = int(fleet.run(name).flower_run)
    report = link.ActivityReport(kept=[link.KeptWork(run=name, run_id=run_id)])

    def answer():
        return asyncio.run(RetainedWork(fleet.store, None).answer(SimpleNamespace(mailbox=SimpleNamespace()), report))

    assert answer() == link.ActivityReply()
    fleet.serve()
    assert (fleet.active(), answer()) == ([], link.ActivityReply(suspended=[run_id]))
    fleet.advance_to(23)
    fleet.tick()
    assert (fleet.active(), answer()) == ([name], link.ActivityReply(suspended=[run_id]))


def answer_in_state(fleet, **columns):  # noqa: F811
    name = fleet.submit("berlin")
    with fleet.store.write() as session:
        session.execute(update(Run).values(flower_run="7", **columns))
    report = link.ActivityReport(kept=[link.KeptWork(run=name, run_id=7), link.KeptWork(run="unknown", run_id=8)])
    return asyncio.run(RetainedWork(fleet.store, None).answer(SimpleNamespace(mailbox=SimpleNamespace()), report))


@pytest.mark.parametrize("state", [*TRANSITIONS, DELETED])
def test_a_run_keeps_its_work_directories_until_it_is_completed_or_deleted(fleet, state):  # noqa: F811
    answer = answer_in_state(fleet, state=state)
    assert set(answer.unwanted) - set(answer.resumable) == ({7, 8} if state in ("completed", DELETED) else {8})
    assert (7 in answer.unwanted) == (state not in ("queued", "starting", "running", "interrupted"))


def test_an_app_that_cannot_be_resumed_loses_its_work_directories(fleet):  # noqa: F811
    answer = answer_in_state(fleet, state="failed", kind="app", lines=1, summary='{"resume_disabled": "no replay"}')
    assert answer == link.ActivityReply(unwanted=[7, 8])
