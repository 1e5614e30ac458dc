"""The engine names each site's last aggregated round, whatever happens to the sites' updates and to the server."""

import dataclasses
import re
import shutil
import time

import pytest

from fl.aggregation import missing_state
from fl.aggregation.site_state import state_ref_for
from fl.causes import Cause
from fl.errors import RunError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import Journal, load_state
from fl.journal.snapshot import mark_restored
from fl.protocol.operations import asks_for_update
from fl.protocol.port import Failure, Reply
from fl.report.state_resets import reset_sites
from fl.report.summary import summarise
from fl.runfile import RunConfig
from fl.worker.state_store import DirectoryStore
from fl.worker.state_versions import StateVersions
from fl.workflows import interval_step
from fl.workflows.training import Engine
from simulations.engine.secure import secure_federation
from tests.support.errors import raises_error
from tests.support.rounds.killed import Killed
from tests.support.rounds.working import WorkingSites
from tests.support.stateful_task import aggregated_rounds, history_in

NAMES = [f"site-{number}" for number in range(1, 6)]
MODES = pytest.mark.parametrize("tables", [{}, {"secagg": {"weight_cap": 500}}], ids=["plain", "secure"])


class Federation(WorkingSites):
    """In-process sites with stores. ``intercept`` sees each computed update, and returns the replies to deliver."""

    def __init__(self, folder, rounds, **tables):
        task = {"name": "tests.support.stateful_task:History", "network": "linear", **tables.pop("task", {})}
        self.config = RunConfig.from_dict({"run": {"rounds": rounds, "site_state": True}, "task": task, **tables})
        (folder / "keys").mkdir()
        self.credentials, secure = secure_federation(folder / "keys", NAMES) if self.config.secagg else (None, None)
        super().__init__(self.config, dict.fromkeys(NAMES), secure)
        for index, (name, worker) in enumerate(self.workers.items()):
            site = dataclasses.replace(worker.site, partition_id=index, num_partitions=40)
            self.workers[name] = dataclasses.replace(worker, site=site, store=DirectoryStore(folder / name, False))
        self.directory, self.intercept = folder / "run", lambda reply: [reply]
        Journal.create(self.directory, self.config.to_dict()).close()

    def replies(self, timeout_s):
        while self._due:
            name, request, arrays, payload = self._due.popleft()
            ref = state_ref_for(self.config, self._journal.state, name, request)
            reply = self.workers[name].answer(request, arrays, payload, ref)
            yield from self.intercept(reply) if asks_for_update(request) else [reply]

    def run(self):
        self._due.clear()
        with Journal(self.directory) as self._journal:
            aggregator = create_aggregator(self.config.strategy)
            return Engine(self._journal, self.config, self, aggregator, credentials=self.credentials).run()

    def histories(self):
        """The rounds in the version that each site would be asked to continue from."""
        state, found = load_state(self.directory), {}
        for name, worker in self.workers.items():
            request = dataclasses.replace(self.last_request, round=state.committed_rounds + 1)
            versions = StateVersions(worker.store, state.run_id)
            assert versions.open(state_ref_for(self.config, state, name, request))[1] == ""
            found[name] = history_in(versions)
        assert found == {name: aggregated_rounds(state, name) for name in NAMES}
        return found

    def ask(self, sites, request, model, payloads=None):
        if asks_for_update(request):
            self.last_request = request
        super().ask(sites, request, model, payloads)


def lost(reply):
    return Reply(site=reply.site, request=reply.request, failure=Failure(code="reply_lost", reason="lost"))


def is_at(reply, site, number):
    return (reply.site, reply.request.round) == (site, number)


@MODES
def test_a_lost_update_and_an_abandoned_attempt_do_not_advance_the_state(tmp_path, tables):
    sites = Federation(tmp_path, 4, round={"quorum": 4}, **tables)

    def intercept(reply):
        is_abandoned = (reply.request.round, reply.request.attempt) == (3, 1) and reply.site in NAMES[2:]
        return [lost(reply) if is_abandoned or is_at(reply, "site-1", 2) else reply]

    sites.intercept = intercept
    state = sites.run()
    assert len(state.round(3).opened) == 2
    assert sites.histories() == {"site-1": [1, 3, 4]} | {name: [1, 2, 3, 4] for name in NAMES[1:]}
    assert state.data_warnings == {}


