"""A ``SecureGrid`` with the default settings clips no update and no weight, and its app trains once in each round."""

import shutil

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from edge.home import Home
from edge.spool import studies
from fl.errors import RunError
from fl.flower import node
from fl.flower.secagg import SecAggSection, SecureGrid, stored_training
from fl.flower.wire.messages import ensure_identity
from fl.protocol.study import Study
from fl.secagg.messages import STAGES
from tests.fl.flower.secagg.test_secagg_app import Sites, client, start
from tests.fl.flower.secagg.test_secagg_resume import ROUNDS, STATEFUL, Run, model
from tests.support.probe_apps import app_of
from tests.support.runner import sites as real_sites

pytestmark = pytest.mark.guarantee

VALUES = np.array([1.0, 3.0, 3.0, -2.0])
UNEQUAL = (200_000, 10_000, 10_000, 7)
INITIAL = [np.zeros(3, np.float32), np.ones(1, np.float32)]
"""It has a value of the usual size, so that round 1 has the usual ranges."""


@pytest.fixture(autouse=True)
def _identity():
    ensure_identity()


class Training:
    """A train function that adds the site's value, times ``scale`` and the number of rounds in its state."""

    def __init__(self, scale, sizes):
        self.scale, self.sizes, self.calls = scale, sizes, 0

    def __call__(self, message, context):
        self.calls += 1
        site = int(context.node_config["partition-id"])
        counter = context.state.setdefault("counter", ConfigRecord({"rounds": 0}))
        counter["rounds"] += 1
        change = np.float32(self.scale * VALUES[site] * counter["rounds"])
        arrays = ArrayRecord([array + change for array in message.content["arrays"].to_numpy_ndarrays()])
        metrics = MetricRecord({"num-examples": self.sizes[site]})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    def app(self):
        return client(lambda message, context: self(message, context))

    def mean(self, sites=slice(None)):
        return self.scale * np.average(VALUES[sites], weights=self.sizes[sites])


def train(grid, rounds):
    return model(start(FedAvg(fraction_evaluate=0.0), grid, INITIAL, rounds))


@pytest.mark.parametrize("sizes", [(30, 20, 10, 7), UNEQUAL])
@pytest.mark.parametrize(("scale", "attempts"), [(0.01, 2), (1e6, 3)])
def test_the_model_is_the_weighted_mean_and_each_round_trains_once(tmp_path, sizes, scale, attempts):
    training = Training(scale, sizes)
    sites = Sites(training.app(), tmp_path / "keys")
    grid = SecureGrid(sites, sites.credentials)
    np.testing.assert_allclose(train(grid, rounds=2), (1 + 2) * training.mean(), rtol=1e-6)
    assert training.calls == 2 * 4
    assert sites.asked.count(("site-1", "mask")) == 1 + attempts  # the count comes first
    assert grid.workflow.counters.warnings is None
    assert not any(node.STORED_TRAINING in context.state for context in sites.contexts.values())


@pytest.mark.parametrize("scale", [1e-9, 1e6])
def test_a_model_of_zeros_is_precise_in_round_1_in_any_units(tmp_path, scale):
    training = Training(scale, UNEQUAL)
    sites = Sites(training.app(), tmp_path / "keys")
    result = start(FedAvg(fraction_evaluate=0.0), SecureGrid(sites, sites.credentials), INITIAL[:1], rounds=1)
    np.testing.assert_allclose(model(result), training.mean(), rtol=1e-5)


def test_a_site_that_declines_is_not_logged_as_excluded(tmp_path, caplog):
    sites = Sites(Training(1e3, UNEQUAL).app(), tmp_path / "keys")
    train(SecureGrid(sites, sites.credentials), 1)
    assert sites.asked.count(("site-1", "mask")) == 3
    assert "excluded" not in caplog.text


def test_a_model_that_is_too_large_to_keep_is_trained_again_from_the_same_state(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_training, "MAX_REPLY_BYTES", 0)
    monkeypatch.setattr(stored_training, "MAX_COUNTED_REPLY_BYTES", 0)
    training = Training(1e3, UNEQUAL)
    sites = Sites(training.app(), tmp_path / "keys")
    np.testing.assert_allclose(train(SecureGrid(sites, sites.credentials), 2), 3 * training.mean(), rtol=1e-6)
    assert training.calls == (3 + 1) * 4


