"""The run controller against a fake SuperLink: crashes and event orderings, without real processes."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sqlalchemy import select

from fl.journal.event_log import load_state
from fl.system.files import Lock
from server.actions import Actions
from server.registry.registrar import Registrar
from server.scheduler import journal_lock
from server.scheduler.loop import MAX_CRASHES
from server.scheduler.traces import Traces
from server.store import audit
from server.store.audit import Actor
from server.store.tables import Model, Use
from tests.support.play import ADA, Play


@pytest.fixture
def play(tmp_path):
    made = Play(tmp_path)
    yield made
    made.centre.close()


def test_a_run_is_started_followed_and_completed_with_its_model(play):
    name = play.submit()
    play.tick()
    assert (play.run(name).state, play.run(name).lives, play.run(name).flower_run) == ("starting", 1, "1")
    app = play.app(name)
    app.round(1)
    play.tick()
    assert (play.run(name).state, play.run(name).rounds_done) == ("running", 1)
    app.round(2)
    app.end()
    play.superlink.finish(1, "completed")
    play.tick(2)
    found = play.run(name)
    assert (found.state, found.rounds_done, found.lines) == ("completed", 2, 7)
    with play.store.read() as session:
        (model,) = session.scalars(select(Model))
        (use,) = session.scalars(select(Use))
        assert (model.round, model.digest, model.app_digest) == (2, "m2", found.app_digest)
        assert use.to_s is not None
        assert audit.verify(audit.rows(session))[0] == 3  # submitted, started, completed


def test_rounds_become_spans_once_even_across_a_controller_crash(play):
    came = InMemorySpanExporter(), InMemorySpanExporter()
    tracing = [Traces(exporter) for exporter in came]
    play.new_controller(traces=tracing[0])
    name = play.submit()
    play.tick()
    app = play.app(name)
    app.round(1)
    play.tick()
    play.new_controller(traces=tracing[1])
    app.round(2)
    app.end()
    play.tick(2)
    for one in tracing:
        one.close()
    names = [[span.name for span in exporter.get_finished_spans()] for exporter in came]
    assert names == [["fold", "round 1"], ["fold", "round 2", f"run {name}"]]


def test_a_dead_serverapp_is_detected_by_its_lock_and_the_same_run_resumes(play):
    name = play.submit()
    play.tick()
    app = play.app(name)
    app.round(1)
    play.tick()
    number = play.run(name).number
    app.die()  # Flower still lists it as running
    play.tick(2)
    found = play.run(name)
    assert (found.number, found.state, found.lives, found.flower_run) == (number, "starting", 2, "2")
    assert play.superlink.alive() == [2]
    app = play.app(name)
    app.round(2)
    app.end()
    play.tick(2)
    assert play.run(name).state == "completed"


def test_two_serverapps_never_have_one_journal(play):
    name = play.submit()
    play.tick()
    app = play.app(name)
    play.tick()
    play.superlink.finish(1, "failed", "no heartbeat")  # but the ServerApp is still alive and writing
    play.tick(5)
    assert play.run(name).state == "interrupted"
    assert play.superlink.alive() == []
    app.round(1)
    app.die()
    play.tick(2)
    assert (play.run(name).state, play.superlink.alive()) == ("starting", [2])


@pytest.mark.parametrize("was_submitted", [False, True])
def test_a_controller_crash_during_submission_starts_no_second_run(play, was_submitted):
    name = play.submit()
    start_run = play.superlink.start_run

    def die(*given):
        if was_submitted:
            start_run(*given)
        raise KeyboardInterrupt

    play.superlink.start_run = die
    with pytest.raises(KeyboardInterrupt):
        play.tick()
    play.superlink.start_run = start_run
    play.new_controller()
    play.tick(3)
    assert (play.run(name).state, len(play.superlink.alive())) == ("starting", 1)
    assert play.run(name).flower_run == str(play.superlink.alive()[0])


def test_a_superlink_outage_changes_no_state_and_journals_are_still_ingested(play):
    name = play.submit()
    play.tick()
    app = play.app(name)
    play.tick()
    play.superlink.is_up = False
    app.round(1)
    play.tick(3)
    assert (play.run(name).state, play.run(name).rounds_done) == ("running", 1)
    later = play.submit()
    play.tick()
    assert play.run(later).state == "queued"
    play.superlink.is_up = True
    play.tick()
    assert (play.run(name).state, play.run(later).state) == ("running", "starting")


def test_a_run_that_keeps_crashing_in_one_round_fails_and_can_be_resumed(play):
    name = play.submit()
    for _ in range(MAX_CRASHES):
        play.tick()
        assert play.run(name).state == "starting"
        play.app(name).die()
        play.tick()
        play.at_s += 100
    assert play.run(name).state == "failed"
    assert "crashed 6 times in round 1" in play.run(name).reason
    play.actions.runs.resume(ADA, name)
    play.tick()
    assert play.run(name).state == "starting"


def test_too_few_sites_is_a_failure_and_not_a_crash(play):
    name = play.submit()
    play.tick()
    play.app(name).end("failed", "round 1: 0 sites online")
    play.superlink.finish(1, "failed")
    play.tick(3)
    assert (play.run(name).state, play.run(name).reason) == ("failed", "round 1: 0 sites online")
    assert play.run(name).lives == 1


def test_pause_stop_and_resume_stop_and_start_the_serverapp(play):
    name = play.submit()
    play.tick()
    app = play.app(name)
    app.round(1)
    play.tick()
    play.actions.runs.pause(ADA, name)
    play.tick()
    assert play.run(name).state == "pausing"  # its ServerApp still has the journal
    app.die()
    play.tick()
    assert play.run(name).state == "paused"
    assert load_state(play.centre.home.runs / name).ended.reason == "pause requested by ada"
    play.tick(3)
    assert play.superlink.alive() == []
    play.actions.runs.resume(ADA, name)
    play.tick()
    assert play.run(name).state == "starting"  # the previous submission's end event does not apply
    play.tick()
    assert play.run(name).state == "starting"
    play.actions.runs.stop(ADA, name)
    play.tick()
    assert play.run(name).state == "stopped"


def test_a_run_that_completes_while_it_is_being_stopped_is_complete(play):
    name = play.submit()
    play.tick()
    app = play.app(name)
    app.round(1)
    app.round(2)
    play.actions.runs.stop(ADA, name)
    app.end()
    play.tick()
    assert play.run(name).state == "completed"


@pytest.mark.parametrize("looks", [0, 1])
def test_a_serverapp_that_was_presumed_dead_but_finishes_completes_the_run(play, monkeypatch, looks):
    name = play.submit()
    play.tick()
    app = play.app(name)
    app.round(1)
    play.superlink.finish(1, "failed", "no heartbeat")
    play.tick(3)
    assert play.run(name).state == "interrupted"
    app.round(2)
    if looks:
        app.end()
    else:  # between the liveness check and the restart
        monkeypatch.setattr(journal_lock, "is_held", lambda journal: app.end())
    play.tick()
    assert (play.run(name).state, play.superlink.alive()) == ("completed", [])


def test_slots_are_shared_fairly_and_a_start_time_is_respected(play):
    play.new_controller(max_concurrent_runs=2)
    first, second, third = play.submit(), play.submit(), play.submit(project="other")
    later = play.submit(project="third", start_s=play.at_s + 1000)
    play.tick()
    states = {name: play.run(name).state for name in (first, second, third, later)}
    assert states == {first: "starting", second: "queued", third: "starting", later: "queued"}
    for name in (first, third):
        play.app(name).end()
    play.tick(2)
    assert play.run(second).state == "starting"
    assert play.run(later).state == "queued"
    play.at_s += 1000
    play.tick()
    assert play.run(later).state == "starting"


def test_a_damaged_journal_fails_its_run_and_no_other(play):
    bad, good = play.submit(), play.submit()
    path = play.centre.home.runs / bad / "events.jsonl"
    path.write_bytes(path.read_bytes().replace(b"trial", b"trlal") + b"{}\n{}\n")
    play.tick(2)
    assert play.run(bad).state == "failed"
    assert "is damaged" in play.run(bad).reason
    assert play.run(good).state == "starting"


def test_state_changes_and_rounds_are_published(play):
    name = play.submit(project="xray")
    play.at_s = __import__("time").time()
    play.tick(every_s=0.0)
    play.app(name).round(1)
    play.tick(every_s=0.0)
    published = [
        (change.topic, json.loads(change.text).get("state")) for change in play.live._ring if change.name == name
    ]
    assert ("run", "starting") in published
    assert ("round", "open") in published
    assert ("round", "committed") in published
    assert {change.project for change in play.live._ring if change.topic in ("run", "round")} == {"xray"}


def test_a_lock_holder_is_not_killed_unless_it_is_another_process_with_the_lock_open(play, tmp_path):
    from server.scheduler import journal_lock

    with Lock(tmp_path / "lock"):
        assert journal_lock.is_held(tmp_path)
        assert not journal_lock.kill_holder(tmp_path)  # the holder is this process
    (tmp_path / "lock").write_text("1")
    assert not journal_lock.kill_holder(tmp_path)


def test_another_process_that_holds_the_lock_is_killed(tmp_path):
    code = "import pathlib, sys, fl.system.files as files\nwith files.Lock(pathlib.Path(sys.argv[1])): input('held\\n')"
    argv = [sys.executable, "-c", code, tmp_path / "lock"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"held\n"
        assert journal_lock.kill_holder(tmp_path)
        assert holder.wait() == -signal.SIGKILL


def test_a_change_from_the_command_line_is_published_once(play, monkeypatch):
    published = []
    monkeypatch.setattr(play.live, "publish", lambda topic, name, **_: published.append((topic, name)))
    other = Registrar(play.centre.home)  # as fl site does, in a process of its own
    Actions(other).sites.invite(Actor(who="ada", via="cli"), "north")
    other.close()
    play.tick(2)
    assert published == [("site", "north"), ("audit", "north")]
