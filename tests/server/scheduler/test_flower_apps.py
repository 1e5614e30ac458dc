"""Flower apps in the queue, against a fake SuperLink."""

import dataclasses
import json

import httpx
import pytest

from fl.errors import BusyError, ConfigError, UnreachableError
from fl.journal import app_sites, events
from fl.journal.app_run import BUNDLE, FILES, REPLAY, AppRun
from fl.journal.event_log import load_state
from fl.link.report import OfferedDataset, SiteReport
from fl.protocol.study import Study
from server.scheduler import recover
from server.scheduler.loop import MAX_CRASHES
from server.scheduler.studies import study_of
from server.settings.server import AppsConfig
from server.store import audit
from server.store.tables import Site
from server.views.run.runs import run_row
from server.views.run.waits import waits
from tests.support import control_planes
from tests.support.app_runs import open_play, submit, without_journal
from tests.support.play import ADA, SERVER_ERROR


@pytest.fixture
def play(tmp_path):
    made = open_play(tmp_path)
    yield made
    made.centre.close()


def running(play, **options):
    name = submit(play, **options)
    play.tick()
    app = play.app(name)
    play.tick()
    return name, app


def interrupt_submission(play, error, *, is_accepted=True):
    """Run one tick in which the response to the submission does not arrive."""
    start_run = play.superlink.start_run

    def interrupted(*given):
        if is_accepted:
            start_run(*given)
        raise error

    play.superlink.start_run = interrupted
    try:
        play.tick()
    except KeyboardInterrupt:
        play.new_controller()
    play.superlink.start_run = start_run


def test_an_app_runs_from_its_journal_and_its_replay_is_discarded_at_the_end(play):
    name = submit(play, {"rounds": 2})
    directory = play.centre.home.runs / name
    assert (play.run(name).state, play.run(name).kind, play.run(name).title) == ("queued", "app", "tests/mean-app")
    assert AppRun.load(directory) == AppRun(app="tests/mean-app", run_config={"rounds": 2, "pause-s": 0.0})
    play.tick()
    assert (play.run(name).state, play.superlink.known[1].config) == ("starting", {"rounds": 2})
    assert (play.centre.home.run_folders / "1").resolve() == (directory / FILES).resolve()
    app = play.app(name)
    (directory / REPLAY).mkdir()
    app.journal.append(events.RoundsPlanned(rounds=2))
    app.round(1)
    play.tick()
    assert run_row(play.run(name), play.at_s).words == "round 2 of 2"
    app.end()
    play.tick()
    assert (play.run(name).state, (directory / REPLAY).exists()) == ("completed", False)
    with play.store.read() as session:
        assert [row.action for row in audit.rows(session)] == ["run.start", "run.start", "run.complete"]


def test_a_crashed_app_restarts_with_the_same_state_id_until_it_crashes_too_often(play):
    name, app = running(play)
    other = submit(play)
    play.tick()
    state_id = study_of(play.store, 1).state_id
    assert len({"", state_id, study_of(play.store, 2).state_id}) == 3
    for _ in range(MAX_CRASHES - 1):
        app.die()
        play.tick(2, every_s=60)
        assert study_of(play.store, int(play.run(name).flower_run)).state_id == state_id
        assert play.superlink.alive() == [2, int(play.run(name).flower_run)]
        app = play.app(name)
    app.die()
    play.tick()
    assert (play.run(name).state, play.run(other).state) == ("failed", "starting")
    assert play.run(name).reason.startswith(f"crashed {MAX_CRASHES} times in round 1")


def test_an_app_is_paused_and_resumed(play):
    name, app = running(play)
    play.actions.runs.pause(ADA, name)
    play.tick()
    assert (play.run(name).state, play.superlink.alive()) == ("pausing", [])
    app.die()
    play.tick()
    assert play.run(name).state == "paused"
    play.actions.runs.resume(ADA, name)
    play.tick()
    assert (play.run(name).state, play.superlink.alive()) == ("starting", [2])


def test_an_app_that_cannot_be_replayed_refuses_pause_and_resume_and_fails_on_a_crash(play):
    name, app = running(play)
    app.journal.append(events.ResumeDisabled(reason="its replies exceed the limit"))
    play.tick()
    assert run_row(play.run(name), play.at_s).can == ("stop",)
    with pytest.raises(BusyError, match="cannot be paused: its replies exceed the limit"):
        play.actions.runs.pause(ADA, name)
    app.die()
    play.tick()
    row = run_row(play.run(name), play.at_s)
    assert (row.state, row.can, row.advice) == ("failed", (), f"fl run log {name}")
    assert "exited unexpectedly, and the run cannot be resumed: its replies exceed" in row.words
    with pytest.raises(BusyError, match="cannot be resumed: its replies exceed the limit"):
        play.actions.runs.resume(ADA, name)


