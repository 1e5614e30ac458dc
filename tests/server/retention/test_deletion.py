"""Deleting runs and models: what goes, what stays, what is refused, and what a crash or a restore leaves."""

import contextlib
import itertools
import json
import os
import shutil
import sys

import pytest
from sqlalchemy import event, func, make_url, select

from fl import cli
from fl.aggregation.data_checks import Lineage
from fl.errors import BusyError, ConfigError
from fl.journal.checkpoint import model_path
from fl.projects import uploads
from fl.system.files import Lock
from fl.system.files.disk import size_bytes
from server import backup
from server.client import Client
from server.commands import retention as commands
from server.home import Home
from server.retention import purge
from server.retention.worker import RetentionWorker
from server.scheduler import recover
from server.store import Store, audit, copying
from server.store.backends import Postgres
from server.store.tables import Audit, Base, Counter, Run
from server.views.page import DeletedError
from tests.support import control_planes, journals, postgres
from tests.support.control_planes import OPERATOR
from tests.support.retention import DAY_S, row_counts, submit
from tests.support.superlink_state import state_in

API = "/api/v1"


def delete(centre, name):
    return centre.actions.retention.delete_run(OPERATOR, name)


def rows_of(centre, name):
    """The number of rows that refer to a run, by table."""
    with centre.store.read() as session:
        number = session.scalar(select(Run.number).where(Run.name == name))
        tables = [table for table in Base.metadata.sorted_tables if "run" in table.c]
        counts = {it.name: session.scalar(select(func.count()).where(it.c.run == number)) for it in tables}
    return {table: count for table, count in counts.items() if count}


def is_whole(centre, name):
    template = centre.template.journal
    files = [path for path in template.rglob("*") if path.is_file()]
    return all(
        (centre.home.runs / name / path.relative_to(template)).read_bytes() == path.read_bytes() for path in files
    )


def audited(centre, action):
    with centre.store.read() as session:
        return session.execute(select(Audit.who, Audit.subject).where(Audit.action == action)).all()


def add_unfinished(centre, config, name="child", **columns):
    with centre.store.write() as session:
        session.add(
            control_planes.a_run(name, config=json.dumps(config), **{"state": "queued", "rounds_done": 0, **columns})
        )


def test_a_run_is_removed_with_every_submission_and_its_model_is_unchanged(centre):
    centre.add_run("other")
    in_superlink, http = row_counts(centre.home.superlink_database), centre.control_plane.client()
    model = centre.add_run("old")
    transfers = centre.home.path / "files" / str(centre.add_flower_run("old"))  # an earlier attempt
    for directory in (transfers, centre.home.restored_logs / "old", centre.home.runs / "old/files/read-only"):
        directory.mkdir(parents=True)
        (directory / "file").write_text("")
    (centre.home.runs / "old/files/read-only").chmod(0o500)
    (centre.home.runs / "old/files/link").symlink_to(centre.home.runs / "other")
    urls = [f"{API}/models/{model}", f"{API}/models/{model}/file", f"{API}/sites/north"]
    (row, file, site), others = (http.get(url) for url in urls), rows_of(centre, "other")
    journal_bytes, lineage = size_bytes(centre.home.runs / "old"), Lineage.of(model_path(centre.home.runs / "old", 3))

    planned = http.get(f"{API}/runs/old/deletion").json()
    assert (planned["freed_bytes"], planned["kept_models"]) == (journal_bytes - len(file.content), [model])
    assert http.delete(f"{API}/runs/old").json() == planned

    assert os.listdir(centre.home.runs) == ["other"]
    assert is_whole(centre, "other")
    assert not transfers.exists()
    assert not any(centre.home.restored_logs.iterdir())
    assert row_counts(centre.home.superlink_database) == in_superlink
    assert rows_of(centre, "old").keys() == {"models", "metrics", "rounds", "uses"}
    assert (rows_of(centre, "old")["rounds"], rows_of(centre, "other")) == (1, others)
    kept = centre.home.models / f"{model}.safetensors"
    assert http.get(urls[0]).json() == row.json() | {"path": str(kept), "is_run_deleted": True}
    assert http.get(urls[1]).content == file.content
    assert Lineage.of(kept) == lineage
    assert http.get(urls[2]).json()["row"]["up_bytes"] == site.json()["row"]["up_bytes"] == 3000
    with centre.store.read() as session:
        assert session.scalar(select(func.count()).select_from(Counter)) == 2
    assert [found["number"] for found in http.get(f"{API}/models?run=old").json()["items"]] == [model]
    assert http.put(f"{API}/aliases/production", json={"model": model}).status_code == 204
    assert http.get(f"{API}/models/production/file").content == file.content


