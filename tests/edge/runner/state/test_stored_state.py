"""Site state in the state directory: what a task and its pod get, and retention."""

import json
import os
import time

import numpy as np
import pytest
from flwr.app import Message
from typer.testing import CliRunner

from edge.commands import app
from edge.home import Home
from edge.runner.executors.pods import state_files
from edge.runner.state import site_state
from fl.errors import ConfigError, StorageError
from fl.flower import records
from fl.flower.wire import messages
from fl.privacy.ledger import Charge, Ledger, ledger_path
from fl.protocol.operations import Train
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.worker.error_feedback import ErrorFeedback
from fl.worker.state_space import POD_SPACE
from fl.worker.state_store import DirectoryStore, StoredAnswers, run_key
from fl.worker.state_versions import StateVersions
from tests.support.owner import Owner
from tests.support.permits import declare
from tests.support.state_pod import StatePod

RUN = "heart 2026-01-01T00:00:00"
UPDATE = {"w": np.linspace(0, 1, 50, dtype=np.float32)}


@pytest.fixture
def home(tmp_path):
    (tmp_path / "home" / "secagg").mkdir(parents=True)
    (tmp_path / "home" / "site.toml").write_text('id = "a"\ngateways = ["centre.invalid"]\n')
    return Home(tmp_path / "home")


def task_state(home, dataset="", privacy=None, name="", **fields):
    job = records.RunFileJob(request=Train().request(round=2, attempt=1, seed=1, privacy=privacy), task={}, training={})
    messages.ensure_identity()
    message = Message(records.encode_job(job, None, **fields), 7, "train")
    objects = {key: piece.deflate() for key, piece in messages.split_message(message).objects.items()}
    return site_state.for_task(home, dataset, job, message.object_id, objects, name)


def train(home, rounds, run=RUN, dataset=""):
    """Train some rounds, with a result; return the run's directory."""
    store = task_state(home, dataset).store
    versions = StateVersions(store, run)
    for number in range(1, rounds + 1):
        state, _ = versions.open(StateRef(run=run, round=number - 1, attempt=1))
        state.put("last", {"round": number})
        versions.save(state, (number, 1))
        rounding = Rounding(encoding="float16", round=number, previous=StateRef(run=run, round=number - 1))
        ErrorFeedback(rounding, store).compress(UPDATE)
    if run == RUN:
        state.save_result("model", UPDATE)
        versions.save(state, None)
    return store.path / run_key(run)


def test_a_pod_receives_only_the_files_of_its_run_and_dataset_that_it_reads(home, tmp_path):
    for run, dataset in ((RUN, "heart"), (RUN, "lung"), ("other", "heart")):
        train(home, 3 if dataset == "heart" else 5, run, dataset)
    state = task_state(home, "heart", state=StateRef(run=RUN, round=3, attempt=1))
    sent = StatePod(tmp_path / "pod").run(
        state, lambda store: {key: store.read(key) for run in os.listdir(store.path) for key in store.keys(run)}
    )
    del sent[POD_SPACE]
    assert {key.partition("/")[0] for key in sent} == {run_key(RUN)}
    names = [key.partition("/")[2] for key, content in sent.items() if content]
    assert names == ["index.json", "result-model.safetensors", "state-3-1.safetensors"]
    assert json.loads(sent[f"{run_key(RUN)}/index.json"])["aggregated"] == [[1, 1], [2, 1]]
    assert not task_state(home, "heart").prefixes


@pytest.mark.parametrize("name", [f"{run_key('other')}/index.json", f"{run_key(RUN)}/../../site.toml", "a", 7])
@pytest.mark.parametrize("role", ["written", "deleted", "link", "source"])
def test_an_upload_with_a_file_outside_the_run_changes_nothing(home, tmp_path, name, role):
    allowed = f"{run_key(RUN)}/index.json"
    changes = {
        "written": [allowed, name] if role == "written" else [allowed],
        "linked": {"link": {name: allowed}, "source": {allowed: name}}.get(role, {}),
        "deleted": [name] if role == "deleted" else [],
    }
    with pytest.raises(StorageError, match="which it may not change"):
        keep_upload(home, tmp_path, json.dumps(changes))
    assert not home.site_state.exists()


@pytest.mark.parametrize(
    "text",
    ["", "[]", json.dumps({"written": [f"{run_key(RUN)}/{name}" for name in "abc"], "linked": {}, "deleted": []})],
    ids=["empty", "a list", "a missing file"],
)
def test_a_malformed_upload_changes_nothing(home, tmp_path, text):
    with pytest.raises(StorageError, match=r"cannot be read|incomplete"):
        keep_upload(home, tmp_path, text)
    assert not home.site_state.exists()


