"""The files beside a journal's events: which are accepted, kept, removed and backed up."""

import numpy as np
import pytest

from fl.arrays import Layout
from fl.errors import JournalError
from fl.journal import app_sites, checkpoint, events, expected_sites, run_log, snapshot, spool
from fl.journal.app_run import AppRun, discard_replay
from fl.journal.event_log import Journal, load_state, round_directory

CONFIG = {"run": {"name": "study", "rounds": 3, "seed": 0}}


def write(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(name)


def commit(journal, number, *names):
    write(journal.round_directory(number), checkpoint.MODEL, *names)
    journal.append(
        events.RoundCommitted(round=number, model_digest="", state_digests={}, num_examples=1, metrics={}, fold_s=0)
    )


def rounds(directory):
    return {int(folder.name): {path.name for path in folder.iterdir()} for folder in (directory / "rounds").iterdir()}


@pytest.mark.parametrize("durable", [False, True])
def test_only_a_journal_that_is_not_durable_reuses_a_directory_for_its_next_round(tmp_path, durable):
    with Journal.create(tmp_path, CONFIG, durable=durable) as journal:
        commit(journal, 1)
        commit(journal, 2)
        checkpoint.prune(journal, keep_updates=False, keep_models=1)
        assert set(rounds(tmp_path)) == ({2} if durable else {2, 3})
        commit(journal, 3)
        checkpoint.prune(journal, keep_updates=False, keep_models=1)
        assert set(rounds(tmp_path)) == {3}


def test_pruning_keeps_the_best_model_and_the_newest_checkpoint(tmp_path):
    with Journal.create(tmp_path, CONFIG) as journal:
        recycled = []
        journal.recycle = recycled.extend
        for number in (1, 2, 3):
            commit(journal, number, "state-m", "secagg-keys", "update-a.safetensors", checkpoint.BROADCAST)
        checkpoint.prune(journal, keep_updates=False, keep_models=1, whole=True, keep=1)
    assert rounds(tmp_path) == {1: {checkpoint.MODEL}, 3: {checkpoint.MODEL, "state-m"}}
    assert recycled == [spool.update_path(tmp_path, number, "a") for number in (1, 2, 3)]


def test_partial_files_and_unrecorded_updates_are_removed_after_a_crash(tmp_path):
    with Journal.create(tmp_path, CONFIG) as journal:
        commit(journal, 1, "update-a.safetensors")
        write(round_directory(tmp_path, 2), "update-a.safetensors", "model.part", "secagg-keys")
        spool.remove_orphans(journal)
    assert rounds(tmp_path) == {1: {checkpoint.MODEL, "update-a.safetensors"}, 2: {"secagg-keys"}}


@pytest.mark.parametrize("size", [2, spool.CHECK_BLOCK + 2])
@pytest.mark.parametrize("index", [0, -1])
def test_an_update_may_have_huge_values_but_no_nan_and_no_other_shape(tmp_path, size, index):
    arrays = {"w": np.full(size, 3e38, np.float32)}
    assert spool.spool(tmp_path / "good", arrays, None)[0] == Layout.of(arrays)
    arrays["w"][index] = np.nan
    for code, bad in {"not_finite": arrays, "wrong_shape": {"w": np.ones(1, np.float32)}}.items():
        with pytest.raises(spool.UnusableError) as caught:
            spool.spool(tmp_path / "bad", bad, Layout.of(arrays))
        assert caught.value.failure.code == code
    assert [path.name for path in tmp_path.iterdir()] == ["good"]


def test_a_snapshot_has_the_files_of_an_app_but_never_its_seed(tmp_path):
    AppRun(app="me/app").create_journal(tmp_path).close()
    write(tmp_path, "files/out/lock", "replay/seed", "logs/x.part")
    (tmp_path / "files/link").symlink_to(tmp_path / "replay/seed")
    (tmp_path / "other").symlink_to(tmp_path / "replay")
    copied = {str(path): file.read(size) for path, file, size in snapshot.files(tmp_path)}
    assert copied.pop("files/out/lock") == b"files/out/lock"
    assert set(copied) == {"config.json", "environment.json", "events.jsonl"}
    assert list(snapshot.plain_files(tmp_path, [tmp_path / "other/seed"])) == []
    discard_replay(tmp_path)
    discard_replay(tmp_path)
    assert not (tmp_path / "replay").exists()


@pytest.mark.parametrize("has_started", [False, True])
def test_a_restored_app_fails_only_if_it_had_started(tmp_path, has_started):
    with AppRun(app="me/app").create_journal(tmp_path) as journal:
        if has_started:
            journal.append(events.RunStarted(pid=1, host="centre"))
    snapshot.mark_restored(tmp_path, journal.state.created_at.timestamp() + 1)
    state = load_state(tmp_path)
    assert (state.status, bool(state.resume_disabled)) == ("failed" if has_started else "created", has_started)


@pytest.mark.parametrize("sites", [None, (), ("a",)])
def test_the_settings_of_an_app_are_read_back(tmp_path, sites):
    app = AppRun(app="me/app", sites=sites)
    with app.create_journal(tmp_path) as journal:
        assert (journal.state.created.run, journal.state.planned_rounds) == ("app", 0)
    assert (AppRun.load(tmp_path), AppRun.of(CONFIG)) == (app, None)


def test_site_lists_are_replaced_and_a_damaged_list_of_permitted_sites_is_an_error(tmp_path):
    assert (app_sites.load(tmp_path), expected_sites.load(tmp_path)) == (None, [])
    for sites in (["a", "b"], ["b"]):
        app_sites.save(tmp_path, sites)
        expected_sites.save(tmp_path, sites)
        assert (app_sites.load(tmp_path), expected_sites.load(tmp_path)) == (set(sites), sites)
    write(tmp_path, app_sites.FILE)
    with pytest.raises(JournalError):
        app_sites.load(tmp_path)


@pytest.mark.parametrize("count", [3, 100])
def test_a_replaced_log_keeps_the_last_whole_lines_that_fit(tmp_path, monkeypatch, count):
    monkeypatch.setattr(run_log, "DEFAULT_MAX_BYTES", 510)  # with one backup, 10 lines of 100 bytes
    lines = [run_log.Line(number + 1, "x" * 71) for number in range(count)]
    run_log.replace(tmp_path, lines)
    assert run_log.path_of(tmp_path).read_bytes() == run_log.encode(lines[-10:])
    assert run_log.path_of(tmp_path).stat().st_mode & 0o777 == 0o600