def test_a_deleted_run_is_in_no_list_and_every_page_still_renders(centre):
    model = centre.add_run("20260101-old")
    centre.now_s = 1_800_000_000
    delete(centre, "20260101-old")
    http, html = centre.control_plane.client(), {"accept": "text/html"}
    for url in (
        "/",
        "/runs",
        f"{API}/usage",
        "/sites/north",
        "/metrics",
        f"{API}/runs",
        f"{API}/status",
        f"{API}/queue",
    ):
        response = http.get(url, headers=html)
        assert (response.status_code, "20260101-old" in response.text) == (200, False), url
    for url in ("/models", f"/models/{model}", f"{API}/models/{model}/card", "/admin/projects"):
        assert http.get(url, headers=html).status_code == 200, url
    message = "run 20260101-old was deleted on 2027-01-15 at 08:00 UTC by tester"
    for url in ("/runs/1", "/runs/1/delete", f"{API}/runs/20260101-old", f"{API}/runs/1/log", f"{API}/runs/1/rounds"):
        response = http.get(url, headers=html)
        assert (response.status_code, message in response.text) == (404, True), url
    with pytest.raises(DeletedError, match=message):
        centre.actions.runs.resume(OPERATOR, "20260101-old")
    assert delete(centre, "20260101-old").was_deleted
    assert audited(centre, "run.delete") == [("tester", "20260101-old")]
    assert (
        centre.control_plane.user("outsider", "operator", ["xray"]).get(f"{API}/runs/1").json()["detail"] == "no run 1"
    )


def test_unfinished_tagged_and_needed_runs_are_refused(centre):
    model = centre.add_run("old")
    centre.add_run("tagged", tags='["keep"]')
    for state in ("queued", "running", "paused", "stopping"):
        add_unfinished(centre, {}, state, state=state)
        with pytest.raises(BusyError, match=f"cannot be deleted: it is {state}"):
            delete(centre, state)
    with pytest.raises(BusyError, match="it has the tag keep"):
        delete(centre, "tagged")
    add_unfinished(centre, {"run": {"initial_model": "$STATE_DIR/runs/old/rounds/0002/model.safetensors"}})
    add_unfinished(centre, {"measure": {"models": [f"/moved/models/{model}.safetensors"]}}, "vote", project="xray")
    with pytest.raises(BusyError, match="the unfinished run child depends on it"):
        delete(centre, "old")
    centre.actions.runs.stop(OPERATOR, "child")
    http = centre.control_plane.user("ada", "operator", ["default"])
    for url in (f"{API}/runs/old", f"{API}/models/{model}"):
        assert http.delete(url).json()["detail"].endswith("an unfinished run of another project depends on it")
    assert is_whole(centre, "old")
    assert not audited(centre, "run.delete")

    centre.actions.runs.stop(OPERATOR, "vote")
    delete(centre, "old")
    with pytest.raises(ConfigError, match=r"needs .*0002/model.safetensors, which was deleted"):
        centre.actions.runs.resume(OPERATOR, "child")
    centre.actions.runs.resume(OPERATOR, "vote")


class Crash(BaseException):
    pass


