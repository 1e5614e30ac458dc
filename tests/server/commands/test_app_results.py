"""A Flower app's recorded rounds in the commands, the API, the dashboard, the registry and backups."""

import contextlib
import hashlib
import json
import os
import re
import tarfile
import time
import types

import numpy as np
import pytest
from flwr.app import MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load as load_arrays
from safetensors.numpy import load_file, save_file

from fl import cli
from fl.config import load
from fl.errors import BusyError, ConfigError
from fl.flower.apps import hooks
from fl.flower.apps.grid import SecureSum
from fl.journal import events, snapshot
from fl.journal.app_run import BUNDLE, FILES, REPLAY
from fl.journal.event_log import load_state, read
from fl.report.facts.gather import gather
from fl.report.render.page import render
from server import backup, web
from server.actions import Actions, recovery
from server.actions.users import digest
from server.api.app import create_app
from server.client import Client
from server.commands.model import model_client
from server.commands.model import model_gate as gate
from server.commands.run import offline, run_client
from server.home import Home
from server.notifications.notifier import Notifier
from server.registry.registrar import Registrar
from server.scheduler.ingest import JournalSummary
from server.scheduler.studies import study_of
from server.scheduler.traces import spans
from server.settings.access import AccessConfig
from server.settings.notify import NotifyConfig
from server.store.audit import Actor
from server.store.tables import Run
from server.views.health import list_problems
from server.views.run import runs as views
from tests.support import app_runs, control_planes
from tests.support.app_runs import messages, model, start_server_app, submit
from tests.support.play import ADA
from tests.support.post import SECRET as WEBHOOK_SECRET
from tests.support.post import Webhook, secret_file

SECRET = b"the secret seed of this very run"


@pytest.fixture
def play(tmp_path):
    made = app_runs.open_play(tmp_path)
    made.home = made.centre.home
    access, token = AccessConfig(), digest(control_planes.LOCAL_TOKEN)
    app = create_app(
        home=made.home, store=made.store, actions=made.actions, live=made.live, access=access, local_token=token
    )
    control_planes.share_routes(app)
    web.install(app)
    made.control_plane = control_planes.ControlPlane(made.store, made.actions, made.live, app, tmp_path)
    made.http = made.control_plane.client()
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=made.http._transport) as made.client:
        yield made
    made.centre.close()


def start(play, changes=None, **options):
    name = submit(play, changes, **options)
    play.tick()
    return name, *start_server_app(play, name)


def train(play, rounds=2):
    """Complete a run of Flower's FedAvg, with server-side evaluation."""
    name, process, grid, context = start(play, {"rounds": rounds})
    with hooks.observing(grid):
        FedAvg().start(grid, model(0), rounds, evaluate_fn=lambda number, _: MetricRecord({"accuracy": number / 4}))
    grid.finish(context)
    process.end()
    play.tick()
    return name


def shown(capsys):
    output = capsys.readouterr()
    return " ".join((output.out + output.err).split())