def keep_upload(home, directory, changes):
    for name, content in (("changes", changes), ("0", "first"), ("1", "second")):
        (directory / name).write_text(content)
    state = task_state(home, state=StateRef(run=RUN))
    state_files.keep(directory / "changes", directory, state, state_files.offer(state, {}, 2048))


@pytest.mark.parametrize("budget", ["", "adults"])
def test_a_repeated_answer_spends_no_budget_in_a_new_pod(home, tmp_path, budget):
    ledger = Ledger(ledger_path(home.secagg, budget))
    payment = Charge(run=RUN, round=2, rho=0.1, answers=9, terms="", question="q")

    def charge_in_a_pod(answer):
        def charge(store):
            ledger.answer_cache = StoredAnswers(store)
            return ledger.charge(payment, answer)

        return StatePod(tmp_path / "pod").run(task_state(home, "heart", {"run": RUN}), charge)

    assert charge_in_a_pod(b"first") == b"first"
    assert charge_in_a_pod(b"second") == b"first"
    assert ledger.read().runs[RUN].answers == 1


def test_an_idle_run_is_compacted_then_expires_and_its_results_stay(home):
    paths = [train(home, 5, run) for run in (RUN, "without results")]
    StoredAnswers(DirectoryStore(paths[0].parent)).write(RUN, b"paid")

    def after(days):
        for path in paths:
            os.utime(path, (0, time.time() - days * 86_400))
        site_state.Sweeper(home).sweep_if_due()
        return sorted(path.name.removesuffix(".safetensors") for path in paths[0].iterdir())

    results = ["index.json", "result-model"]
    assert len(after(7)) == 9
    assert after(9) == sorted([*results, "4", "5", "private-answer", "state-4-1", "state-5-1"])
    assert paths[1].stat().st_mtime < time.time() - 8 * 86_400  # compacting does not postpone the expiry
    assert after(91) == results
    assert not paths[1].exists()
    (stored,) = site_state.stored_runs(home.path)
    assert stored.versions.result("model")["w"].tobytes() == UPDATE["w"].tobytes()


def test_the_owner_lists_and_deletes_a_runs_state(home):
    def fl_site_state(*arguments):
        return CliRunner().invoke(app, ["state", *arguments, "--home", str(home.path)], catch_exceptions=False).stdout

    train(home, 3, dataset="cardiology")
    train(home, 2, "other\x1b[2J 2026")
    listed = {run["run"]: run for run in json.loads(fl_site_state("list", "--json"))}
    assert listed["heart"].items() >= {"dataset": "cardiology", "round": 2, "results": ["model"]}.items()
    assert "\x1b" not in fl_site_state("list")
    train(home, 1, "heart 2027")
    with pytest.raises(ConfigError, match="several runs are named 'heart'"):
        fl_site_state("delete", "heart")
    task_state(home, "cardiology", name="20260101-000000-heart", state=StateRef(run=RUN))
    fl_site_state("delete", "20260101-000000-heart")
    assert [stored.dataset for stored in site_state.stored_runs(home.path)] == ["", ""]
    fl_site_state("delete", "heart 2027")
    with pytest.raises(ConfigError, match="has no state at this site"):
        fl_site_state("delete", "heart")


def test_the_owner_lists_a_datasets_digests_and_deletes_them_only_by_name(home):
    def fl_site_state(*arguments):
        return CliRunner().invoke(app, ["state", *arguments, "--home", str(home.path)], catch_exceptions=False).stdout

    for name in ("cardiology", site_state.UNNAMED_DATASET):
        directory = home.path / "data-versions" / name
        directory.mkdir(parents=True)
        (directory / "1.answered").write_bytes(b"digests")
    with pytest.raises(ConfigError, match="has no state"):
        fl_site_state("delete", "cardiology")
    fl_site_state("delete-digests", "default")
    (listed,) = json.loads(fl_site_state("list", "--json"))
    assert (listed["dataset"], listed["kind"], listed["size_bytes"]) == ("cardiology", "data digests", 7)
    with pytest.raises(ConfigError, match="has no digests"):
        fl_site_state("delete-digests", "default")


def test_the_digests_and_the_log_follow_a_renamed_dataset(tmp_path_factory, capsys):
    owner = Owner(tmp_path_factory.mktemp("renamed"), capsys)
    owner.home.approvals.mkdir()
    declare(owner.home)
    for name in ("default", "other"):
        (owner.home.path / "data-versions" / name).mkdir(parents=True)
        (owner.home.path / "data-versions" / name / "1.answered").write_bytes(b"digests")
    owner.run("dataset", "rename", "default", "falls")
    assert "--dataset default" in owner.run("log", "--dataset", "falls")
    assert "the digests of other remain" in owner.run("state", "delete-digests", "falls")