def test_a_rejected_update_and_a_late_one_do_not_advance_the_state(tmp_path):
    tables = {"task": {"spoiled": "site-2 3"}, "round": {"count_late": True, "quorum": 3}}
    sites, held = Federation(tmp_path, 4, **tables), []

    def intercept(reply):
        if is_at(reply, "site-1", 1):
            held.append(reply)
        return [lost(reply)] if is_at(reply, "site-1", 1) else held if is_at(reply, "site-1", 2) else [reply]

    sites.intercept = intercept
    assert sites.run().round(2).landed["site-1"].late_from == 1
    assert [sites.histories()[name] for name in NAMES[:3]] == [[3, 4], [1, 2, 4], [1, 2, 3, 4]]


def test_a_site_that_is_not_sampled_keeps_its_state_for_many_rounds(tmp_path):
    sites = Federation(tmp_path, 20, round={"cohort": 1}, evaluation={"sites_every": 0})
    sites.run()
    gaps = [later - earlier for rounds in sites.histories().values() for earlier, later in zip(rounds, rounds[1:])]  # noqa: B905, RUF007
    assert max(gaps) > 5


def crash_in(sites, number):
    def crash(reply):
        if is_at(reply, "site-3", number):
            raise Killed
        return [reply]

    sites.intercept = crash
    with pytest.raises(Killed):
        sites.run()
    sites.intercept = lambda reply: [reply]


def restore_from_round_3(sites, lost_in):
    backup = sites.directory.with_name("backup")
    crash_in(sites, 3)
    shutil.copytree(sites.directory, backup, ignore=shutil.ignore_patterns("secagg-*"))
    crash_in(sites, lost_in)
    shutil.rmtree(sites.directory)
    backup.rename(sites.directory)
    mark_restored(sites.directory, time.time() + 1)


def stops(sites):
    """Run until the run stops for missing state; return the named sites and their rounds."""
    with raises_error(RunError, "state_missing"):
        sites.run()
    state = load_state(sites.directory)
    assert state.status == "failed"
    return {site: int(number) for site, number in re.findall(r"(site-\d) \(round (\d)\)", state.ended.reason)}


def allow_reset(sites):
    with Journal(sites.directory) as journal:
        missing_state.allow_reset(journal, "ada")


def kept_histories(sites):
    run = load_state(sites.directory).run_id
    return {name: history_in(StateVersions(worker.store, run)) for name, worker in sites.workers.items()}


def twin_model(folder, rounds):
    (folder / "twin").mkdir()
    return Federation(folder / "twin", rounds).run().model_digest


@pytest.mark.extended
@MODES
@pytest.mark.parametrize("keeps_history", [False, True], ids=["recent backup", "old backup of a small state"])
def test_a_run_continues_after_a_crash_and_from_a_backup(tmp_path, tables, keeps_history):
    sites = Federation(tmp_path, 8, **tables)
    for name, worker in sites.workers.items():
        sites.workers[name] = dataclasses.replace(worker, keeps_history=keeps_history)
    restore_from_round_3(sites, lost_in=8 if keeps_history else 4)
    state = sites.run()
    assert sites.histories() == {name: list(range(1, 9)) for name in NAMES}
    assert (state.status, state.data_warnings) == ("completed", {})
    assert tables or state.model_digest == twin_model(tmp_path, 8)


