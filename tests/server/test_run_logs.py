"""Run logs are read from the journal, a restored backup or SuperLink's database, without a running centre."""

import re
import shutil
import types

import pytest
from flwr.supercore.constant import NOOP_FEDERATION_ID, TaskType

from fl import cli
from fl.errors import UnreachableError
from fl.journal import run_log
from fl.journal.event_log import Journal
from server import backup, run_logs
from server.api import run_output
from server.home import Home
from tests.support import members
from tests.support.superlink_state import state_in

NAME = "20261126-trial"


@pytest.fixture
def home(tmp_path):
    centre = members.make_centre(tmp_path / "home")
    centre.close()
    Journal.create(centre.home.runs / NAME, {"run": {"name": "trial", "rounds": 1, "seed": 1}}).close()
    return centre.home


def write(home, *texts):
    writer = run_log.Writer(home.runs / NAME)
    writer.append(texts)
    writer.close()


def texts(home, name=NAME):
    return [line.text for line in run_logs.read(home, name)]


def test_a_reader_continues_after_the_last_line_that_it_got(home):
    with pytest.raises(UnreachableError, match="has not started"):
        run_output.read(home, NAME, None)
    assert run_output.read(home, NAME, "7") == ("", 0.0, True)
    write(home, "first", "second")
    text, after, is_finished = run_output.read(home, NAME, "7")
    assert (text, is_finished) == ("first\nsecond\n", False)
    write(home, "third")
    replica = run_output.with_timestamps(run_output.from_control_plane(home, "https://127.0.0.1:9"))
    text, after, _ = replica(NAME, "8", after=after)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z third\n", text)
    assert run_output.read(home, NAME, "8", after=after) == ("", after, True)


@pytest.mark.parametrize("journals", ["none", "all"])
def test_a_log_survives_two_backups_and_continues_in_a_journal_that_is_copied_back(home, tmp_path, capsys, journals):
    write(home, "first")
    restored = home
    for number in (1, 2):
        backup.write(restored, file := tmp_path / f"{number}.backup", journals=journals)
        backup.restore(file, restored := Home(tmp_path / str(number)))
    assert backup.read(file)["format"] == (1 if journals == "none" else 2)
    assert cli.run(["run", "log", NAME, "--home", str(restored.path)]) == 0
    assert capsys.readouterr().out == "first\n"
    if journals == "none":
        write(home, "after the backup")
        shutil.copytree(home.runs, restored.runs)
        assert texts(restored) == ["first", "after the backup"]


def test_logs_that_only_superlink_has_are_read_backed_up_and_copied_to_the_journal(home, tmp_path, monkeypatch):
    home.run_folders.mkdir(parents=True)
    state = state_in(home.superlink_database)

    def attempt(journal, *chunks):
        config = {"journal": f"/old/place/runs/{journal}"}
        run = state.create_run(None, None, "", config, NOOP_FEDERATION_ID, None, "", TaskType.SERVER_APP)
        (task,) = state.get_run_info(run_ids=[run])
        for chunk in chunks:
            state.add_task_log(task.primary_task_id, chunk)
        return run

    attempt(NAME, "one\ntw", f"o in {home.path}/runs\n")
    attempt(NAME, "three\n")
    (home.runs / "app" / "files").mkdir(parents=True)
    (home.run_folders / str(attempt(NAME, "of an app\n"))).symlink_to("/old/place/runs/app/files")
    expected = ["one", "two in $STATE_DIR/runs", f"--- run {NAME} was resumed ---", "three"]
    assert (texts(home), texts(home, "app")) == (expected, ["of an app"])
    backup.write(home, tmp_path / "backup", journals="none")
    backup.restore(tmp_path / "backup", restored := Home(tmp_path / "restored"))
    assert texts(restored) == expected

    run_logs.import_from_superlink(home)
    assert [line.text for line in run_log.read([run_log.path_of(home.runs / NAME)])] == expected
    # On a noexec file system, the ServerApps of 0.5.0 wrote only to SuperLink.
    attempt(NAME, "four\n")
    monkeypatch.setattr(run_logs.os, "statvfs", lambda path: types.SimpleNamespace(f_flag=run_logs.os.ST_NOEXEC))
    run_logs.import_from_superlink(home)
    assert texts(home) == [*expected, expected[2], "four"]
