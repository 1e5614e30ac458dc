"""A backup without options restores the whole centre, in constant memory."""

import contextlib
import os
import shutil
import tracemalloc

import pytest

from fl import cli
from fl.journal.event_log import Journal, load_state
from server import backup
from server.backup import archive, writing
from server.home import Home
from server.registry.registrar import Registrar
from server.store.backends import VARIABLE
from server.store.migrations import backfills
from tests.support import control_planes, members, stored_states

pytestmark = pytest.mark.guarantee

CONFIG = {"run": {"name": "trial", "rounds": 1, "seed": 1}}


@pytest.fixture
def home(tmp_path):
    with contextlib.closing(members.make_centre(tmp_path / "home")) as centre:
        yield centre.home


def contents(home):
    """Return the files of runs and models, without those that only a running process needs or no backup may have."""
    paths = [path for top in (home.runs, home.models) for path in top.rglob("*") if path.is_file()]
    return {
        str(path.relative_to(home.path)): path.read_bytes()
        for path in paths
        if path.name not in ("lock", "broadcast.safetensors", "stage.json")
        and not path.name.startswith("secagg-")
        and "replay" not in path.parts
    }


def answers(home):
    """Return what the API says about the models, pipelines and completed runs."""
    with contextlib.closing(Registrar(home)) as centre:
        backfills.run_before_scheduler(centre.registry.store, home)
        client = control_planes.create(home.path.parent, centre).client()
        runs = client.get("/api/v1/runs", params={"state": "completed"}).json()["items"]
        models = client.get("/api/v1/models").json()["items"]
        paths = ["models", "pipelines"]
        paths += [f"runs/{run['name']}/{part}" for run in runs for part in ("curves", "rounds", "files", "log")]
        paths += [f"models/{model['number']}/{part}" for model in models for part in ("card", "file")]
        responses = {path: client.get(f"/api/v1/{path}") for path in paths}
    served = {path.rpartition("/")[2] for path, response in responses.items() if response.is_success}
    assert served >= {"models", "pipelines", "curves", "rounds", "log", "card", "file"}
    return {path: (response.status_code, response.content) for path, response in responses.items()}


@pytest.mark.parametrize(
    ("release", "store"),
    [*((release, "sqlite") for release in stored_states.RELEASES), (stored_states.RELEASES[-1], "postgresql")],
)
def test_a_backup_without_options_restores_every_run_and_model(tmp_path, request, monkeypatch, release, store):
    home = Home((stored_states.unpack(release, tmp_path) / "centre").rename(tmp_path / "home"))

    def back_up_and_restore(file):
        assert cli.run(["server", "backup", str(file), "--home", str(home.path)]) == 0
        assert archive.is_complete(file)
        shutil.rmtree(home.path)
        if store == "postgresql":
            monkeypatch.setenv(VARIABLE, request.getfixturevalue("postgres").database())
        assert cli.run(["server", "restore", str(file), "--confirm", "--home", str(home.path)]) == 0

    before = answers(home)
    files = contents(home)
    for number in range(2 if store == "postgresql" else 1):
        back_up_and_restore(tmp_path / f"{number}.backup")
    restored = contents(home)
    assert restored.keys() == files.keys()
    for name, content in files.items():
        path = home.path / name
        if restored[name] != content:  # an unfinished journal records the restore, and its breakdown is derived again
            assert load_state(path.parent).status != "completed", name
            assert path.name == "breakdown.json" or restored[name].startswith(content), name
    after = answers(home)
    assert [path for path in before if before[path] != after[path]] == []


@pytest.mark.parametrize("release", stored_states.RELEASES)
def test_each_releases_own_backup_restores_suspended(tmp_path, capsys, release):
    file = stored_states.unpack(release, tmp_path) / "centre.backup"
    assert archive.starts_like_backup(file)
    assert cli.run(["server", "restore", str(file), "--home", str(tmp_path / "new")]) == 0
    assert "then fl server confirm" in capsys.readouterr().err


def test_no_name_and_no_link_keeps_a_model_out(home, tmp_path):
    (tmp_path / "volume").mkdir()
    home.models.symlink_to(tmp_path / "volume")
    names = ["uploads/sherlock/1f", "releases/night.log/2e.onnx", "code/20261126-unlock/uv.lock"]
    for name in (*names, ".3.part"):
        (home.models / name).parent.mkdir(parents=True, exist_ok=True)
        (home.models / name).write_text(name)
    backup.write(home, tmp_path / "b")
    backup.restore(tmp_path / "b", restored := Home(tmp_path / "other"))
    assert contents(restored) == {f"models/{name}": name.encode() for name in names}


def test_a_run_that_is_submitted_during_a_backup_is_left_out(home, tmp_path, monkeypatch):
    copy_store = writing.copy_store

    def copy_then_submit(*args):
        revision = copy_store(*args)
        Journal.create(home.runs / "later", CONFIG).close()
        return revision

    Journal.create(home.runs / "earlier", CONFIG).close()
    monkeypatch.setattr(writing, "copy_store", copy_then_submit)
    backup.write(home, tmp_path / "b")
    assert archive.verify(tmp_path / "b") == {"earlier"}


def test_memory_grows_with_neither_the_size_nor_the_number_of_files(home, tmp_path):
    def peak_bytes(name):
        tracemalloc.start()
        try:
            backup.write(home, tmp_path / f"{name}.backup")
            backup.restore(tmp_path / f"{name}.backup", Home(tmp_path / name))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    peak_bytes("warm")
    small_bytes = peak_bytes("small")
    for number in range(2000):
        (directory := home.models / str(number // 50)).mkdir(parents=True, exist_ok=True)
        (directory / str(number)).touch()
    Journal.create(home.runs / "large", CONFIG).close()
    (home.runs / "large" / "result").write_bytes(os.urandom(16 << 20))
    # Twice, because pathlib interns names, and the interpreter may just then enlarge its table of them.
    assert min(peak_bytes("large"), peak_bytes("again")) < small_bytes + (500 << 10)
