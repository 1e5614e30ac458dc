"""Snapshots of a journal that is being written, and runs that resume from one after the sites have moved on."""

import shutil

import pytest

from fl.aggregation.private import terms_of
from fl.arrays import ArrayFile
from fl.errors import BudgetError, TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events, snapshot
from fl.journal.checkpoint import model_path
from fl.journal.event_log import EVENTS, Journal, Reader, load_state
from fl.secagg.storage import load_ledger
from fl.workflows.kinds import engine_for
from tests.fl.workflows import test_private as private
from tests.support.rounds.secure_simulator import run_securely, secure_config, secure_simulator, secure_sites
from tests.support.rounds.simulator import SiteSimulator, federation, run_config

pytestmark = pytest.mark.guarantee

CONFIG = run_config(rounds=3, strategy={"name": "fedadam"}, journal={"keep_models": 1})
RESTORED_S = 4e9


def save(files, target):
    for path, file, size_bytes in files:
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        (target / path).write_bytes(file.read(size_bytes))
    return target


def run(directory, sites, config, *, credentials=None, on_record=lambda record: None):
    """Start or resume a run, and call ``on_record`` after each event."""
    if not directory.exists():
        Journal.create(directory, config.to_dict()).close()
    clock = sites.time.clock if hasattr(sites, "time") else None
    with Journal(directory, clock=clock, durable=False) as journal:
        journal.listener = on_record
        return engine_for(config.kind)(
            journal, config, sites, create_aggregator(config.strategy), credentials=credentials
        ).run()


def snapshot_at(folder, is_wanted):
    """Return a listener that copies ``folder/run`` to ``folder/copy`` at the first matching event."""

    def on_record(record):
        if is_wanted(record.event) and not (folder / "copy").exists():
            save(snapshot.files(folder / "run"), folder / "copy")

    return on_record


def after_round_1(event):
    return isinstance(event, events.RoundCommitted)


def final_model(directory):
    with ArrayFile(model_path(directory, CONFIG.run.rounds)) as file:
        return file.vector_P.tobytes()


def test_a_run_resumes_to_the_same_model_from_a_snapshot_after_any_event(tmp_path):
    copies = []

    def on_record(record):
        copies.append(save(snapshot.files(tmp_path / "run"), tmp_path / str(record.seq)))

    run(tmp_path / "run", SiteSimulator(federation(3)), CONFIG, on_record=on_record)
    assert len(copies) > 20
    for copy in copies:
        snapshot.mark_restored(copy, RESTORED_S)
        assert run(copy, SiteSimulator(federation(3)), CONFIG).status == "completed"
        assert final_model(copy) == final_model(tmp_path / "run"), copy.name


def test_a_snapshot_keeps_its_checkpoint_when_the_run_prunes_it_during_the_copy(tmp_path):
    begun = []

    def on_record(record):
        if after_round_1(record.event) and not begun:
            begun.append(files := snapshot.files(tmp_path / "run"))
            save([next(files)], tmp_path / "copy")

    run(tmp_path / "run", SiteSimulator(federation(3)), CONFIG, on_record=on_record)
    assert not model_path(tmp_path / "run", 1).exists()
    save(begun[0], tmp_path / "copy")
    assert load_state(tmp_path / "copy").committed_rounds == 1
    run(tmp_path / "copy", SiteSimulator(federation(3)), CONFIG)
    assert final_model(tmp_path / "copy") == final_model(tmp_path / "run")


def test_a_commit_between_reading_the_log_and_opening_the_files_restarts_the_snapshot(tmp_path, monkeypatch):
    run(tmp_path / "run", SiteSimulator(federation(3)), CONFIG, on_record=snapshot_at(tmp_path, after_round_1))

    class Overtaken(Reader):
        def more(self):
            records = super().more()
            if self.seq and load_state(tmp_path / "copy").status != "completed":
                run(tmp_path / "copy", SiteSimulator(federation(3)), CONFIG)
            return records

    monkeypatch.setattr(snapshot, "Reader", Overtaken)
    save(snapshot.files(tmp_path / "copy"), tmp_path / "second")
    assert load_state(tmp_path / "second").committed_rounds == 3
    assert final_model(tmp_path / "second") == final_model(tmp_path / "run")


