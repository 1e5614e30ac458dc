"""A user's local ``run.initial_model`` reaches the centre, and stays there for as long as its project needs it."""

import contextlib
import dataclasses
import hashlib
import json
import shutil
import time
import tracemalloc
from pathlib import Path

import httpx
import pytest
import safetensors.torch
import torch
from sqlalchemy import select

from fl import cli
from fl.errors import BusyError, ConfigError, InputError, UnreachableError
from fl.journal.event_log import load_config
from server import backup
from server.api.limits import Limit
from server.commands.run.federation import Federation
from server.home import Home
from server.retention.worker import RetentionWorker
from server.store.tables import Audit, Model
from tests.support import control_planes
from tests.support.control_planes import OPERATOR
from tests.support.errors import raises_error

MIB = 1 << 20
WEIGHTS = {"weight": torch.arange(600_000.0)}


def tables(model):
    return {"task": {"name": "digits"}, "run": {"initial_model": str(model)}}


def write_run(model):
    Path("run.toml").write_text(f'task.name = "digits"\nrun.initial_model = "{model}"\n')


class Centre:
    """A control plane behind a proxy that records the offsets of uploaded parts."""

    def __init__(self, folder):
        self.plane = control_planes.create(folder)
        self.home = self.plane.actions.home
        self.offsets = []
        self.intercept = lambda request: None
        self.client = self.user("ada", "xray")

    def user(self, name, *projects):
        self.plane.users.add_user(OPERATOR, name, "operator", projects)
        return self.connect(self.plane.users.add_token(OPERATOR, name).secret)

    def connect(self, token):
        transport = self.plane.client()._transport

        def forward(request):
            self.intercept(request)
            if request.method == "PATCH":
                self.offsets.append(int(request.url.params["offset"]))
            return transport.handle_request(request)

        return Federation("https://fl.example.org", token, transport=httpx.MockTransport(forward))

    def configure(self, projects):
        self.home.write_config(dataclasses.replace(self.home.config(), projects=projects))

    def files(self):
        return sorted(self.home.models.glob("uploads/*/*"))

    def model_of(self, run):
        return Path(load_config(self.home.runs / run)["run"]["initial_model"])

    def audited(self, action):
        with self.plane.store.read() as session:
            return session.scalars(select(Audit).where(Audit.action == action)).all()

    def files_after(self, days, **options):
        now_s = time.time() + days * 86_400
        RetentionWorker(self.plane.store, self.home, self.plane.live, now=lambda: now_s, **options)._delete_uploads()
        return self.files()


@pytest.fixture
def centre(tmp_path, monkeypatch):
    made = Centre(tmp_path)
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("server.client.upload.RETRY_DELAYS_S", ())
    monkeypatch.setattr("server.commands.connect.required_client", lambda *_, **__: contextlib.nullcontext(made.client))
    torch.save({"state_dict": WEIGHTS}, "w.pt")
    safetensors.torch.save_file(WEIGHTS, "w.safetensors")
    yield made
    made.plane.store.close()


@pytest.mark.parametrize(("model", "is_local"), [("w.pt", False), ("w.safetensors", False), ("w.pt", True)])
def test_weights_are_uploaded_once_as_safetensors_and_audited(centre, model, is_local, capsys):
    if is_local:
        centre.client = centre.connect(control_planes.LOCAL_TOKEN)
    write_run(model)
    assert cli.run(["run", "check", "run.toml"]) == 0
    for expected in (f"uploaded {model}", f"the project already has {model}"):
        assert cli.run(["run", "start", "run.toml", "--detach", "--idempotency-key", "first"]) == 0
        assert expected in capsys.readouterr().err
    (run,) = centre.client.runs()
    (file,) = centre.files()
    assert centre.model_of(run.name) == file
    assert centre.offsets == [0, MIB, 2 * MIB]
    assert file.name == hashlib.sha256(file.read_bytes()).hexdigest()
    torch.testing.assert_close(safetensors.torch.load_file(file), WEIGHTS, rtol=0, atol=0)
    for action in ("file.upload", "run.start"):
        (entry,) = centre.audited(action)
        assert file.name in entry.after


def test_a_path_that_the_centre_resolves_is_not_uploaded(centre):
    local = centre.connect(control_planes.LOCAL_TOKEN).submit(tables("w.safetensors"))
    centre.configure({"xray": {"paths": [str(Path.cwd())]}})
    remote = centre.client.submit(tables("w.safetensors"))
    assert centre.model_of(local.name) == centre.model_of(remote.name) == Path("w.safetensors").resolve()
    assert not centre.offsets


