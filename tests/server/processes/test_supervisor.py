"""The watch over Flower's executor."""

import dataclasses
import os
import signal

from fl.system.processes import Group
from server.processes import superlink, supervisor
from tests.support.play import PlayedSuperLink


class CountingSuperLink(PlayedSuperLink):
    """Lists the newest runs first, like SuperLink, and records which ones it has listed."""

    def __init__(self):
        super().__init__()
        self.listed = set()

    def runs(self, *, at_most=100):
        found = super().runs()[::-1][:at_most]
        self.listed.update(run.run_id for run in found)
        return found


def test_old_finished_runs_are_not_listed_again_but_a_pending_run_behind_a_finished_one_is_found(tmp_path, monkeypatch):
    def listed():
        control.listed.clear()
        assert watch.look() == []
        return control.listed

    monkeypatch.setattr(supervisor, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(supervisor, "STUCK_AFTER_S", 0)
    control = CountingSuperLink()
    with Group() as group:
        executor = group.start(superlink.EXECUTOR, ["sleep", "600"], env=os.environ, log=tmp_path / "log")
        watch = supervisor.ExecutorWatch(group, control)
        assert listed() == set()
        first, second, third = (control.start_run(b"", {}) for _ in range(3))
        control.stop(first)
        control.stop(third)
        assert listed() == {first, second, third}
        control.stop(second)
        assert listed() == {second, third}
        assert listed() == {third}

        stuck = control.start_run(b"", {})
        control.known[stuck] = dataclasses.replace(control.known[stuck], status="pending")
        control.stop(control.start_run(b"", {}))
        (message,) = watch.look()
        assert "has not started a pending run" in message
        assert executor.process.wait(60) == -signal.SIGKILL
