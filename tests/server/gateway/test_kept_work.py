"""The centre's answer to a site that keeps a process for a run."""

import asyncio
from types import SimpleNamespace

from fl.link import link_pb2 as link
from server.gateway._kept_work import KeptWork
from tests.server.scheduler.test_suspended_runs import fleet  # noqa: F401


def test_a_run_that_returned_to_the_queue_loses_its_process_but_not_its_replies(fleet):  # noqa: F811
    name = fleet.submit("berlin")
    fleet.tick()
    run_id = int(fleet.run(name).flower_run)
    report = link.ActivityReport(kept=[link.KeptWork(run=name, run_id=run_id)])

    def answer():
        return asyncio.run(KeptWork(fleet.store, None).answer(SimpleNamespace(mailbox=SimpleNamespace()), report))

    assert answer() == link.ActivityReply()
    fleet.serve()
    assert (fleet.active(), answer()) == ([], link.ActivityReply(suspended=[run_id]))
    fleet.advance_to(23)
    fleet.tick()
    assert (fleet.active(), answer()) == ([name], link.ActivityReply(suspended=[run_id]))