def test_an_upload_is_private_to_its_project_and_is_only_an_initial_model(centre):
    path = centre.client.upload_file("w.safetensors")
    for other in (centre.user("bob", "ct"), centre.user("eve", "*")):
        assert not other._centre_has(path, "ct", is_model=True)
        with raises_error(ConfigError, "no_such_file", key="run.initial_model"):
            other.start_run(config=tables(path), project="ct")
    with pytest.raises(InputError, match="ct"):
        centre.client.upload_file("w.safetensors", project="ct")
    with raises_error(ConfigError, "no_such_file", key="measure.models"):
        centre.client.start_run(
            config={"task": {"name": "digits"}, "measure": {"question": "evaluation", "models": [path]}}
        )
    other.submit(tables("w.safetensors"), project="ct")
    assert [file.parent.name for file in centre.files()] == ["ct", "xray"]


def test_a_pickle_is_neither_sent_nor_loaded(centre):
    with pytest.raises(ConfigError, match="never uploaded"):
        centre.client.upload_file("w.pt")
    with pytest.raises(ConfigError, match="a centre never loads"):
        centre.connect(control_planes.LOCAL_TOKEN).start_run(config=tables(Path("w.pt").resolve()))
    assert not centre.offsets


@pytest.mark.parametrize(
    "content",
    [
        b"some text",
        safetensors.torch.save({"w": torch.ones(1).half()}),
        safetensors.torch.save({"w": torch.ones(1)}, {"fedfleet.task": '{"centre": "other.csv"}'}),
    ],
    ids=["text", "float16", "header"],
)
def test_the_centre_refuses_a_run_whose_upload_is_no_model(centre, content):
    Path("other").write_bytes(content)
    with raises_error(ConfigError, "invalid_value", key="run.initial_model"):
        centre.client.start_run(config=tables(centre.client.upload_file("other")))
    assert not centre.client.runs()


def test_check_and_start_refuse_the_same_file(centre, capsys):
    torch.save(torch.nn.Linear(1, 1), "whole.pt")
    write_run("whole.pt")
    for command in ("check", "start"):
        assert cli.run(["run", command, "run.toml"]) == 2
        assert "holds no state dictionary" in " ".join(capsys.readouterr().err.split())
    assert not centre.offsets


@pytest.mark.extended
def test_check_names_the_tensor_that_does_not_fit_a_custom_task(centre, capsys):
    Path("narrow_task.py").write_text(
        "import fl, torch\nclass Narrow(fl.Task):\n    def model(self): return torch.nn.Linear(2, 1)\n"
        "    def train_data(self, site): return torch.ones(4, 2), torch.ones(4)\n    evaluation_data = train_data\n"
    )
    Path("run.toml").write_text('task.name = "narrow_task:Narrow"\nrun.initial_model = "w.pt"\n[code]\n')
    torch.save(torch.nn.Linear(3, 1).state_dict(), "w.pt")
    assert cli.run(["run", "check", "run.toml"]) == 0
    assert "weight has shape [1, 3], expected [1, 2]" in " ".join(capsys.readouterr().err.split())


def test_the_limit_covers_all_files_of_a_project_and_applies_before_any_part(centre):
    centre.configure({"*": {"upload_limit_gib": 0}, "xray": {"upload_limit_gib": 3 / 1024}})
    centre.client.submit(tables("w.safetensors"))
    centre.offsets.clear()
    for client in (centre.client, centre.user("bob", "ct")):
        with raises_error(InputError, "request_too_long"):
            client.submit(tables("w.pt"))
    assert not centre.offsets
    response = centre.plane.client().patch(f"/api/v1/uploads/{'0' * 64}?offset=0&size_bytes=9", content=b"a")
    assert response.json()["code"] == "request_too_long"
    assert len(centre.files()) == 1


def test_an_archived_project_accepts_no_upload(centre):
    centre.plane.actions.projects.update(OPERATOR, "xray", is_archived=True)
    with pytest.raises(BusyError, match="archived"):
        centre.client.upload_file("w.safetensors")


def test_a_file_that_changes_during_its_upload_is_not_stored(centre):
    file = Path("w.safetensors")
    centre.intercept = lambda request: file.write_bytes(bytes(file.stat().st_size))
    with pytest.raises(InputError, match="has the SHA-256"):
        centre.client.upload_file(file)
    assert not centre.files()