def http_failure(status, url):
    """Return the details that Flower stores if a ServerApp's request gets this status."""
    with pytest.raises(httpx.HTTPStatusError) as raised:
        httpx.Response(status, request=httpx.Request("POST", url)).raise_for_status()
    return f"ServerApp failed with exception: {raised.value}"


@pytest.mark.parametrize(
    ("how", "details", "state"),
    [
        ("failed", "ServerApp failed with exception: No module named 'x'", "failed"),
        ("completed", "", "failed"),
        ("failed", "ServerApp failed with exception: cannot write /apps: No space left on device", "starting"),
        ("failed", "No heartbeat received from the task", "starting"),
        ("failed", http_failure(412, "https://127.0.0.1:31512/v1/runtime/pull-task-input"), "starting"),
        ("failed", http_failure(500, "https://127.0.0.1:31512/v1/runtime/pull-task-input"), "starting"),
        ("failed", http_failure(404, "https://127.0.0.1:8000/simple/torch"), "failed"),
    ],
)
def test_an_error_before_the_journal_is_opened_fails_the_run_at_once_but_a_crash_does_not(play, how, details, state):
    name = submit(play)
    play.tick()
    play.superlink.finish(1, how, details)
    play.tick()
    assert (play.run(name).state, play.run(name).lives) == (state, 1 if state == "failed" else 2)
    assert state != "failed" or (details.replace("\n", " ") or "without its journal") in play.run(name).reason


def test_an_apps_exception_is_stored_as_one_line_of_text(play):
    name, app = running(play)
    app.end("failed", "the ServerApp raised ValueError: a\x00b\n\x1b[2Jc")
    play.tick()
    assert (play.run(name).state, play.run(name).reason) == ("failed", "the ServerApp raised ValueError: a b  [2Jc")


def test_an_app_stopped_directly_in_superlink_is_not_restarted(play):
    name, app = running(play)
    play.superlink.finish(1, "stopped")
    app.die()
    play.tick(2)
    assert (play.run(name).state, load_state(play.centre.home.runs / name).status) == ("stopped", "stopped")


def test_a_run_has_no_description_until_its_submission_is_confirmed(play):
    """An empty description would make the sites use their default dataset."""
    name = submit(play, purpose="audit")
    interrupt_submission(play, UnreachableError("no response"))
    assert study_of(play.store, 1) is None
    play.tick()
    study = dataclasses.replace(study_of(play.store, 2), state_id="")
    assert study == Study(run=name, project="xray", submitter=ADA.who, purpose="audit")
    assert study_of(play.store, 99) == Study()


@pytest.mark.parametrize("create", [submit, without_journal])
@pytest.mark.parametrize("error", [KeyboardInterrupt(), UnreachableError("no response")], ids=["crash", "timeout"])
@pytest.mark.parametrize("is_accepted", [False, True])
def test_an_interrupted_submission_leaves_one_flower_run_and_spares_an_identical_one(play, create, error, is_accepted):
    other = create(play)
    play.tick()
    name = create(play)
    interrupt_submission(play, error, is_accepted=is_accepted)
    play.tick(3)
    assert (play.run(name).state, play.run(other).flower_run) == ("starting", "1")
    assert play.superlink.alive() == [1, int(play.run(name).flower_run)]
    assert (play.centre.home.run_folders / play.run(name).flower_run).resolve().parent.name == name


def test_a_lost_submission_is_stopped_even_if_its_run_was_stopped_meanwhile(play):
    play.superlink.become(play.superlink.start_run(b"", {}), pending_at="2020-01-01T00:00:00+00:00")  # somebody else's
    name = submit(play)
    interrupt_submission(play, UnreachableError("no response"))
    play.actions.runs.stop(ADA, name)
    play.tick()
    assert (play.run(name).state, play.superlink.alive()) == ("stopped", [1])


@pytest.mark.parametrize("create", [submit, without_journal])
def test_a_linked_submission_is_adopted_after_a_controller_crash(play, create):
    names = [create(play), create(play)]
    play.tick()
    for name in names:
        play.controller.transitions.set(play.run(name), flower_run=None)
    play.new_controller()
    play.tick()
    assert [(play.run(name).flower_run, play.run(name).lives) for name in names] == [("1", 1), ("2", 1)]


