"""A Flower app with ``SecureGrid`` resumes after a crash at any stage, and records only the sums."""

import dataclasses
import json
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import RecordDict
from flwr.clientapp import ClientApp
from flwr.proto.node_pb2 import NodeInfo
from flwr.serverapp.strategy import FedAvg

from edge.home import Home
from edge.spool import studies
from fl.aggregation.ancestry import epsilon_of_app
from fl.errors import ConfigError, RunError
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.recorder import Recorder
from fl.flower.apps.resume import snapshots
from fl.flower.apps.resume.replay import Replay
from fl.flower.apps.seed import load_or_create, seeded
from fl.flower.privacy import PrivacySection, privacy_mod
from fl.flower.secagg import SecureGrid
from fl.flower.secagg.resumable import Counters, RoundSettings
from fl.flower.wire.messages import ensure_identity
from fl.journal.app_run import REPLAY, AppRun
from fl.privacy.ledger import FILE, Ledger
from fl.protocol.study import Study
from fl.secagg.messages import STAGES
from tests.fl.flower.secagg.test_secagg_app import BOUND, NAMES, SECTION, Sites, client, start, train
from tests.support.probe_apps import app_of
from tests.support.runner import sites as real_sites

pytestmark = pytest.mark.guarantee

ROUNDS = 3


class Crash(BaseException):
    """The ServerApp's process dies."""


class Centre(AppGrid):
    """The bottom of the stack. It crashes after the sites have answered a stage for the given time."""

    def __init__(self, sites, run_id, crash_at):
        self.sites, self.run_id, self.crash_at, self.stages = sites, run_id, crash_at, []

    def push_messages(self, messages):
        if not (messages := list(messages)):
            return []
        self.stages.append(messages[0].content["fedfleet.secagg"]["stage"])
        ids = self.sites.push_messages(messages)
        if self.crash_at and self.stages.count(self.crash_at[0]) == self.crash_at[1]:
            raise Crash
        return ids

    def pull_messages(self, message_ids):
        return self.sites.pull_messages(message_ids)

    def get_nodes(self):
        return [NodeInfo(node_id=number, name=name) for number, name in self.sites.names.items()]

    def set_run(self, run):
        raise NotImplementedError

    @property
    def run(self):
        return SimpleNamespace(run_id=self.run_id)


class Run:
    """A run whose ServerApp is started again after each crash, with a new Flower run id."""

    def __init__(self, directory, app, **options):
        ensure_identity()
        self.sites, self.options, self.run_id = Sites(app, directory / "sites"), options, 0
        self.journal = AppRun(app="tests/secure").create_journal(directory / "run", durable=False)
        self.limit_bytes = 1 << 30
        self.is_recorded = False
        self.initial = [np.zeros(3, np.float32)]
        self.section = dataclasses.replace(SECTION, stage_deadline_s=0.1)

    def start(self, crash_at=None, rounds=ROUNDS):
        self.run_id += 1
        for context in self.sites.contexts.values():
            context.state = RecordDict()
        self.centre = Centre(self.sites, self.run_id, crash_at)
        with seeded(load_or_create(self.journal.directory)):
            replay = Replay(self.centre, self.journal, limit_bytes=self.limit_bytes)
            top = Recorder(replay, self.journal) if self.is_recorded else replay
            self.grid = SecureGrid(top, self.sites.credentials, self.section, **self.options)
            with snapshots.enabled(replay):
                result = start(FedAvg(fraction_evaluate=0.0), self.grid, self.initial, rounds)
            replay.finish()
        return result

    def crash(self, stage, number, rounds=ROUNDS):
        with pytest.raises(Crash):
            self.start((stage, number), rounds)


def model(result):
    return result.arrays.to_numpy_ndarrays()[0]


def expected(owns=(1, 2, 3, 4)):
    """Each round moves halfway to the mean of the sites' values, weighted by those values."""
    return np.average(owns, weights=owns) * (1 - 0.5**ROUNDS)


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("stage", STAGES)
def test_a_crash_at_any_stage_gives_the_model_of_an_uninterrupted_run(tmp_path, stage, number):
    run = Run(tmp_path, client())
    run.crash(stage, number)
    run.crash(stage, 1)
    np.testing.assert_allclose(model(run.start()), expected(), atol=BOUND)
    assert run.centre.stages == list(STAGES) * (ROUNDS - number + 1)
    assert [result.survivors for result in run.grid.workflow.results] == [tuple(NAMES)] * ROUNDS
    assert len(json.loads((tmp_path / "sites" / "site-1" / "ledger.json").read_text())["runs"]) == 1
    assert not list((run.journal.directory / REPLAY).glob("secure-*"))


