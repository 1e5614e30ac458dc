"""``fl pipeline``, against a control plane without an executor."""

import contextlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fl.errors import ConfigError, RefusedError, RunError
from server.client import Client
from server.commands import connect, pipeline
from server.commands.pipeline import pipeline_client, pipeline_files
from server.store import pipelines as stored
from tests.support import control_planes

EXAMPLE = Path(__file__).parents[3] / "examples/pipelines"
INLINE = '[run.task]\nname = "digits"\n'


@pytest.fixture
def control_plane(tmp_path, monkeypatch):
    made = control_planes.create(tmp_path)
    made.api = Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=made.client()._transport)
    monkeypatch.setattr(connect, "optional_client", lambda *_, **__: contextlib.nullcontext(made.api))
    monkeypatch.chdir(tmp_path)
    shutil.copytree(EXAMPLE, "dir")
    yield made
    made.store.close()


def fl(line):
    return CliRunner().invoke(pipeline.app, line.split(), catch_exceptions=False).stdout


def test_apply_shows_a_diff_and_skips_run_and_gate_files(control_plane):
    shutil.copy("dir/digits-gate.toml", "dir/unused.toml")
    assert "retrain: create\n" in fl("apply dir")
    assert fl("apply dir") == "monitor: unchanged\nretrain: unchanged\n"
    assert fl("apply dir/retrain.toml") == "retrain: unchanged\n"
    run_file = Path("dir/digits-run.toml")
    run_file.write_bytes(b"\xef\xbb\xbf" + run_file.read_bytes().replace(b"5", b"8").replace(b"\n", b"\r\n"))
    Path("dir/monitor.toml").unlink()
    diff = "retrain: update\n  ~ run.run.rounds: 5 -> 8\nmonitor: delete\n"
    assert [fl("apply dir --prune --dry-run"), fl("apply dir --prune")] == [diff, diff]
    assert [row["name"] for row in json.loads(fl("list --json"))] == ["retrain"]
    assert "run.run.rounds = 8\n" in fl("show retrain")
    with pytest.raises(ConfigError, match="--prune needs a directory"):
        fl("apply dir/retrain.toml --prune")


def test_all_invalid_files_are_reported_and_nothing_is_applied_or_pruned(control_plane):
    fl("apply dir")
    before = control_plane.api.pipelines()
    invalid = {
        "monitor": ("", "neither run nor model is set"),
        "syntax": ("schedule = ", "is not TOML"),
        "cron": (f'schedule = "every day"\n{INLINE}', "schedule is 'every day'"),
        "missing": ('run = "absent.toml"', "run: no such file: dir/absent.toml"),
        "nested": ('run = "runs/bad.toml"', "run: dir/runs/bad.toml: unknown key task.hiden"),
        "mixed": ('promote = "production"\n[task]\nname = "digits"', "[task] belongs in a run file"),
        "bad name": (INLINE, "is not valid as a pipeline name"),
        "centre": (f'{INLINE}[run.strategy]\nname = "fedavrg"', "run: unknown strategy fedavrg"),
        "escape": (f'"\\u001b[2J" = 1\n{INLINE}', "unknown key  [2J"),
    }
    for name, (text, _) in invalid.items():
        Path(f"dir/{name}.toml").write_text(text)
    Path("dir/valid.toml").write_text(INLINE)
    Path("dir/runs").mkdir()
    Path("dir/runs/bad.toml").write_text('[task]\nname = "digits"\nhiden = 3')
    os.mkfifo("dir/pipe.toml")
    Path("dir/dangling.toml").symlink_to("absent")
    invalid |= {"pipe": ("", "is not a regular file"), "dangling": ("", "no such file")}
    with pytest.raises(ConfigError, match="nothing was applied, because of 11 errors") as refused:
        fl("apply dir --prune")
    for name, (_, message) in invalid.items():
        assert [line for line in refused.value.message.split("\n") if f"dir/{name}.toml" in line and message in line]
    assert control_plane.api.pipelines() == before


def test_a_mounted_config_map_is_applied_again_after_each_update(control_plane):
    def update(version):
        """Lay out the volume as the kubelet's atomic writer does."""
        shutil.copytree("dir", f"volume/{version}")
        Path("volume/..data_tmp").symlink_to(version)
        os.replace("volume/..data_tmp", "volume/..data")

    Path("dir/digits-run.toml").write_text(
        '[task]\nname = "tabular"\ncolumns = ["x"]\ntarget = "y"\nclasses = ["a", "b"]\ncentre = "test.csv"'
    )
    update("..2026_01_01_00_00_00.1")
    for file in Path("dir").iterdir():
        Path("volume", file.name).symlink_to(f"..data/{file.name}")
    fl("apply volume --prune")
    assert control_plane.api.pipeline("retrain").definition["run"]["task"]["centre"] == str(
        Path.cwd() / "volume/test.csv"
    )
    update("..2026_01_02_00_00_00.2")
    assert fl("apply volume --prune") == "monitor: unchanged\nretrain: unchanged\n"
    for file in Path("volume").glob("*.toml"):
        file.unlink()
    with pytest.raises(ConfigError, match="has no pipeline files"):
        fl("apply volume")
    assert fl("apply volume --prune") == "monitor: delete\nretrain: delete\n"


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_all_clones_have_one_source_without_credentials_and_record_their_commit(control_plane):
    def git(*arguments):
        identity = ["-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "commit.gpgsign=false"]
        return subprocess.run(["git", *identity, *arguments], check=True, capture_output=True, text=True).stdout.strip()

    git("init")
    git("add", "dir")
    git("commit", "-m", "Add pipelines")
    commit = git("rev-parse", "HEAD")
    for remote in ("https://ci:secret@example.org/ml/models.git", "git@example.org:ml/models.git"):
        git("config", "remote.origin.url", remote)
        assert pipeline_files.origin(Path("dir"), Path("dir").iterdir()) == ("example.org/ml/models//dir", commit)
    Path("dir/digits-gate.toml").write_text("[sites.accuracy]\nat_least = 0.5")
    fl("apply dir")
    assert control_plane.api.pipeline("retrain").row.revision == f"{commit}-dirty"


@pytest.mark.parametrize(
    ("state", "error"), [("skipped", None), ("rejected", RefusedError), ("failed", RunError), ("cancelled", RunError)]
)
def test_waiting_for_an_execution_fails_unless_the_pipeline_did_its_job(control_plane, monkeypatch, state, error):
    def finish(_):
        with control_plane.store.write() as session:
            running = stored.execution_in_state(session, stored.find(session, "default", "retrain"), "running")
            stored.finish_execution(session, running, state, "the cause", now_s=1.0)

    fl("apply dir")
    monkeypatch.setattr(pipeline_client, "sleep", finish)
    for _ in range(2):
        with pytest.raises(error, match=f"{state}: the cause") if error else contextlib.nullcontext():
            fl("trigger retrain --follow --idempotency-key 1")
    assert [row["state"] for row in json.loads(fl("history retrain --json"))] == [state]
    assert f"{state}: the cause" in fl("show retrain 1")


def test_a_pipeline_is_suspended_resumed_cancelled_and_deleted(control_plane):
    fl("apply dir")
    fl("suspend retrain --reason holidays")
    assert "suspended" in fl("list")
    fl("resume retrain")
    assert " 20:00 CE" in fl("list")
    fl("trigger retrain")
    fl("delete retrain")
    fl("cancel retrain")
    assert "retrain" not in fl("list")
    assert "cancelled by local" in fl("history retrain")