def interrupt_upload(centre):
    def disconnect(request):
        if len(centre.offsets) == 2:
            raise httpx.ConnectError("the link is down")

    centre.intercept = disconnect
    with pytest.raises(UnreachableError):
        centre.client.submit(tables("w.pt"))
    centre.intercept = lambda request: None


def test_an_interrupted_upload_continues(centre):
    interrupt_upload(centre)
    run = centre.client.submit(tables("w.pt"))
    assert centre.offsets == [0, MIB, 0, 2 * MIB]
    assert centre.files() == [centre.model_of(run.name)]


def test_a_large_upload_needs_little_memory_and_counts_as_one_change(centre, monkeypatch):
    # pathlib interns names, and a resize of that table would count the names of all earlier tests.
    monkeypatch.setattr("sys.intern", lambda name: name)
    with Path("large").open("wb") as file:
        file.truncate(32 * MIB)
    token = centre.plane.users.add_token(OPERATOR, "ada").secret
    with control_planes.served(centre.plane) as url, Federation(url, token) as client:
        client.upload_file("w.safetensors")
        centre.plane.app.state.context = dataclasses.replace(centre.plane.app.state.context, writes=Limit(1))
        tracemalloc.start()
        try:
            client.upload_file("large")
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 16 * MIB


def test_a_run_keeps_its_upload_until_it_is_deleted(centre):
    run = centre.client.submit(tables("w.pt"))
    run.stop()
    assert centre.files_after(days=9) == [centre.model_of(run.name)]
    centre.client.change_run(run.name, "resume")
    run.stop()
    assert cli.run(["run", "delete", run.name, "--yes"]) == 0
    assert centre.files_after(days=9, is_paused=lambda: True)
    assert not centre.files_after(days=9)
    assert len(centre.audited("file.delete")) == 1


def test_unused_and_abandoned_uploads_are_deleted_after_a_day(centre):
    interrupt_upload(centre)
    centre.client.upload_file("w.safetensors")
    assert len(centre.files_after(days=0.9)) == 2
    assert not centre.files_after(days=1.1)


def test_the_model_of_a_deleted_run_keeps_the_files_of_its_task_only(centre):
    Path("vocabulary").write_text("a b c")
    listed = Path(centre.client.upload_file("vocabulary")).name
    Path("manifest").write_text(json.dumps({"vocab.txt": listed}))
    manifest = Path(centre.client.upload_file("manifest")).name
    config = tables(centre.client.upload_file("w.safetensors")) | {"task": {"base": manifest}}
    with centre.plane.store.write() as session:
        session.add(control_planes.a_run(project="xray", state="deleted", config=json.dumps(config)))
        session.flush()
        session.add(Model(run=1, round=1, digest="", size_bytes=1, parameters=1, schema_digest="", created_s=0))
    assert {file.name for file in centre.files_after(days=9)} == {listed, manifest}


def test_a_queued_run_finds_its_upload_after_a_restore_elsewhere(centre, tmp_path):
    run = centre.client.submit(tables("w.safetensors"))
    backup.write(centre.home, tmp_path / "backup.tgz", journals="unfinished")
    shutil.rmtree(centre.home.models)
    run.stop()
    with pytest.raises(ConfigError, match="needs the upload"):
        centre.client.change_run(run.name, "resume")
    centre.home = Home(tmp_path / "restored")
    backup.restore(tmp_path / "backup.tgz", centre.home)
    assert centre.model_of(run.name).read_bytes() == Path("w.safetensors").read_bytes()


def test_a_pipeline_uploads_and_keeps_its_weights_but_a_dry_run_sends_nothing(centre, capsys):
    def apply(*options):
        assert cli.run(["pipeline", "apply", ".", "--json", *options]) == 0
        return json.loads(capsys.readouterr().out)["changes"][0]["action"]

    write_run("w.pt")
    Path("nightly.toml").write_text('run = "run.toml"\n')
    assert apply("--dry-run") == "create"
    assert not centre.offsets
    assert [apply(), apply()] == ["create", "unchanged"]
    (first,) = centre.files_after(days=9)
    centre.client.trigger_pipeline("nightly")
    torch.save({"weight": torch.ones(1)}, "w.pt")
    assert apply() == "update"
    assert len(centre.files_after(days=9)) == 2
    centre.client.delete_pipeline("nightly")
    assert centre.files_after(days=9) == [first]  # the unfinished execution still needs it