def test_a_replay_restores_results_and_receipts_and_no_protocol_message_is_stored(tmp_path):
    run = Run(tmp_path, client(), receipts=tmp_path / "receipts")
    first, results = run.start(), run.grid.workflow.results
    receipts = {path: path.read_bytes() for path in (tmp_path / "receipts").iterdir()}
    for path in receipts:
        path.unlink()
    assert np.array_equal(model(run.start()), model(first))
    assert run.centre.stages == []
    assert {path: path.read_bytes() for path in (tmp_path / "receipts").iterdir()} == receipts
    for replayed, original in zip(run.grid.workflow.results, results, strict=True):
        np.testing.assert_equal(dataclasses.asdict(replayed), dataclasses.asdict(original))

    stored = b"".join(path.read_bytes() for path in run.journal.directory.rglob("*") if path.is_file())
    assert results[0].mean_P.tobytes() in stored
    for content in run.sites.replies:
        assert content["fedfleet.secagg"]["payload"] not in stored
        assert "fedfleet.vector" not in content or content["fedfleet.vector"]["vector"].numpy().tobytes() not in stored


def test_a_round_that_may_have_been_unmasked_is_never_summed_with_fewer_sites(tmp_path):
    run = Run(tmp_path, client())
    run.crash("unmask", 1)
    run.sites.goes_wrong = lambda site, stage: "crashed" if (site, stage) == ("site-4", "mask") else None
    with pytest.raises(RunError, match="cannot be summed without site-4"):
        run.start()
    assert not {"agree", "unmask"} & set(run.centre.stages)


def test_a_round_that_may_have_been_unmasked_is_never_summed_with_more_sites(tmp_path):
    run = Run(tmp_path, client())
    run.sites.goes_wrong = lambda site, stage: "crashed" if (site, stage) == ("site-4", "mask") else None
    run.crash("unmask", 1)
    run.sites.goes_wrong = lambda site, stage: None
    run.start()
    assert [len(result.survivors) for result in run.grid.workflow.results] == [3, 4, 4]


@pytest.mark.parametrize(("stage", "answers"), [("share", ROUNDS), ("mask", ROUNDS + 1), ("unmask", ROUNDS + 1)])
def test_a_resumed_private_run_continues_its_budget_and_reports_what_the_sites_spent(tmp_path, stage, answers):
    app = ClientApp(mods=[privacy_mod])
    app.train()(train)
    run = Run(tmp_path, app, privacy=PrivacySection(epsilon=8, protects="site"), rounds=ROUNDS)
    run.crash(stage, 2)
    result = run.start()
    for path in (tmp_path / "sites").rglob(FILE):
        assert [spent.answers for spent in Ledger(path).read().runs.values()] == [answers]
        epsilon = Ledger(path, unit="site").epsilon_spent()
        assert result.train_metrics_clientapp[ROUNDS]["epsilon"] == pytest.approx(epsilon, rel=1e-3)


def test_the_journal_counts_a_lost_attempt_that_spent_the_last_of_the_budget(tmp_path):
    app = ClientApp(mods=[privacy_mod])
    app.train()(train)
    run = Run(tmp_path, app, privacy=PrivacySection(epsilon=8, protects="site", spare_rounds=0), rounds=ROUNDS)
    run.is_recorded = True
    run.crash("mask", ROUNDS)
    result = run.start()
    assert list(result.train_metrics_clientapp) == [1, 2]
    spent = [Ledger(path, unit="site").epsilon_spent() for path in (tmp_path / "sites").rglob(FILE)]
    assert spent == pytest.approx([run.journal.state.epsilon] * len(NAMES), rel=1e-3)


def private_run(directory, **options):
    app = ClientApp(mods=[privacy_mod])
    app.train()(train)
    run = Run(directory, app, privacy=PrivacySection(epsilon=8, protects="site"), **options)
    run.is_recorded = True
    return run


def spent_at_sites(directory):
    return [Ledger(path, unit="site").epsilon_spent() for path in (directory / "sites").rglob(FILE)]


