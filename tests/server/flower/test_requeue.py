"""The SuperLink launcher, which requeues lost messages and then executes SuperLink."""

import contextlib
import sqlite3
import subprocess
import sys

import pytest

from server.flower.superlink import requeue
from tests.support.retention import submit
from tests.support.superlink_state import SuperLink


@pytest.mark.cold  # a fork does not really execute the program
def test_the_command_requeues_and_then_executes_the_program(tmp_path, capfd):
    superlink = SuperLink(tmp_path / "state.db")
    superlink.send()
    superlink.given()
    program = [sys.executable, "-c", "print('in its place')"]
    subprocess.run(requeue.argv(superlink.path, tmp_path / "ledger.db", program), check=True)
    out, err = capfd.readouterr()
    assert (out, err) == ("in its place\n", "requeued: 1 message, 0 replies\n")
    assert len(superlink.given()) == 1


@pytest.mark.cold
def test_superlinks_downtime_does_not_fail_a_running_task_or_hold_a_claimed_one(tmp_path):
    superlink = SuperLink(tmp_path / "state.db")
    state = superlink.state
    running = submit(state, {}, is_finished=False)
    finished = submit(state, {})
    (claimed,) = state.get_run_info(run_ids=[superlink.run])
    assert state.claim_task(claimed.primary_task_id)
    with contextlib.closing(sqlite3.connect(superlink.path)) as db, db:
        db.execute("UPDATE task SET active_until = starting_at WHERE finished_at IS NULL")
    subprocess.run(requeue.argv(superlink.path, tmp_path / "ledger.db", [sys.executable, "-c", ""]), check=True)
    statuses = {run.run_id: run.status.status for run in state.get_run_info()}
    assert statuses == {running: "running", finished: "finished", claimed.run_id: "pending"}