def test_marking_is_idempotent_and_skips_completed_and_newer_runs(tmp_path):
    run(tmp_path / "run", SiteSimulator(federation(3)), CONFIG, on_record=snapshot_at(tmp_path, after_round_1))
    for name, restored_s, added in (
        ("run", RESTORED_S, 0),
        ("copy", 1.0, 0),
        ("copy", RESTORED_S, 1),
        ("copy", RESTORED_S, 0),
    ):
        before = (tmp_path / name / EVENTS).read_text().count("\n")
        snapshot.mark_restored(tmp_path / name, restored_s)
        assert (tmp_path / name / EVENTS).read_text().count("\n") == before + added


@pytest.mark.parametrize("moment", ["committed", "mask", "agree", "sum"])
def test_a_restored_secure_run_completes_without_unmasking_any_round_twice(tmp_path, moment):
    def is_wanted(event):
        if moment == "committed":
            return after_round_1(event)
        name = "sum" if isinstance(event, events.SumLanded) else getattr(event, "stage", "")
        return name == moment and event.round == 2

    config = secure_config(3, evaluation={"sites_every": 0})
    credentials, sites = secure_simulator(tmp_path / "keys", secure_sites(4))
    lost = run(tmp_path / "run", sites, config, credentials=credentials, on_record=snapshot_at(tmp_path, is_wanted))
    assert not list((tmp_path / "copy").rglob("secagg-*"))
    with pytest.raises(TooFewSitesError):  # the sites refuse the round numbers that they have already seen
        run_securely(shutil.copytree(tmp_path / "copy", tmp_path / "unmarked"), sites, config, credentials)

    lost_seeds = {opened.seed for entry in lost.rounds.values() for opened in entry.opened}
    for number in range(2):  # the second restore of the same backup follows the first
        copy = shutil.copytree(tmp_path / "copy", tmp_path / f"restored-{number}")
        snapshot.mark_restored(copy, RESTORED_S + number)
        state = run_securely(copy, sites, config, credentials)
        assert (state.status, len(state.rounds[3].sum.survivors)) == ("completed", 4)
        assert state.rounds[3].opened[-1].seed not in lost_seeds
        lost_seeds.add(state.rounds[3].opened[-1].seed)
        (entry,) = load_ledger(next((tmp_path / "keys").rglob("ledger.json"))).runs.values()
        assert entry.round == 3 + state.spent + state.round_offset


def test_sums_outside_the_rounds_get_new_session_ids_after_a_restore(tmp_path):
    Journal.create(tmp_path / "run", CONFIG.to_dict()).close()
    before = load_state(tmp_path / "run")
    snapshot.mark_restored(tmp_path / "run", RESTORED_S)
    after = load_state(tmp_path / "run")
    assert after.session_id("classes") != before.session_id("classes")
    assert after.run_id == before.run_id  # the sites' privacy ledgers keep counting for the same run


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_a_restored_private_run_stays_within_its_epsilon_and_reports_the_lost_rounds(tmp_path, mode):
    config = private.config(4, privacy={"epsilon": 4.0, "mode": mode, "spare_rounds": 1}, mode=mode)
    sites, terms = private.Sites(tmp_path), terms_of(config)
    run(tmp_path / "run", sites, config, credentials=sites.credentials, on_record=snapshot_at(tmp_path, after_round_1))
    snapshot.mark_restored(tmp_path / "copy", RESTORED_S)
    with pytest.raises(BudgetError, match="spent after 2 of 4 rounds"):
        run(tmp_path / "copy", sites, config, credentials=sites.credentials)
    for site in sites.workers:
        (spending,) = sites.ledger(site).read().runs.values()
        assert spending.answers == 5
    reported = load_state(tmp_path / "copy").rounds[2].committed.metrics["epsilon"]
    assert reported == pytest.approx(terms.epsilon_after(5), abs=1e-6)
    assert reported <= 4.0
