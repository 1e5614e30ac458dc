"""When a site masks the update of an earlier attempt again, with real workers and the real protocol."""

import dataclasses
import itertools

import numpy as np
import pytest
import torch

from fl.aggregation import credentials
from fl.arrays import Layout, vector_of
from fl.protocol.operations import Train
from fl.protocol.site_state import StateRef
from fl.runfile import SecAggSection
from fl.secagg.config import RoundConfig
from fl.secagg.parameters import exclude_each_other, thresholds
from fl.tasks import Site, Task, current_site
from fl.tasks.interface.training import TrainingConfig
from fl.worker.state_store import DirectoryStore
from fl.worker.state_versions import StateVersions
from fl.worker.update_slot import OFFER, UPDATE, Offer
from fl.worker.worker import Worker
from simulations.engine.secure import secure_federation

STEPS = {}
"""The random step of each site's trainings, which no repetition would give again."""


class RandomStep(Task):
    def model(self):
        return torch.nn.Linear(8, 1, bias=False)

    def train_data(self, site):
        return torch.utils.data.TensorDataset(torch.zeros(20, 8), torch.zeros(20))

    evaluation_data = train_data

    def fit(self, model, data, training, seed):
        site = current_site()
        step = np.random.default_rng().random(8, np.float32)
        STEPS.setdefault(site.id, []).append(step)
        site.state.put("last", {"step": step})
        model.weight.data += torch.from_numpy(step)
        return {"loss": np.float32(0.25)}


class Sites:
    def __init__(self, folder):
        self.credentials, secure = secure_federation(folder, list("abcdef"))
        self.attempts = itertools.count(1)
        self.workers = {}
        for name, keys in secure.items():
            data = keys.directory / "data"
            data.mkdir()
            (data / "rows.csv").write_text("1")
            store = DirectoryStore(keys.directory / "state", durable=False)
            Offer(max_bytes=1000).write(store)
            self.workers[name] = Worker(RandomStep(), TrainingConfig(), Site(name, data), keys, store=store)
        self.store = self.workers["a"].store
        self.data = self.workers["a"].site.data_dir

    def attempt(self, cohort="abc", *, until="mask", run_id="run", ledger_round=1, seed=0, weight=0.0, **options):
        """Run the stages up to ``until``, and return the last reply of site a."""
        number = next(self.attempts)
        model = {"weight": np.full((1, 8), weight, np.float32)}
        keys = {"run_id": run_id, "round": ledger_round, "attempt": number, "sites": list(cohort)}
        keys["strict"] = ["weight"]
        section = SecAggSection(clip=options.pop("clip", 2.0), weight_cap=20, metrics=("loss",))
        self.session = self.credentials.session(section, Layout.of(model), vector_of(model), **keys)
        state = options.pop("state", StateRef(run="run"))
        while True:
            stage = self.session.stage
            request = Train(overrides=options).request(round=1, attempt=number, seed=seed, stage=stage)
            replies = [self.workers[x].answer(request, model, self.session.request_for(x), state) for x in cohort]
            if stage == until:
                return replies[0]
            for reply in replies:
                self.session.receive(reply.site, reply.payload, reply.vector)
            self.session.close_stage()
            if self.session.stage == "over":
                return replies[0]


@pytest.fixture
def sites(tmp_path):
    STEPS.clear()
    return Sites(tmp_path)


def test_a_repeated_attempt_sums_the_first_training_under_new_masks_and_stores_its_state(sites):
    first = sites.attempt()
    second = sites.attempt()
    assert not (first.vector == second.vector).any()
    assert (second.release, second.report) == (first.release, {"is_resumed": True})
    sites.attempt(until="over")
    steps = [step for (step,) in STEPS.values()]
    result = sites.session.result()
    np.testing.assert_allclose(result.mean_P, np.mean(steps, axis=0), atol=1e-6)
    assert (result.side.num_examples, result.side.metrics) == (60, {"loss": 0.25})
    state, warning = StateVersions(sites.store, "run").open(StateRef(run="run", round=1, attempt=3))
    assert (list(state.get("last")["step"]), warning) == (list(steps[0]), "")
    assert steps[0].tobytes() not in sites.store.read(UPDATE)


def test_a_site_that_declines_keeps_its_update_for_wider_ranges(sites):
    declined = sites.attempt(clip=1e-3)
    assert (declined.vector, declined.release.protection) == (None, "none")
    sites.attempt(until="over")
    steps = [step for (step,) in STEPS.values()]
    np.testing.assert_allclose(sites.session.result().mean_P, np.mean(steps, axis=0), atol=1e-6)


