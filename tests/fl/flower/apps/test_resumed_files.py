import contextlib
import logging
import shutil

import pytest
from flwr.serverapp.strategy import FedAvg

from fl.flower.apps.resume import files as copies
from fl.flower.apps.resume.files import starting_empty
from fl.flower.apps.resume.replay import DivergenceError
from fl.journal import snapshot
from fl.journal.app_run import FILES, REPLAY, output_directory
from server.views.run import app_files
from tests.support.resumed_apps import AppUnderTest, Crash, model

ROUNDS = 6
EXPECTED = {
    "log": "round\n0\n1\n2\n3\n4\n5\n6\n",
    "latest": "6",
    "only-6": "",
    **{f"checkpoints/{number}/model": str(number) for number in range(ROUNDS + 1)},
}


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.ERROR, "flwr")


class Writer(AppUnderTest):
    """An app none of whose file operations can be repeated."""

    def __init__(self, directory, **options):
        super().__init__(directory, self.train, **options)
        self.files = directory / FILES

    def train(self, grid):
        files = self.files
        (files / "checkpoints").mkdir()
        with (files / "log").open("x") as log:
            log.write("round\n")

        def save(number, _):
            (files / f"checkpoints/{number}").mkdir()
            (files / f"checkpoints/{number}/model").write_text(str(number))
            (files / f"only-{number}").touch(exist_ok=False)
            if number:
                (files / "latest").unlink()
                (files / f"only-{number - 1}").unlink()
            (files / "latest").symlink_to(f"checkpoints/{number}/model")
            with (files / "log").open("a") as log:
                log.write(f"{number}\n")

        FedAvg(fraction_evaluate=0.0).start(grid, model(1000), ROUNDS, evaluate_fn=save)

    def run(self, crash_at=None):
        with starting_empty(self.directory):
            super().run(crash_at)


def contents(directory):
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.extended
@pytest.mark.parametrize(("limit_bytes", "snapshots"), [(2**30, 0), (200_000, 1)])
def test_crashes_do_not_change_an_apps_files(tmp_path, limit_bytes, snapshots):
    whole = Writer(tmp_path / "whole", limit_bytes=limit_bytes)
    whole.run()
    assert len(list((whole.directory / REPLAY).glob("files-*/*"))) == snapshots
    for step in range(0, whole.network.steps, 5):
        app = Writer(tmp_path / str(step), limit_bytes=limit_bytes)
        assert app.crash(step)
        app.crash(3)
        app.run()
        assert contents(app.files) == EXPECTED
        assert (app.files / "latest").is_symlink()
        assert list(app.directory.glob("files*")) == [app.files]


def test_the_earlier_files_survive_replays_that_crash_or_diverge(tmp_path):
    app = Writer(tmp_path / "run")
    app.run()
    for _ in range(2):
        with contextlib.suppress(Crash), starting_empty(app.directory):
            (app.files / "log").touch(exist_ok=False)
            raise Crash
        assert contents(output_directory(app.directory)) == EXPECTED
    assert output_directory(app.directory) / "log" in snapshot._remaining(app.directory, set(), ROUNDS)
    app.main = lambda _: (app.files / "other").touch()
    with pytest.raises(DivergenceError):
        app.run()
    assert contents(app.files) == EXPECTED


def test_files_that_a_replay_does_not_write_again_can_be_downloaded_and_are_backed_up(tmp_path):
    app = Writer(tmp_path / "run")
    app.run()
    for text in ("first", "second"):
        (app.files / "checkpoints/once").write_text(text)
        app.run()
    kept = {"files.kept/1/checkpoints/once": b"first", "files.kept/2/checkpoints/once": b"second"}
    assert contents(app.files) == EXPECTED
    assert [file.path for file in app_files.walk(app.files)] == sorted({*EXPECTED, *kept})
    for path, content in kept.items():
        assert b"".join(app_files.chunks(*app_files.open_file(app.files, path))) == content
        assert app.directory / path in snapshot._remaining(app.directory, set(), ROUNDS)


def test_a_result_survives_a_replay_that_catches_up_but_ends_before_it_has_saved(tmp_path):
    app = Writer(tmp_path / "run")
    app.run()
    (app.files / "result").write_text("final")

    def main(grid):
        (app.files / "result").touch()
        app.train(grid)
        raise MemoryError

    app.main = main
    with pytest.raises(MemoryError):
        app.run()
    assert contents(app.directory / "files.kept") == {"1/result": "final"}


def test_a_snapshot_without_a_copy_gets_the_latest_files_and_writes_through_no_link(tmp_path):
    files, outside = tmp_path / "run" / FILES, tmp_path / "outside"
    outside.write_text("kept")

    def main(grid):
        (files / "1").symlink_to(outside)
        FedAvg(fraction_evaluate=0.0).start(grid, model(1000), ROUNDS, evaluate_fn=save)

    def save(number, _):
        (files / str(number)).unlink(missing_ok=True)
        (files / str(number)).write_text("saved")

    app = AppUnderTest(files.parent, main, limit_bytes=200_000)
    with starting_empty(app.directory):
        app.run()
    shutil.rmtree(next((app.directory / REPLAY).glob("files-*")))
    with starting_empty(app.directory):
        app.run()
    assert contents(files) == dict.fromkeys("0123456", "saved")
    assert outside.read_text() == "kept"


def test_the_copies_of_all_strategies_share_one_limit(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.WARNING)
    monkeypatch.setattr(copies, "_MAX_COPIED_BYTES", 3_000_000)
    (tmp_path / FILES).mkdir()
    (tmp_path / REPLAY).mkdir()
    (tmp_path / FILES / "model").write_bytes(bytes(1_000_000))
    for start in range(5):
        copies.note_start(tmp_path, start)
        for calls in (1, 2):
            with copies.saving(tmp_path, start, calls):
                pass
    assert set(contents(tmp_path / REPLAY)) == {"files-0/2/model", "files-1/2/model", "paths-0", "paths-1", "paths-4"}
    assert "the copies would exceed" in caplog.text
    assert (tmp_path / FILES / "model").stat().st_size == 1_000_000