def test_a_written_cap_needs_no_count_even_if_it_is_the_default(tmp_path):
    training = Training(0.01, UNEQUAL)
    sites = Sites(training.app(), tmp_path / "keys")
    grid = SecureGrid(sites, sites.credentials, SecAggSection(weight_cap=10_000))
    np.testing.assert_allclose(train(grid, 1), 0.01 * np.average(VALUES, weights=[1e4, 1e4, 1e4, 7]), rtol=1e-6)
    assert sites.asked.count(("site-1", "mask")) == 1


def test_a_larger_site_that_joins_later_has_its_whole_weight(tmp_path):
    training = Training(0.1, (30, 20, 10, 3000))
    sites = Sites(training.app(), tmp_path / "keys")
    grid = SecureGrid(sites, sites.credentials)
    late = sites.names.pop(4)
    np.testing.assert_allclose(train(grid, 1), training.mean(slice(3)), rtol=1e-6)
    sites.names[4] = late
    for context in sites.contexts.values():
        context.state.pop("counter", None)
    np.testing.assert_allclose(train(grid, 1), training.mean(), rtol=1e-6)


def test_an_app_that_needs_more_than_an_owner_allows_fails_with_the_key(tmp_path):
    sites = Sites(Training(100.0, UNEQUAL).app(), tmp_path / "keys")
    (tmp_path / "keys" / "site-2" / "policy.toml").write_text("[secagg]\nmax_clip = 5.0\n")
    with pytest.raises(RunError, match="exceeds the proposed ranges") as raised:
        train(SecureGrid(sites, sites.credentials), 1)
    assert "site-2 for a secagg.max_clip" in raised.value.hint


def test_a_count_that_would_round_coarsely_is_refused(tmp_path):
    sites = Sites(Training(0.1, UNEQUAL).app(), tmp_path / "keys")
    with pytest.raises(RunError, match=r"secagg\.weight_cap"):
        train(SecureGrid(sites, sites.credentials, SecAggSection(profile="packed16")), 1)


def test_a_decline_after_a_failed_unmasking_ends_the_run(tmp_path):
    training = Training(0.1, UNEQUAL)
    sites = Sites(training.app(), tmp_path / "keys")

    def goes_wrong(site, stage):
        if stage == "unmask" and site in ("site-1", "site-2"):
            training.scale = 100.0
            return "forgets"
        return None

    sites.goes_wrong = goes_wrong
    with pytest.raises(RunError, match="may have been unmasked"):
        train(SecureGrid(sites, sites.credentials, SecAggSection(weight_cap=200_000)), 1)
    assert sites.asked.count(("site-3", "unmask")) == 1


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.parametrize("stage", STAGES)
def test_a_crash_during_the_count_or_around_a_decline_gives_the_same_model(tmp_path, stage, number):
    training = Training(1e4, UNEQUAL)

    def without_state(message, context):
        context.state.pop("counter", None)
        return training(message, context)

    run = Run(tmp_path, client(without_state))
    run.section = SecAggSection(stage_deadline_s=0.1)
    run.initial = INITIAL
    run.crash(stage, number)
    np.testing.assert_allclose(model(run.start()), ROUNDS * training.mean(), rtol=1e-6)


def test_real_runners_advance_their_state_once_per_round(tmp_path):
    run, app = Run(tmp_path, client()), app_of(STATEFUL.replace("array + count", "array + 100 * count"))
    run.section = SecAggSection(stage_deadline_s=0.1)
    run.initial = INITIAL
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
        run.crash("mask", 2, rounds=2)
        np.testing.assert_allclose(model(run.start(rounds=2)), 100 + 200, rtol=1e-6)
        assert not any(
            node.STORED_TRAINING.encode() in path.read_bytes() for path in tmp_path.glob("site-*/app-state/*/*")
        )