@pytest.mark.guarantee
def test_a_decline_cannot_be_made_to_depend_on_a_part_of_a_tensor(sites, monkeypatch):
    def divided(**fields):
        return RoundConfig(**fields | {"sizes": (1, 7), "clips": (1e-9, 2.0)})

    monkeypatch.setattr(credentials, "RoundConfig", divided)
    assert "tensors differ" in sites.attempt().release.refusal
    assert not STEPS


@pytest.mark.guarantee
@pytest.mark.parametrize(
    "change",
    [
        {"run_id": "another"},
        {"ledger_round": 2},
        {"seed": 1},
        {"weight": 1.0},
        {"learning_rate": 0.5},
        {"state": StateRef(run="run", round=1, attempt=1)},
        {"cohort": "aef"},
    ],
    ids=lambda change: next(iter(change)),
)
def test_another_request_is_trained_again(sites, change):
    sites.attempt("abcd")
    assert sites.attempt(**change).vector is not None
    assert len(STEPS["a"]) == 2


@pytest.mark.parametrize(
    "change",
    [
        lambda sites: (sites.data / "rows.csv").write_text("2"),
        lambda sites: (sites.data / "rows.csv").unlink(),
        lambda sites: (sites.data / "more.csv").touch(),
        lambda sites: sites.store.write(UPDATE, [sites.store.read(UPDATE)[:-1]]),
        lambda sites: sites.store.write(UPDATE, [b""]),
        lambda sites: sites.store.write(UPDATE, [sites.workers["b"].store.read(UPDATE)]),
        lambda sites: sites.store.delete(OFFER),
    ],
)
def test_changed_data_or_a_damaged_file_is_trained_again(sites, change):
    sites.attempt()
    change(sites)
    sites.attempt(until="over")
    assert [len(steps) for steps in STEPS.values()] == [2, 1, 1]


@pytest.mark.guarantee
def test_a_cohort_is_compared_with_every_earlier_one(sites):
    sites.attempt("abcde")
    sites.attempt("abc")
    assert len(STEPS["a"]) == 1
    sites.attempt("ade")
    assert len(STEPS["a"]) == 2


@pytest.mark.guarantee
def test_an_update_that_was_not_erased_is_never_masked_after_its_round_was_unmasked(sites):
    sites.attempt(until="over")
    assert "already unmasked" in sites.attempt(until="advertise").release.refusal


def test_cohorts_exclude_each_other_only_if_all_their_revealing_sets_share_an_honest_site():
    for size, other_size, start in itertools.product(range(3, 8), range(3, 8), range(3)):
        cohorts = range(size), range(start, start + other_size)
        limits = [thresholds(len(cohort)) for cohort in cohorts]
        sets = [itertools.combinations(cohort, one.threshold) for cohort, one in zip(cohorts, limits, strict=True)]
        shared = min(len(set(first) & set(second)) for first, second in itertools.product(*sets))
        assert shared > max(one.corrupt for one in limits) or not exclude_each_other(*cohorts)
    assert all(exclude_each_other(range(size), range(size)) for size in range(3, 200))


def test_a_process_that_may_not_train_fails_instead(sites):
    sites.attempt()
    dataclasses.replace(Offer.read(sites.store), may_train=False).write(sites.store)
    assert sites.attempt().failure is None
    assert sites.attempt(seed=1).failure.code == "task_failed"
    assert len(STEPS["a"]) == 1


def test_an_update_beyond_the_offer_is_sent_but_not_kept(sites):
    Offer(max_bytes=10).write(sites.store)
    assert sites.attempt().vector is not None
    assert sites.store.read(UPDATE) is None


def test_the_offer_does_not_have_to_hold_the_site_state(sites):
    Offer(max_bytes=32).write(sites.store)  # the update has 8 floats, and so has the state
    sites.attempt()
    assert sites.attempt().report == {"is_resumed": True}


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: path.write_bytes(path.read_bytes()[:-1])])
def test_an_update_whose_site_state_is_lost_is_trained_again(sites, damage):
    sites.attempt()
    damage(*sites.store.path.glob("*/state-*"))
    sites.attempt()
    state, _ = StateVersions(sites.store, "run").open(StateRef(run="run", round=1, attempt=2))
    assert list(state.get("last")["step"]) == list(STEPS["a"][1])