def test_an_app_is_not_submitted_while_its_link_cannot_be_written(play):
    name, folders = submit(play), play.centre.home.run_folders
    folders.mkdir(parents=True)
    (folders / "pending").touch()
    play.tick()
    assert (play.run(name).state, play.superlink.known) == ("interrupted", {})
    assert "cannot write" in play.run(name).reason
    (folders / "pending").unlink()
    play.tick()
    assert (play.run(name).state, play.superlink.alive()) == ("starting", [1])


def test_an_app_whose_run_config_names_another_journal_is_not_taken_for_that_run(play):
    victim = play.submit(start_s=play.at_s + 3)
    submit(play)
    play.tick()
    play.superlink.become(1, config={"journal": str((play.centre.home.runs / victim).resolve())})
    play.tick()
    assert play.superlink.alive() == [1, 2]


@pytest.mark.parametrize(("content", "reason"), [(None, "cannot read its app.fab"), (b"x", "app.fab was changed")])
def test_a_bundle_that_is_gone_or_changed_fails_its_run(play, content, reason):
    name = submit(play)
    bundle = play.centre.home.runs / name / BUNDLE
    bundle.write_bytes(content) if content else bundle.unlink()
    play.tick()
    assert (play.run(name).state, play.superlink.known) == ("failed", {})
    assert reason in play.run(name).reason


def test_an_invalid_app_or_override_leaves_nothing_behind(play, tmp_path):
    with pytest.raises(ConfigError, match="unknown run config key round"):
        submit(play, {"round": 2})
    with pytest.raises(ConfigError, match=r"it has no pyproject\.toml"):
        play.actions.runs.submit_app(ADA, tmp_path, {})
    assert not list((play.centre.home.path / "runs").glob("*"))


def test_the_replay_limit_comes_from_the_server_settings(play):
    home = play.centre.home
    home.write_config(dataclasses.replace(home.config(), apps=AppsConfig(replay_limit_gib=0.5)))
    assert AppRun.load(home.runs / submit(play)).replay_limit_bytes == 512 * 1024 * 1024


def test_an_apps_journal_without_a_row_is_adopted_as_an_app_that_cannot_resume(play):
    AppRun(app="tests/found", run_config={"task": 1}).create_journal(play.centre.home.runs / "found").close()
    assert recover.adopt(play.store, play.centre.home.runs) == ["found"]
    assert (play.run("found").kind, play.run("found").title) == ("app", "tests/found")
    with pytest.raises(BusyError, match="imported"):
        play.actions.runs.resume(ADA, "found")


# ---- sites ----


def add_site(play, name, labels=None, **datasets):
    """Add a site whose datasets are given with their projects; without any, it has not reported them yet."""
    offers = [{"name": dataset, "projects": projects} for dataset, projects in datasets.items()]
    report = json.dumps({"datasets": offers} if offers else {})
    with play.store.write() as session:
        session.add(control_planes.a_site(name, labels=json.dumps(labels or {}), report=report))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {"north", "old"}),
        ({"project": "sepsis"}, {"north", "south", "old"}),
        ({"sites": {"region": "eu"}}, {"north"}),
        ({"dataset": "wards"}, {"south", "west"}),
        ({"dataset": "wards", "sites": {"region": "eu"}}, {"south"}),
    ],
)
def test_labels_project_and_dataset_restrict_an_apps_sites(play, options, expected):
    add_site(play, "north", {"region": "eu"}, default=None, wards=["sepsis"])
    add_site(play, "south", {"region": "eu"}, default=["sepsis"], wards=None)
    add_site(play, "west", wards=["xray"])
    add_site(play, "old")
    name = submit(play, **options)
    play.tick()
    assert app_sites.load(play.centre.home.runs / name) == expected


def test_an_app_is_refused_only_if_it_is_meant_for_an_outdated_site(play):
    add_site(play, "north", {"region": "eu"}, default=None, wards=None)
    report = SiteReport(revision=1, facts={"fedfleet": "0.5.0"}, datasets=(OfferedDataset(name="default"),))
    with play.store.write() as session:
        session.add(control_planes.a_site("west", report=report.to_json()))
    with pytest.raises(ConfigError, match=r"^west needs an upgrade"):
        submit(play)
    for options in ({"sites": {"region": "eu"}}, {"dataset": "wards"}):
        assert play.run(submit(play, **options)).state == "queued"


