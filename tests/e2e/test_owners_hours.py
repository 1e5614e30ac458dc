"""A run waits for the sites' training windows, also across a crash of the server."""

from __future__ import annotations

import contextlib
import datetime
import os
import signal
from pathlib import Path

import pytest

from fl.journal import events
from fl.journal.event_log import load_state, read
from tests.e2e.test_control_room import model_of, undisturbed
from tests.support.control_room import Room

pytestmark = [pytest.mark.federation, pytest.mark.timeout(600)]

RUN = {
    "run": {"name": "patient", "rounds": 2, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"open_for_s": 900.0},
    "evaluation": {"sites_every": 0},
}


def hours_from(moment: datetime.datetime) -> str:
    return f'[hours]\nwork = ["daily {moment:%H:%M}-{moment + datetime.timedelta(hours=6):%H:%M} UTC"]\n'


def signal_sites(folder: Path, number: int) -> None:
    """Send a signal to the sites' processes, to suspend or resume them."""
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            with contextlib.suppress(OSError):
                if f"{folder}/site-".encode() in (entry / "cmdline").read_bytes():
                    os.kill(int(entry.name), number)


def test_a_run_waits_for_the_same_training_windows_after_its_server_is_killed(tmp_path: Path) -> None:
    room = Room(tmp_path, sites=3)
    try:
        with room.client() as client:
            room.wait(lambda: client.fleet().levels.get("good", 0) == 3, "the sites")
            signal_sites(tmp_path, signal.SIGSTOP)  # the run's startup time is unpredictable
            journal = room.home.runs / client.start_run(config=RUN)
        room.wait(lambda: load_state(journal).sessions, "the run's server")
        opens = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=100)
        opens = opens.replace(second=0, microsecond=0)
        for number in (1, 2, 3):
            moment = opens + datetime.timedelta(minutes=number // 3)  # site-3 a minute later
            (tmp_path / f"site-{number}" / "policy.toml").write_text(hours_from(moment))
        signal_sites(tmp_path, signal.SIGCONT)
        room.wait(lambda: load_state(journal).waits, "a refusal")
        assert room.kill_part("serverapp")
        room.wait(lambda: load_state(journal).status == "completed", "the run", timeout_s=400.0)
        state, happened = load_state(journal), read(journal)
        assert state.sessions == 2
        assert next(it for it in happened if isinstance(it.event, events.ModelInitialised)).time >= opens
        assert not [it for it in happened if isinstance(it.event, events.ReplyFailed)]
        waits = [it.event for it in happened if isinstance(it.event, events.SiteWaits)]
        assert {round(event.until_s - opens.timestamp()) // 60 for event in waits} <= {0, 1}
        assert [len(entry.opened) for entry in state.rounds.values()] == [1, 1]
        assert {entry.closed.survivors for entry in state.rounds.values()} == {("site-1", "site-2", "site-3")}
        assert model_of(journal, 2) == undisturbed(room, RUN, tmp_path)
    finally:
        signal_sites(tmp_path, signal.SIGCONT)
        room.end()