@pytest.mark.extended
def test_a_crash_at_any_step_leaves_a_whole_run_or_one_that_the_worker_finishes_deleting(centre, monkeypatch):
    monkeypatch.setattr(purge, "BATCH_ROWS", 8)
    monkeypatch.setattr(purge, "PAUSE_S", 0)
    empty, remaining = row_counts(centre.home.superlink_database), [0]
    content = model_path(centre.template.journal, 3).read_bytes()

    def step(*_):
        remaining[0] -= 1
        if remaining[0] == 0:
            raise Crash

    def stepping(function):
        return lambda *arguments, **options: step() or function(*arguments, **options)

    event.listen(centre.store.engine, "commit", step)
    for name in ("link", "replace", "unlink", "rmdir"):
        monkeypatch.setattr(os, name, stepping(getattr(os, name)))
    outcomes = set()
    for steps in itertools.count(1):
        name = f"run-{steps}"
        model, has_crashed = centre.add_run(name), True
        rows = rows_of(centre, name)
        remaining[0] = steps
        with contextlib.suppress(Crash):
            has_crashed = not delete(centre, name)
        remaining[0] = 0
        assert recover.adopt(centre.store, centre.home.runs) == []
        is_deleted = ("tester", name) in audited(centre, "run.delete")
        outcomes.add(is_deleted)
        if not is_deleted:
            assert is_whole(centre, name)
            assert rows_of(centre, name) == rows
            delete(centre, name)
        centre.worker.complete_deletions()
        assert not any(centre.home.runs.iterdir())
        assert "replies" not in rows_of(centre, name)
        assert row_counts(centre.home.superlink_database) == empty
        assert (centre.home.models / f"{model}.safetensors").read_bytes() == content
        if not has_crashed:
            break
    assert outcomes == {False, True}
    with centre.store.read() as session:
        assert session.scalar(select(func.sum(Counter.up_bytes))) == 1000 * steps
        audit.verify(session)


def test_the_removal_waits_for_an_exiting_serverapp_and_spares_an_app_that_names_the_journal(centre):
    centre.add_run("old")
    state = state_in(centre.home.superlink_database)
    exiting, app = (submit(state, {"journal": "/before/a/move/runs/old"}, is_finished=False) for _ in range(2))
    centre.home.run_folders.mkdir()
    (centre.home.run_folders / str(app)).symlink_to("../../runs/app/files")
    with Lock(centre.home.runs / "old/lock"):
        assert delete(centre, "old").is_pending
        assert (centre.home.runs / "old/events.jsonl").exists()
    centre.worker.complete_deletions()
    assert len(state.get_run_info()) == 3
    (centre.home.runs / "old/logs").mkdir(parents=True)
    state.finish_task(state.get_run_info(run_ids=[exiting])[0].primary_task_id, "stopped", "")
    centre.worker.complete_deletions()
    assert [run.run_id for run in state.get_run_info()] == [app]
    assert not any(centre.home.runs.iterdir())

    add_unfinished(centre, {}, "app", kind="app", state="stopped")
    state.finish_task(state.get_run_info()[0].primary_task_id, "stopped", "")
    assert not delete(centre, "app").is_pending
    assert (list(state.get_run_info()), os.listdir(centre.home.run_folders)) == ([], [])


def test_a_restore_keeps_the_model_and_removes_a_copied_directory_of_the_deleted_run(centre, tmp_path):
    model = centre.add_run("old")
    (centre.home.runs / "old/app").mkdir()
    (centre.home.runs / "old/app/task.py").write_text("code")
    delete(centre, "old")
    backup.write(centre.home, tmp_path / "backup.tgz")
    backup.restore(tmp_path / "backup.tgz", restored := Home(tmp_path / "restored"))
    shutil.copytree(centre.template.journal, restored.runs / "old")
    with contextlib.closing(restored.open_store()) as store:
        assert recover.adopt(store, restored.runs) == []
        worker = RetentionWorker(store, restored, centre.control_plane.live)
        worker.find_copies()
        worker.complete_deletions()
    assert not any(restored.runs.iterdir())
    assert (restored.models / f"{model}.safetensors").read_bytes() == model_path(
        centre.template.journal, 3
    ).read_bytes()
    assert (restored.models / "code/old/app/task.py").read_text() == "code"


