"""The SuperLink launcher, which renews the leases of running tasks and then executes SuperLink."""

import contextlib
import sqlite3
import subprocess
import sys

import pytest

from server.flower import task_leases
from tests.support.retention import submit
from tests.support.superlink_state import SuperLink


@pytest.mark.cold  # a fork does not really execute the program
def test_the_command_executes_the_program_also_if_the_database_is_damaged(tmp_path, capfd):
    (tmp_path / "state.db").write_text("no database at all, but long enough to be taken for one" * 20)
    program = [sys.executable, "-c", "print('in its place')"]
    subprocess.run(task_leases.argv(tmp_path / "state.db", program), check=True)
    out, err = capfd.readouterr()
    assert out == "in its place\n"
    assert err.startswith("could not renew the leases of running tasks: ")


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
    subprocess.run(task_leases.argv(superlink.path, [sys.executable, "-c", ""]), check=True)
    statuses = {run.run_id: run.status.status for run in state.get_run_info()}
    assert statuses == {running: "running", finished: "finished", claimed.run_id: "pending"}