def test_sites_that_enrol_or_change_their_datasets_during_a_run_are_seen_only_if_they_admit_its_project(play):
    add_site(play, "north", default=None)
    name, app = running(play)
    add_site(play, "south", default=["xray"])
    add_site(play, "west", default=["sepsis"])
    with play.store.write() as session:
        session.get_one(Site, 1).report = json.dumps({"datasets": [{"name": "default", "projects": []}]})
    play.tick()
    assert app_sites.load(play.centre.home.runs / name) == {"south"}
    app.die()


@pytest.mark.parametrize(
    ("options", "message"),
    [({"sites": {"a": "b"}}, "no site has the labels a=b"), ({}, "no site offers the dataset default to the project")],
)
def test_an_app_that_would_see_no_site_is_refused(play, options, message):
    add_site(play, "north", default=["sepsis"])
    with pytest.raises(ConfigError, match=message):
        submit(play, **options)
    assert not list(play.centre.home.runs.glob("*"))


# ---- runs without a journal ----


def test_an_app_without_a_journal_follows_superlink_and_restarts_from_the_beginning(play):
    name = without_journal(play)
    play.tick()
    play.superlink.become(1, status="running")
    play.tick()
    assert (play.run(name).state, study_of(play.store, 1).state_id) == ("running", "")
    with pytest.raises(BusyError, match="cannot be paused: it has no journal"):
        play.actions.runs.pause(ADA, name)
    play.superlink.finish(1, "failed", "no heartbeat from its ServerApp")
    play.tick()
    row = run_row(play.run(name), play.at_s)
    assert (row.words, row.can) == ("failed after no rounds: no heartbeat from its ServerApp", ("resume",))
    play.actions.runs.resume(ADA, name)
    play.tick()
    play.superlink.finish(2, "completed")
    play.tick()
    assert (play.run(name).state, play.run(name).lives) == ("completed", 2)


@pytest.mark.parametrize("is_direct", [False, True])
def test_an_app_without_a_journal_is_stopped(play, is_direct):
    name = without_journal(play)
    play.tick()
    play.superlink.stop(1) if is_direct else play.actions.runs.stop(ADA, name)
    play.tick(2)
    assert (play.run(name).state, play.superlink.alive()) == ("stopped", [])


@pytest.mark.parametrize(("create", "state"), [(without_journal, "failed"), (submit, "starting")])
def test_an_app_survives_a_superlink_outage_and_with_a_journal_also_the_loss_of_its_database(play, create, state):
    name = create(play)
    play.tick()
    play.superlink.is_up = False
    later = create(play)
    play.tick(3)
    assert (play.run(name).state, play.run(later).state) == ("starting", "queued")
    play.superlink.is_up = True
    play.superlink.known = dict.fromkeys([5], dataclasses.replace(play.superlink.known[1], run_id=5))
    play.tick()
    assert (play.run(name).state, play.run(later).state) == (state, "starting")


def test_the_status_says_what_an_app_waits_for(play):
    name, app = running(play)

    def row_after(**fields):
        app.journal.append(events.RunWaiting(**fields))
        play.tick()
        run = play.run(name)
        with play.store.read() as session:
            return run_row(run, play.at_s, waits(session, play.at_s, [run]).get(run.number))

    row = row_after(cause="sites", needed=20, online=3)
    assert row.words.endswith("the app needs 20 sites and sees 3")
    assert (row.condition, row.advice) == ("waiting_for_sites", f"connect more sites, or: fl run stop {name}")
    row = row_after(cause="replay")
    assert (row.level, row.words.partition(", ")[2]) == ("good", "replaying its recorded rounds")
    assert row_after().waits is None


@pytest.mark.parametrize(("minutes", "state"), [(2, "starting"), (7, "failed")])
def test_an_app_without_a_journal_outlasts_a_short_server_error(play, minutes, state):
    name = without_journal(play)
    with play.superlink.failing("start_run", SERVER_ERROR):
        play.tick(minutes, every_s=60)
    play.tick(every_s=60)
    assert play.run(name).state == state


def test_an_app_can_be_resumed_without_the_state_that_its_sites_have_lost(play):
    name = submit(play)
    play.actions.runs.pause(ADA, name)
    play.actions.runs.resume(ADA, name, reset_missing_state=True)
    assert [choice.user for choice in load_state(play.centre.home.runs / name).state_resets] == [ADA.who]