def test_a_run_file_with_the_old_checkpoint_path_starts_from_the_kept_model_in_its_own_project_only(centre):
    model = centre.add_run("old", project="sepsis")
    delete(centre, "old")

    def start(http, number):
        path = f"runs/old/rounds/000{number}/model.safetensors"
        tables = {"secagg": False, "run": {"initial_model": path}, "task": {"name": "digits"}}
        return http.post(f"{API}/runs", json={"config": tables})

    member, outsider = (centre.control_plane.user(name, "operator", [name]) for name in ("sepsis", "xray"))
    config = member.get(f"{API}/runs/{start(member, 3).json()['name']}").json()["config"]
    assert config["run"]["initial_model"].endswith(f"/models/{model}.safetensors")
    for response in (start(member, 2), start(outsider, 3)):
        assert response.json()["detail"].startswith("run.initial_model: no such file: runs/old/rounds/")


def test_a_run_is_refused_if_its_model_is_deleted_while_it_is_being_submitted(centre, monkeypatch):
    centre.add_run("old")
    monkeypatch.setattr(centre.actions.runs, "_check_app_models", lambda config: delete(centre, "old"))
    path = str(model_path(centre.home.runs / "old", 3))
    with pytest.raises(ConfigError, match="was deleted"):
        centre.actions.runs.submit(
            OPERATOR, {"secagg": False, "run": {"initial_model": path}, "task": {"name": "digits"}}
        )
    assert not any(centre.home.runs.iterdir())


def test_an_evaluation_gets_the_uploaded_task_of_a_deleted_run_as_an_upload(centre):
    model, upload = centre.add_run("old"), {"signs.py": b"class Signs: ..."}
    uploads.save(upload, centre.home.runs / "old")
    delete(centre, "old")
    measure = {"question": "evaluation", "models": [f"models/{model}.safetensors"]}
    name = centre.actions.runs.submit(OPERATOR, {"secagg": False, "task": {"name": "signs:Signs"}, "measure": measure})
    assert uploads.load(centre.home.runs / name) == upload
    centre.actions.runs.stop(OPERATOR, name)
    delete(centre, name)
    centre.actions.retention.delete_model(OPERATOR, model)
    assert [path for path in centre.home.path.rglob("*") if "upload" in path.name or "safetensors" in path.name] == []


def test_a_warm_started_run_keeps_its_data_lineage_when_its_parent_is_deleted(centre):
    centre.add_run("parent")
    parent = model_path(centre.home.runs / "parent", 3)
    child = journals.journal(centre.home.runs / "child", run={"name": "c", "rounds": 1, "initial_model": str(parent)})
    recover.adopt(centre.store, centre.home.runs)
    before = Lineage.of(model_path(child, 1))
    delete(centre, "parent")
    assert Lineage.of(model_path(child, 1)) == before
    assert before.is_complete


def test_models_with_an_alias_and_their_ancestors_cannot_be_deleted_and_numbers_are_not_reused(centre):
    first = centre.add_run("first")
    second = centre.add_run("second", initial_model=f"$STATE_DIR/models/{first}.safetensors")
    third = centre.add_run("third", initial_model=f"$STATE_DIR/models/{second}.safetensors")
    fourth = centre.add_run("fourth", initial_model="$STATE_DIR/runs/third/rounds/0003/model.safetensors")
    successor, last = centre.add_run("successor"), centre.add_run("last")
    for name in ("first", "second", "third", "last"):
        delete(centre, name)
    actions = centre.actions.retention
    actions.delete_model(OPERATOR, second)
    for model in (fourth, successor):
        centre.actions.models.set_alias(OPERATOR, "production", model)
    for model, reason in {first: "an ancestor", third: "an ancestor", fourth: "had an alias"}.items():
        with pytest.raises(BusyError, match=reason):
            actions.delete_model(OPERATOR, model)

    size = size_bytes(centre.home.models)
    assert actions.delete_model(OPERATOR, last).freed_bytes == size - size_bytes(centre.home.models) > 0
    assert rows_of(centre, "last").keys() == {"deleted_models", "uses"}
    assert f"model {last} was deleted on" in centre.control_plane.client().get(f"{API}/models/{last}").json()["detail"]
    assert centre.add_run("next") == last + 1
    (centre.home.models / f"{last + 2}.safetensors").write_text("copied in after a restore")
    assert centre.add_run("after") == last + 3
    assert audited(centre, "model.delete") == [("tester", str(second)), ("tester", str(last))]


