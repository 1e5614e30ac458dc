"""``fl run`` against a control plane: resuming, following, and a completed run with a non-finite last evaluation."""

import json
import time

import pytest
import typer

from fl.errors import BusyError, RunError, StorageError, UnreachableError
from server.client import Client
from server.client.client import Event
from server.commands.run import run_client
from server.store.tables import Metric
from tests.support import control_planes, seeds


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    folder = tmp_path_factory.mktemp("centre")
    made = control_planes.create(folder)
    seeds.fill(made.store, folder / "home/models", time.time(), seeds.Size(sites=6, rounds=5, cohort=4))
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=made.client()._transport) as client:
        client.made = made
        yield client
    made.store.close()


@pytest.fixture(scope="module")
def lost(client):
    """A completed run, to whose last evaluation a metric is added that is not finite."""
    run = next(row for row in client.runs() if row.state == "completed" and row.kind == "run")
    number = next(entry.number for entry in client.rounds(run.name) if entry.metrics.get("sites"))
    with client.made.store.write() as session:
        session.add(Metric(run=run.number, place="sites", name="auroc", round=number, value=float("inf")))
    return run.name


def test_show_prints_the_run_and_then_fails(client, lost, capsys):
    with pytest.raises(RunError, match="completed all rounds, but auroc of its last evaluation is not finite"):
        run_client.show(client, lost, as_json=False)
    assert lost in capsys.readouterr().out


def test_show_as_json_prints_a_complete_document_and_exits_with_status_1(client, lost, capsys):
    with pytest.raises(typer.Exit) as ended:
        run_client.show(client, lost, as_json=True)
    assert ended.value.exit_code == 1
    found = json.loads(capsys.readouterr().out, parse_constant=pytest.fail)
    assert found["newest"]["sites"]["auroc"] is None


def test_compare_distinguishes_a_non_finite_metric_from_a_missing_one(client, lost, capsys):
    other = next(row.name for row in client.runs() if row.name != lost and row.kind == "run" and row.rounds_done)
    run_client.compare(client, [lost, other], as_json=False)
    (line,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("auroc"))
    assert line.split("sites")[1].split() == ["not", "finite", "–"]


def test_resuming_an_active_run_changes_nothing_and_a_completed_one_is_refused(client, capsys):
    state = {row.state: row.name for row in client.runs()}
    assert run_client.resume(client, state["running"]) == state["running"]
    assert f"run {state['running']} is already active" in capsys.readouterr().err.replace("\n", " ")
    assert client.run(state["running"]).row.state == "running"
    with pytest.raises(BusyError, match="is completed and cannot be resumed"):
        run_client.resume(client, state["completed"])


@pytest.mark.parametrize("error", [StorageError, UnreachableError])
def test_after_a_long_outage_the_error_says_how_to_follow_the_run(client, monkeypatch, capsys, error):
    monkeypatch.setattr(run_client, "LOG_EVERY_S", 0.01)
    monkeypatch.setattr(run_client, "UNREACHABLE_WARNING_AFTER_S", 0.0)
    monkeypatch.setattr(run_client, "RECONNECT_TIMEOUT_S", 0.1)

    def run(name):
        raise error("no response")

    monkeypatch.setattr(client, "run", run)
    with pytest.raises(error, match="no response") as caught:
        run_client.follow(client, "digits-1", None, follow=True, as_json=False)
    assert caught.value.hint.startswith("run digits-1 was not stopped")
    assert caught.value.hint.endswith("fl run resume digits-1")
    assert capsys.readouterr().err.count("is unreachable; retrying") == 1


def test_a_run_is_followed_across_a_restart_of_the_control_plane(client, lost, monkeypatch, capsys):
    monkeypatch.setattr(run_client, "LOG_EVERY_S", 0.01)
    monkeypatch.setattr(run_client, "UNREACHABLE_WARNING_AFTER_S", 0.0)
    answers, away = client.run, iter([True, False, True, True])

    def run(name):
        if next(away, False):
            raise UnreachableError("the control plane is unreachable")
        return answers(name)

    monkeypatch.setattr(client, "run", run)
    monkeypatch.setattr(client, "events", lambda **_: (Event("alive", {}) for _ in range(3)))
    with pytest.raises(RunError, match="auroc of its last evaluation is not finite"):
        run_client.follow(client, lost, None, follow=True, as_json=False)
    stderr = capsys.readouterr().err
    assert "the control plane is unreachable; retrying" in stderr
    assert "run completed" in stderr
