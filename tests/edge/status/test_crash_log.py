"""The supervisor records which exits of a site's processes are crashes."""

import os

import pytest

from edge.home import Home
from edge.status import crashes
from fl.system.processes.supervision import Group, Restart
from tests.support.waiting import wait_until

RESTART = Restart(first_delay_s=0.0, expected={"Exit Code: 305": "not authenticated yet"}, expected_delay_s=0.0)


@pytest.mark.parametrize(
    ("name", "script", "expected"),
    [
        ("runner", "echo a record; exit 1", ("runner", "exited with status 1", 3)),
        ("link", "exit 137", ("link", "was killed by SIGKILL", 3)),
        ("supernode", "echo Exit Code: 305; kill -9 $$", ("SuperNode", "was killed by SIGKILL", 3)),
        ("supernode", "exit 1", ("SuperNode", "exited with status 1", 2)),
        ("supernode", "echo Exit Code: 305; exit 1", None),
    ],
)
def test_each_unexpected_exit_is_counted_once(tmp_path, name, script, expected):
    home = Home(tmp_path)
    with Group() as group:
        log = crashes.CrashLog(home, group)
        child = group.start(name, ["sh", "-c", script], env=os.environ, log=tmp_path / "log", restart=RESTART)

        def has_exited_three_times():
            group.poll()
            log.poll()
            log.poll()
            return child.lives == 3 and not child.is_running

        wait_until(has_exited_three_times, tick_s=0.005)
        found = [(crash.process, crash.reason, crash.count) for crash in crashes.read(home)]
        assert found == ([expected] if expected else [])
        crashes.CrashLog(home, group)
        assert crashes.read(home) == []