def test_a_strategys_rounds_are_shown_compared_and_traced(play, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    name, longer = train(play), train(play, 3)
    rounds = play.client.rounds(name)
    assert [(row.number, row.state, row.survivors, row.outcomes) for row in rounds] == [
        (number, "committed", 2, {"landed": 2}) for number in (2, 1)
    ]
    assert rounds[0].metrics == {
        "training": {"train_loss": 1.5},
        "sites": {"evaluate_loss": 1.5},
        "centre": {"accuracy": 0.5},
    }
    assert play.client.run(name).usage.up_bytes >= sum(row.received_bytes for row in rounds) > 0
    capsys.readouterr()
    run_client.show(play.client, name, as_json=False, journals=play.home.runs)
    assert "2 of 2 rounds" in (text := shown(capsys))
    assert "train_loss, training" in text
    monkeypatch.setattr(
        play.client,
        "log",
        lambda name, after, timestamps: types.SimpleNamespace(text="" if after else "the app's log\n", after=1.0),
    )
    run_client.follow(play.client, name, play.home.runs, follow=True, as_json=False)
    assert "the app's log" in (text := shown(capsys))
    assert text.count("round 2: accuracy 0.5") == 1
    compared = play.client.compare([name, longer])
    assert (compared.settings, compared.newest["centre/accuracy"]) == ({"rounds": ("2", "3")}, (0.5, 0.75))
    assert play.client.compare([name, play.submit()]).settings["task.name"] == ("", '"digits"')
    page, report = play.http.get(f"/runs/{name}").text, render(gather(play.home.runs / name))
    assert "evaluate_loss" in page
    for pattern in ('<svg class="strip".*?</svg>', '<path class="band.*?>'):
        assert sorted(re.findall(pattern, page)) == sorted(re.findall(pattern, report)) != []
    offline.show(play.home.path, name, as_json=True)
    assert json.loads(capsys.readouterr().out)["rounds"][-1]["accuracy"] == 0.5
    names = [span.name for span in spans(name, "xray", read(play.home.runs / name), JournalSummary())]
    assert (names.count("train"), names.count("evaluate"), names.count("round 2")) == (4, 4, 1)


def test_a_remote_user_learns_the_number_of_the_final_model(play, capsys):
    train(play)
    name = train(play, 3)
    run_client.follow(play.client, name, None, follow=True, as_json=False)
    assert shown(capsys).endswith("fl model show 2")


def test_the_offline_table_prefers_the_sites_evaluation_loss_and_has_no_site_count_for_round_0(play, capsys):
    name = train(play)
    capsys.readouterr()
    offline.show(play.home.path, name, as_json=False)
    initial, first = (line.split() for line in capsys.readouterr().out.splitlines()[2:4])
    assert initial == ["0", "done", "0.0", "%"]
    assert first[:6] == ["1", "2/2", "done", "1.5000", "(sites)", "25.0"]
    offline.show(play.home.path, name, as_json=True)
    last = json.loads(capsys.readouterr().out)["rounds"][-1]
    assert (last["from_sites"], "from_training" in last) == (["loss"], False)


def test_the_commands_compare_apps_and_download_their_model(play, capsys, monkeypatch, tmp_path):
    monkeypatch.setattr("server.commands.connect.required_client", lambda *_, **__: contextlib.nullcontext(play.client))
    name, longer = train(play), train(play, 3)
    capsys.readouterr()
    assert cli.run(["run", "compare", name, longer]) == 0
    assert "rounds 2 3" in (text := shown(capsys))
    assert "accuracy, centre 50.0 % 75.0 %" in text
    assert cli.run(["model", "download", "2", str(tmp_path / "model.safetensors")]) == 0
    assert f"model 2 of run {longer}, round 3" in shown(capsys)
    assert load_file(tmp_path / "model.safetensors")["mean"].tolist() == [1.5] * 3  # the mean of the sites' 1 and 2


def test_the_end_of_an_apps_run_is_notified(play, tmp_path):
    with Webhook() as receiver:
        webhook = {"url": receiver.url, "secret_file": secret_file(tmp_path, WEBHOOK_SECRET)}
        recipient = load(NotifyConfig, {"webhook": webhook})
        notifier = Notifier(play.store, [recipient], "fl.example.org", now=lambda: play.at_s)
        completed = train(play)
        failed, process, _, _ = start(play)
        process.end("failed", "every site failed")
        play.tick(2)
        for _ in range(2):
            notifier.collect()
            notifier.deliver(recipient)
    bodies = [json.loads(body) for _, body in receiver.heard]
    assert [(body["type"], body["data"]["summary"]) for body in bodies] == [
        ("run.ended", f"run {completed} is complete"),
        ("run.failed", f"run {failed} failed: every site failed"),
    ]


def test_the_final_model_is_registered_with_its_lineage_and_gated_on_server_side_metrics(play):
    name = train(play)
    (found,) = play.client.models()
    bundle = (play.home.runs / name / BUNDLE).read_bytes()
    assert (found.round, found.parameters, found.app_digest) == (2, 3, hashlib.sha256(bundle).hexdigest())
    assert (found.app.name, found.app.sites, found.app.epsilon) == ("tests/mean-app", ("north", "south"), None)
    assert found.app.run_config == {"rounds": 2, "pause-s": 0.0}
    assert play.actions.runs.submit(
        control_planes.OPERATOR, {"task": {"name": "digits"}, "run": {"initial_model": found.path}}
    )
    play.client.set_alias("production", found.number)
    assert hashlib.sha256(b"".join(play.client.download("production"))).hexdigest() == found.digest
    assert re.search("north</a>.*south</a>", play.http.get("/models/1").text)
    (verdict,) = gate.check_gate(play.client, "1", gate.Gate(centre={"accuracy": {"at_least": 0.5}}), against=None)
    assert verdict.holds
    for ask in (
        lambda: model_client.evaluate(play.client, ["1"]),
        lambda: model_client.vote(play.client, f"{name}@1"),
        lambda: gate.check_gate(play.client, "1", gate.Gate(sites={"loss": {"at_most": 1}}), against=None),
    ):
        with pytest.raises(ConfigError, match="a Flower app, which has no task"):
            ask()


def test_an_apps_own_loop_shows_rounds_without_a_total_and_whether_it_is_resumable(play, capsys):
    name, process, grid, _ = start(play)
    grid.inner.failing = {"south"}
    for kind, category in (("query", "query"), ("train", "training")):
        grid.send_and_receive(messages(kind))
        play.tick()
        assert play.client.run(name).row.category == category
    assert play.client.run(name).row.words == "running, 2 rounds so far"
    assert [row.why for row in play.client.rounds(name)] == ["south failed: out of memory"] * 2
    assert f'fedfleet_run_rounds_done{{project="xray",run="{name}"}} 2.0' in play.http.get("/metrics").text
    assert "<dt>Resumable</dt><dd>yes" in play.http.get(f"/runs/{name}").text
    process.journal.append(events.ResumeDisabled(reason="<b>too large</b>"))
    play.tick()
    assert "<dd>no<small>&lt;b&gt;too large" in play.http.get(f"/runs/{name}").text
    run_client.show(play.client, name, as_json=False)
    assert "resumable no: <b>too large</b>" in shown(capsys)
    process.die()


def test_a_reply_to_an_old_round_updates_its_request_and_an_offline_site_raises_an_alert(play):
    name, process, grid, _ = start(play)
    slow = [*grid.push_messages(messages("train", [1])), *grid.push_messages(messages("train", [2]))]
    play.tick()
    (problem,) = list_problems(play.store, time.time())
    assert (problem.kind, problem.cause.partition(" until")[0]) == ("run_waits", "waits for north and south")
    grid.pull_messages(slow[:1])
    grid.inner.failing = {"south"}
    for _ in range(4):
        grid.send_and_receive(messages("train", [1]))
        play.tick()
    grid.pull_messages(slow[1:])
    play.tick()
    first = play.client.rounds(name)[-1]
    assert (first.number, first.cohort, first.outcomes) == (1, 2, {"landed": 1, "failed": 1})
    (problem,) = list_problems(play.store, time.time() + 3600)  # no wait: an app may compute for long between rounds
    assert problem.cause.startswith("running without south: ")
    process.die()


@pytest.mark.parametrize("is_ingested", [False, True])
def test_rounds_that_a_resumed_app_repeats_replace_the_failed_ones(play, is_ingested):
    name, process, grid, _ = start(play)
    grid.send_and_receive(messages("train"))
    grid.inner.failing = {"north", "south"}
    for kind in ("evaluate", "train", "train", "train"):
        grid.send_and_receive(messages(kind))
    if is_ingested:
        play.tick()
        play.http.get("/metrics")
    process.journal.append(events.RoundsDiscarded(last_round=1, with_evaluation=True))
    process.die()
    process, grid, _ = start_server_app(play, name)
    for kind in ("train", "evaluate", "train"):
        grid.send_and_receive(messages(kind))
    play.tick()
    assert [(row.number, row.outcomes) for row in play.client.rounds(name)] == [(2, {"landed": 2}), (1, {"landed": 2})]
    assert {span.outcome for site in play.client.timeline(name).sites for span in site.spans} == {"landed"}
    assert (play.run(name).rounds_done, play.client.curves(name)["sites/evaluate_loss"]) == (2, [(1, 1.5)])
    (listed,) = play.client.runs(text=name)
    assert {key: (each.last_round, each.last) for key, each in listed.metrics.items()} == {
        key: points[-1] for key, points in play.client.curves(name).items()
    }
    assert play.http.get("/metrics").status_code == 200
    process.die()


def test_secure_rounds_are_known_by_their_events_and_give_the_model_its_epsilon(play, capsys, monkeypatch):
    name, process, grid, context = start(play)
    content = RecordDict({"arrays": model(1), "metrics": MetricRecord({"num-examples": 20, "loss": 0.5})})
    result = SecureSum(content=content, survivors=("north", "south"), size_bytes=100, epsilon=1.25)
    grid.secure_round(messages("train"), lambda *_: result)
    context.state["model"] = model(1)
    grid.finish(context)
    process.end()
    play.tick()
    run, (row,), (found,) = play.client.run(name), play.client.rounds(name), play.client.models()
    assert (run.is_secure, run.epsilon, row.outcomes, row.received_bytes) == (True, 1.25, {"landed": 2}, 200)
    assert (found.app.is_secure, found.app.epsilon, found.app.sites) == (True, 1.25, ("north", "south"))
    monkeypatch.setattr("server.commands.connect.optional_client", lambda *_, **__: contextlib.nullcontext(play.client))
    capsys.readouterr()
    assert cli.run(["run", "show", name]) == 0
    assert "aggregation secure" in (text := shown(capsys))
    assert "time at sites" not in text  # which secure aggregation hides


def test_run_config_keys_that_are_tables_of_a_run_file_mean_nothing_to_the_centre(play):
    names = [submit(play), submit(play)]
    keys = ("secagg", "measure", "privacy", "journal", "evaluation", "round", "task", "run", "strategy", "data")
    play.controller.transitions.set(play.run(names[0]), config=json.dumps(dict.fromkeys(keys, "x"), sort_keys=True))
    play.tick()
    process, grid, context = start_server_app(play, names[0])
    grid.send_and_receive(messages("train"))
    context.state["model"] = model(1)
    grid.finish(context)
    process.end()
    play.tick()
    run = play.client.run(names[0])
    assert (run.row.state, run.is_secure, run.models) == ("completed", False, (1,))
    assert play.client.compare(names).settings["task"] == ('"x"', "")
    assert play.http.get(f"/runs/{names[0]}").status_code == 200
    run_client.show(play.client, names[0], as_json=False)


# ---- the secret seed and recorded replies ----


def with_secrets(play):
    """Start a run whose files link to its seed."""
    name, process, grid, _ = start(play)
    grid.send_and_receive(messages("train"))
    play.tick()
    directory = play.home.runs / name
    (directory / REPLAY).mkdir()
    for file in ("seed", "model.safetensors"):
        (directory / REPLAY / file).write_bytes(SECRET)
    (directory / FILES / "link.safetensors").symlink_to(directory / REPLAY / "seed")
    (directory / FILES / "folder").symlink_to(directory / REPLAY)
    (directory / FILES / "notes.txt").write_text("notes")
    return name, process


@pytest.mark.parametrize(("role", "projects"), [("operator", ["xray"]), ("operator", ["*"]), ("admin", ["*"])])
def test_a_run_file_can_start_from_an_apps_float32_model_but_cannot_name_its_replay(play, role, projects):
    name, process = with_secrets(play)
    play.actions.users.add_user(control_planes.OPERATOR, "eve", role, projects)

    def warm_start(path):
        tables = {"task": {"name": "digits"}, "run": {"initial_model": f"runs/{name}/{path}"}}
        return play.actions.runs.submit(Actor(who="eve", via="api"), tables, project="xray")

    for path in ("replay/seed", "replay/model.safetensors", "files/link.safetensors", "files/folder/seed"):
        with pytest.raises(ConfigError, match="no such file"):
            warm_start(path)
    for dtype in ("float32", "int64"):
        save_file({"mean": np.ones(3, dtype)}, play.home.runs / name / FILES / dtype)
    assert warm_start("files/float32")
    with pytest.raises(ConfigError, match="not a safetensors file of float32"):
        warm_start("files/int64")
    process.die()


def test_no_route_reveals_the_seed(play):
    name, process = with_secrets(play)
    paths = [path for path, methods in play.control_plane.app.openapi()["paths"].items() if "get" in methods]
    paths = [path for path in paths if not path.endswith("/events")]
    paths += ["/runs/{name}", "/runs/{name}/usage", "/runs/{name}/log", "/static/{name}", "/models", "/metrics"]
    assert len(paths) > 25
    for path in paths:
        for value in (name, f"..%2Fruns%2F{name}%2Freplay%2Fseed") if "{" in path else ("",):
            url = re.sub(r"\{\w+\}", value, path)
            content = play.http.get(url).content
            assert SECRET not in content
            assert SECRET.hex().encode() not in content
    process.die()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_backup_has_an_apps_journal_bundle_and_files_but_not_its_replay(play, tmp_path, is_damaged):
    name, process = with_secrets(play)
    process.die()
    directory, odd = play.home.runs / name, ["lock", "a\n.part", os.fsdecode(b"\xff")]
    for file in odd:
        (directory / FILES / file).write_text("odd")
    (deep := directory.joinpath(FILES, *"d" * 40)).mkdir(parents=True)
    (deep / "file").touch()
    if is_damaged:
        (directory / "events.jsonl").write_text("x\ny\n")
    backup.write(play.home, tmp_path / "backup", journals="all")
    with tarfile.open(tmp_path / "backup") as tar:
        contents = {member.name: tar.extractfile(member).read() for member in tar if member.isfile()}
    names = {path.removeprefix(f"runs/{name}/") for path in contents if path.startswith("runs/")}
    assert {"events.jsonl", "config.json", BUNDLE} <= names
    assert {path for path in names if path.startswith((FILES, REPLAY))} == {f"files/{it}" for it in ["notes.txt", *odd]}
    assert not any(SECRET in content for content in contents.values())


def test_an_app_may_truncate_its_file_during_a_backup(play):
    name, process = with_secrets(play)
    for path, file, size_bytes in snapshot.files(play.home.runs / name):
        if path.name == "notes.txt":
            (play.home.runs / name / path).write_text("")
            copied = file.read(size_bytes)
    assert copied == b"notes"
    process.die()


@pytest.mark.parametrize("journals", ["none", "unfinished"])
@pytest.mark.parametrize("suspend", [False, True])
def test_a_restored_app_fails_if_it_had_started_and_otherwise_gets_a_new_state_id(play, tmp_path, journals, suspend):
    name, process, grid, _ = start(play)
    grid.send_and_receive(messages("train"))  # not ingested yet
    queued = submit(play)
    backup.write(play.home, tmp_path / "backup", journals=journals)
    play.tick()
    process.die()
    home = Home(tmp_path / "restored")
    recovery.restore(tmp_path / "backup", home, ADA, suspend=suspend)
    registrar = Registrar(home)
    actions = Actions(registrar)
    with actions.store.read() as session:
        started, waiting = (views.run(session, 0.0, run).row for run in (name, queued))
    assert (started.state, started.resume_disabled, started.can) == ("failed", snapshot.RESTORED, ())
    assert (waiting.state, waiting.resume_disabled) == ("paused" if suspend else "queued", "")
    with pytest.raises(BusyError, match="restored from a backup"):
        actions.runs.resume(ADA, name)
    if journals != "none":
        state = load_state(home.runs / name)
        assert (started.rounds_done, state.status, state.resume_disabled) == (1, "failed", snapshot.RESTORED)
        with actions.store.write() as session:
            session.get_one(Run, waiting.number).flower_run = "2"
        assert study_of(actions.store, 2).state_id not in ("", study_of(play.store, 2).state_id)
    registrar.close()


def test_the_model_of_a_failed_run_stays_when_the_resumed_run_replaces_it(play):
    name, process, grid, _ = start(play)
    grid.inner.failing = {"south"}
    for status in ("failed", "completed"):
        with hooks.observing(grid):
            FedAvg().start(grid, model(0), 1)
        process.end(status)
        play.tick()
        if status == "failed":
            play.client.change_run(name, "resume")
            play.tick()
            process, grid, _ = start_server_app(play, name)
    stored = [
        load_arrays(b"".join(play.client.download(str(number)))) for number in sorted(play.client.run(name).models)
    ]
    assert [arrays["mean"].tolist() for arrays in stored] == [[1.0] * 3, [1.5] * 3]