def test_the_journal_has_an_interrupted_attempt_before_the_run_resumes(tmp_path):
    run = private_run(tmp_path, rounds=ROUNDS)
    run.crash("unmask", 2)
    assert spent_at_sites(tmp_path) == pytest.approx([run.journal.state.epsilon] * len(NAMES), rel=1e-3)
    run.start()
    assert spent_at_sites(tmp_path) == pytest.approx([epsilon_of_app(run.journal.state)] * len(NAMES), rel=1e-3)


@pytest.mark.parametrize("has_noise", [True, False])
def test_the_epsilon_of_an_apps_model_covers_all_its_secure_grids(tmp_path, has_noise):
    run = private_run(tmp_path, rounds=1)
    top = Recorder(Centre(run.sites, 1, None), run.journal)
    for options in (run.options, run.options if has_noise else {}):
        if not options:
            run.sites.app = client()
        grid = SecureGrid(top, run.sites.credentials, run.section, **options)
        start(FedAvg(fraction_evaluate=0.0), grid, [np.zeros(3, np.float32)], 1)
    assert spent_at_sites(tmp_path) == pytest.approx([run.journal.state.epsilon] * len(NAMES), rel=1e-3)
    assert epsilon_of_app(run.journal.state) == (run.journal.state.epsilon if has_noise else None)


def test_a_spent_budget_is_replayed_without_asking_the_sites(tmp_path):
    app = ClientApp(mods=[privacy_mod])
    app.train()(train)
    run = Run(tmp_path, app, privacy=PrivacySection(epsilon=8, protects="site", spare_rounds=0), rounds=1)
    first = run.start(rounds=2)
    assert list(first.train_metrics_clientapp) == [1]
    assert np.array_equal(model(run.start(rounds=2)), model(first))
    assert run.centre.stages == []


def test_no_snapshot_skips_the_rounds_from_which_the_workflow_restores_its_counters(tmp_path, caplog):
    app = ClientApp(mods=[privacy_mod])
    app.train()(train)
    run = Run(tmp_path, app, privacy=PrivacySection(epsilon=8, protects="site", spare_rounds=0), rounds=12)
    run.limit_bytes = 150_000
    with pytest.raises(Crash):
        run.start(("share", 11), rounds=12)
    result = run.start(rounds=12)
    assert "because it uses a SecureGrid" in caplog.text
    assert result.train_metrics_clientapp[12]["epsilon"] == pytest.approx(8, abs=0.01)
    for path in (tmp_path / "sites").rglob(FILE):
        assert [spent.answers for spent in Ledger(path).read().runs.values()] == [12]


@pytest.mark.parametrize("change", [{"attempts": "many"}, {"counters": {"run": "a run file's id"}}, {"key": 1}])
def test_invalid_settings_of_a_round_are_refused(change):
    valid = RoundSettings(section=SECTION, attempts=3, learning_rate=0.5, counters=Counters())
    assert RoundSettings.from_json(valid.to_json()) == valid
    with pytest.raises(ConfigError):
        RoundSettings.from_json(json.dumps(json.loads(valid.to_json()) | change))


STATEFUL = """
from flwr.app import ArrayRecord
from fl.flower.secagg import secagg_mod
app = ClientApp(mods=[secagg_mod])

@app.train()
def train(message, context):
    count = context.state["kept"]["count"] + 1 if "kept" in context.state else 1
    context.state["kept"] = ConfigRecord({"count": count})
    arrays = ArrayRecord([array + count for array in message.content["arrays"].to_numpy_ndarrays()])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)
"""


def test_real_runners_advance_their_state_once_per_round(tmp_path):
    run, app = Run(tmp_path, client()), app_of(STATEFUL)
    with real_sites(tmp_path) as make:
        runners = {number: make() for number in run.sites.names}
        for number, site in runners.items():
            shutil.copytree(
                run.sites.contexts[number].node_config["secagg-dir"], site.home / "secagg", dirs_exist_ok=True
            )

        def answer(message, node_id, *, crashes):
            site = runners[node_id]
            site.node.node_config = run.sites.contexts[node_id].node_config
            studies.store(Home(site.home), run.run_id, Study(state_id="run"))
            return site.ask(app, message.content, run_id=run.run_id)

        run.sites._answer = answer
        run.crash("mask", 2)
        run.crash("unmask", 1)
        np.testing.assert_allclose(model(run.start()), 1 + 2 + 3, atol=1e-3)
        assert not list(tmp_path.glob("site-*/app-state/*/reply-*"))