@pytest.mark.guarantee
@MODES
def test_a_run_from_before_the_sites_versions_stops_until_a_user_chooses_an_empty_state(tmp_path, tables):
    sites = Federation(tmp_path, 8, **tables)
    restore_from_round_3(sites, lost_in=8)
    unasked = [] if tables else NAMES[:2]  # the backup has their updates of round 3
    for _ in range(2):  # a plain resume changes nothing
        assert stops(sites) == {name: 2 for name in NAMES if name not in unasked}
    allow_reset(sites)
    state = sites.run()
    assert state.status == "completed"
    assert kept_histories(sites) == {name: list(range(4 if name in unasked else 3, 9)) for name in NAMES}
    (warning,) = summarise(state, sites.config.to_dict(), sites.directory).run_warnings
    assert warning.startswith("ada chose to continue without the missing site state")
    assert f"{', '.join(NAMES)} started again with an empty state" in warning


@pytest.mark.guarantee
@MODES
def test_a_later_backup_never_gets_the_versions_that_an_earlier_ones_continuation_wrote(tmp_path, tables):
    def restore(name, number):
        shutil.rmtree(sites.directory)
        (tmp_path / name).rename(sites.directory)
        mark_restored(sites.directory, time.time() + number)

    sites = Federation(tmp_path, 8, **tables)
    for name, worker in sites.workers.items():
        sites.workers[name] = dataclasses.replace(worker, keeps_history=True)
    for name, number in (("earlier", 2), ("later", 5)):
        crash_in(sites, number)
        shutil.copytree(sites.directory, tmp_path / name, ignore=shutil.ignore_patterns("secagg-*"))
    restore("earlier", 1)
    crash_in(sites, 7)
    restore("later", 100)
    assert set(stops(sites).values()) == {4}


@MODES
def test_lost_state_stops_a_run_that_has_its_quorum_without_those_sites_and_a_choice_covers_one_loss(tmp_path, tables):
    sites = Federation(tmp_path, 5, round={"quorum": 3}, **tables)
    crash_in(sites, 2)
    for name in NAMES[3:]:
        shutil.rmtree(tmp_path / name)
    assert stops(sites) == {"site-4": 1, "site-5": 1}
    allow_reset(sites)
    crash_in(sites, 4)
    (tmp_path / "site-4").rename(tmp_path / "kept")
    assert stops(sites) == {"site-4": 3}
    shutil.rmtree(tmp_path / "site-4", ignore_errors=True)
    (tmp_path / "kept").rename(tmp_path / "site-4")
    state = sites.run()
    assert kept_histories(sites) == {name: list(range(1 if name in NAMES[:3] else 2, 6)) for name in NAMES}
    assert reset_sites(state) == NAMES[3:]


def test_state_that_is_lost_before_the_intervals_stops_the_run_instead_of_omitting_them(tmp_path, monkeypatch):
    def estimate_after_a_loss(*arguments, **options):
        (tmp_path / "site-4").rename(tmp_path / "kept")
        return estimate(*arguments, **options)

    sites = Federation(tmp_path, 2, evaluation={"intervals": True})
    estimate = interval_step.estimate
    with monkeypatch.context() as patch:
        patch.setattr(interval_step, "estimate", estimate_after_a_loss)
        assert stops(sites) == {"site-4": 2}
    shutil.rmtree(tmp_path / "site-4", ignore_errors=True)
    (tmp_path / "kept").rename(tmp_path / "site-4")
    assert sites.run().evidence.sites == tuple(NAMES)


@pytest.mark.parametrize("is_outdated", [False, True])
def test_a_late_report_of_missing_state_stops_the_run_unless_the_site_has_a_newer_version(tmp_path, is_outdated):
    sites, held = Federation(tmp_path, 4, round={"quorum": 3}), []
    failure = Failure(
        code="task_failed", reason="its state of round 1 is missing or damaged", cause=Cause.STATE_MISSING
    )

    def intercept(reply):
        if is_at(reply, "site-1", 2):
            held.append(Reply(site=reply.site, request=reply.request, failure=failure))
            return [lost(reply)]
        return [*held, reply] if is_at(reply, "site-1", 4 if is_outdated else 3) else [reply]

    sites.intercept = intercept
    if is_outdated:
        assert sites.run().status == "completed"
    else:
        assert stops(sites) == {"site-1": 1}