@pytest.mark.extended
@pytest.mark.skipif(postgres.programs() is None, reason="PostgreSQL is not installed")
def test_the_policy_deletes_runs_and_models_on_postgresql(centre, monkeypatch):
    monkeypatch.setattr(purge, "BATCH_ROWS", 8)
    server = postgres.PostgresServer()
    try:
        with contextlib.closing(
            Store(Postgres(make_url(server.database()).set(drivername="postgresql+psycopg")))
        ) as store:
            copying.copy(centre.store, store)
            centre.store, sqlite = store, centre.store
            centre.worker = RetentionWorker(store, centre.home, centre.control_plane.live, now=lambda: centre.now_s)
            centre.set_policy(max_age_days=1, model_max_age_days=2)
            for _ in range(3):
                centre.pass_day(1)
            centre.now_s += 20 * DAY_S
            centre.worker.apply_policy()
            centre.worker.expire_uses()
            assert [rows_of(centre, name) for _, name in audited(centre, "run.delete")] == [{"deleted_models": 1}] * 3
            assert centre.add_run("next") == 4
            centre.store = sqlite
    finally:
        server.end()


def test_a_deletion_does_not_reset_the_projects_fair_share(centre):
    centre.add_run("old")
    delete(centre, "old")
    centre.worker.expire_uses()
    assert "uses" in rows_of(centre, "old")
    centre.now_s += 11 * DAY_S
    centre.worker.expire_uses()
    assert "uses" not in rows_of(centre, "old")


def test_the_commands_confirm_and_delete_all_or_nothing(centre, monkeypatch, capsys):
    for name in ("a", "b"):
        centre.add_run(name)
    add_unfinished(centre, {}, "queued")
    client = Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=centre.control_plane.client()._transport
    )
    monkeypatch.setattr("server.commands.connect.required_client", lambda *_, **__: contextlib.nullcontext(client))

    def fl(line):
        status, printed = cli.run(line.split()), capsys.readouterr()
        return status, " ".join((printed.out + printed.err).split())

    assert "would delete 2 runs and free" in fl("run delete a b a --dry-run")[1]
    assert "needs confirmation" in fl("run delete a")[1]
    assert "run queued cannot be deleted: it is queued" in fl("run delete a queued --yes")[1]
    assert "the retention policy is off" in fl("run retention")[1]
    assert "would delete 1 run and 0 models" in fl("run retention --keep-last 1")[1]
    assert "retention.keep_last is 0" in fl("run retention --keep-last 0")[1]
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(commands.typer, "confirm", lambda *_, **__: sys.exit(1))
    with contextlib.suppress(SystemExit):
        fl("run delete a")
    assert sorted(os.listdir(centre.home.runs)) == ["a", "b"]
    assert fl("run delete a --yes")[1].endswith("freed; kept model 1")
    assert fl("run delete a b --yes")[1].startswith("run a is already deleted deleted run b")
    assert [it["name"] for it in json.loads(fl("model delete 1 2 --yes --json")[1])] == ["1", "2"]
    assert client.models() == []


def test_fl_run_start_leaves_the_checkpoint_of_a_deleted_run_to_the_centre(centre, tmp_path, monkeypatch, capsys):
    model = centre.add_run("old")
    delete(centre, "old")
    client = Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=centre.control_plane.client()._transport
    )
    monkeypatch.setattr("server.commands.connect.required_client", lambda *_, **__: contextlib.nullcontext(client))
    for number, status in ((2, 2), (3, 0)):
        path = model_path(centre.home.runs / "old", number)
        (tmp_path / "run.toml").write_text(f'run = {{ initial_model = "{path}" }}\ntask = {{ name = "digits" }}\n')
        assert cli.run(["run", "start", str(tmp_path / "run.toml"), "--detach", "--set", "secagg=false"]) == status
    assert "run.initial_model: no such file" in capsys.readouterr().err
    (run,) = client.runs()
    assert client.run(run.name).config["run"]["initial_model"].endswith(f"/models/{model}.safetensors")
