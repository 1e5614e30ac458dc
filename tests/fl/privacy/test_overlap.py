"""A private task with two readers and no identifiers, whose sets may share records."""

import dataclasses
import math

import numpy as np
import pytest

import fl
from fl.aggregation.private import option, terms_of
from fl.config import to_dict
from fl.errors import ConfigError
from fl.journal.event_log import load_config
from fl.privacy.ledger import Ledger, ledger_path
from fl.privacy.overlap import epsilon_if_shared
from fl.privacy.section import PrivacySection
from fl.protocol.operations import Train
from fl.protocol.protection import MinimumProtection, declared
from fl.runfile import MeasureSection, RunConfig
from fl.tasks import Site, registry
from fl.tasks.data.loading import loaders
from fl.tasks.trainer.loop import initial_arrays
from fl.tasks.user_code.outline import of_source, of_task
from fl.worker.worker import Worker
from tests.support.errors import raises_error
from tests.support.policies import closed

pytestmark = pytest.mark.guarantee

SOURCE = """
import numpy as np
from torch import nn
from fl.tasks import Task
from fl.tasks.builtin.digits import Digits

def read(site):
    return np.zeros((20, 10_000), np.float32), np.random.default_rng().permutation(20) % 2

SHARED = np.random.default_rng(0)

def shuffled(site):
    return SHARED.permutation(np.random.default_rng().permutation(200)).astype(np.float32)[:, None], np.arange(200) % 2

def model():
    return nn.Linear(10_000, 2, bias=False)

def build():
    return Task.from_datasets(model, read, evaluation=read)

one = Task.from_datasets(model, read, None, independent=True)
two = Task.from_datasets(model, read, read, independent=True)
unpacked = Task.from_datasets(model, **{"train": read, "evaluation": read})
built = build()
shuffling = Task.from_datasets(model, shuffled, independent=True)

class Inherited(Digits):
    pass

class Anonymous(Digits):
    def train_data(self, site): ...

class Conditional(Digits):
    if True:
        def train_data(self, site): ...

class Identified(Anonymous):
    def source_rows(self, site, part): ...
"""


@pytest.fixture(scope="module")
def create(tmp_path_factory):
    directory = tmp_path_factory.mktemp("overlap")
    (directory / "two_readers.py").write_text(SOURCE)
    return lambda name: registry.create(f"two_readers:{name}", {}, search_path=directory)


def config(**keys):
    privacy = {"epsilon": 4, "mode": "local", "sets_may_overlap": False, **keys}
    return RunConfig.from_dict({"task": {"name": "two_readers:two"}, "run": {"rounds": 2}, "privacy": privacy})


def request(run):
    return Train().request(round=1, attempt=1, seed=1, privacy=option(terms_of(run), "run"))


@pytest.mark.parametrize(
    "name", ["one", "two", "unpacked", "built", "Inherited", "Anonymous", "Conditional", "Identified"]
)
def test_the_source_and_the_class_agree_on_whether_the_sets_may_overlap(create, name):
    expected = name not in ("one", "Inherited", "Identified")
    assert of_task(create(name)).sets_may_overlap == expected
    assert of_source(f"two_readers:{name}", {"two_readers.py": SOURCE.encode()}).sets_may_overlap == expected


@pytest.mark.parametrize(("keys", "squared_norm"), [({}, 1), ({"sets_may_overlap": True}, 2)])
def test_a_sites_noise_covers_both_sets_at_the_charged_cost(tmp_path, create, keys, squared_norm):
    """All gradients are zero. 20,000 values estimate the variance to 1 %."""
    run = config(**keys)
    task = create("two")
    (tmp_path / "policy.toml").write_text(closed())
    reply = Worker(task, run.training, Site("a"), home=tmp_path).answer(request(run), initial_arrays(task, 0))
    variance = np.var(reply.arrays["weight"] * reply.num_examples / run.training.learning_rate)
    charged = Ledger(ledger_path(tmp_path)).read().rho
    assert squared_norm / (2 * variance) == pytest.approx(charged, rel=0.06)
    assert charged == terms_of(config()).cost.each


def test_one_reader_gives_disjoint_sets_although_it_shuffles_with_its_own_generators(create):
    def values(part, secret=5):
        return {float(row[0]) for row in loaders.read(create("shuffling"), Site("a", secret=secret), part)}

    assert sorted([*values("training"), *values("evaluation")]) == list(range(200))
    assert values("evaluation") != values("evaluation", secret=6)


def test_the_epsilon_of_a_shared_record_is_that_of_twice_the_rho():
    orders = np.linspace(1.1, 50, 5000)
    bounds = orders * 2 * 0.3731 + np.log1p(-1 / orders) - np.log(1e-5 * orders) / (orders - 1)
    assert 0 <= epsilon_if_shared(4, 1e-5) - bounds.min() <= 0.01


@pytest.mark.parametrize(("name", "is_planned", "is_stated"), [("two", False, 1), ("two", True, 0), ("one", False, 0)])
def test_a_run_that_does_not_plan_for_an_overlap_states_its_epsilon(create, name, is_planned, is_stated):
    privacy = {"epsilon": 4, "mode": "local", "sets_may_overlap": is_planned}
    result = fl.simulate(create(name), rounds=1, sites=3, overrides={"privacy": privacy})
    assert sum("if they overlap, ε ≤ 5.97" in warning for warning in result.warnings) == is_stated


@pytest.mark.parametrize(("name", "resolved"), [("two", True), ("one", False)])
def test_auto_follows_from_the_task_and_is_stored(tmp_path, create, name, resolved):
    def digest(value):
        overrides = {"privacy": {"epsilon": 4, "mode": "local", "sets_may_overlap": value}}
        return fl.simulate(create(name), tmp_path / str(value), rounds=1, sites=3, overrides=overrides).model_digest

    assert digest("auto") == digest(resolved) != digest(not resolved)
    assert load_config(tmp_path / "auto")["privacy"].get("sets_may_overlap", False) is resolved


def test_statistics_of_both_sets_get_twice_the_noise_and_an_evaluation_no_more():
    def noise(measure, **keys):
        return terms_of(dataclasses.replace(config(**keys), measure=measure)).cost.noise_multiplier

    statistics = MeasureSection(question="statistics")
    evaluation = MeasureSection(question="evaluation", models=("model.safetensors",))
    assert noise(statistics, sets_may_overlap=True) == pytest.approx(2 * noise(statistics))
    assert noise(evaluation, sets_may_overlap=True) == noise(evaluation)
    assert noise(None, sets_may_overlap=True) == pytest.approx(math.sqrt(2) * noise(None))


def test_an_approval_binds_the_plan_and_other_runs_send_no_new_key():
    planned = config(sets_may_overlap=True)
    unplanned = config(sets_may_overlap=False)
    protection = MinimumProtection.decode(declared(planned.to_dict()))
    assert protection.is_met_by(request(planned))
    assert not protection.is_met_by(request(unplanned))
    assert "overlap" not in declared(unplanned.to_dict())
    assert "squared_norm" not in to_dict(terms_of(unplanned))


@pytest.mark.parametrize("keys", [{"rounds_each": 1}, {"protects": "patient"}])
def test_settings_that_the_plan_does_not_cover_are_refused(keys):
    with raises_error(ConfigError, "conflict"):
        PrivacySection(epsilon=4, sets_may_overlap=True, **keys)


@pytest.mark.parametrize(
    "source",
    [
        None,
        "from library import *\nclass task(Base): pass",
        "import library\nclass task(library.Base): pass",
        "task = Task.from_datasets(net, read)\nif tuned:\n    task = Task.from_datasets(net, read, validation)",
    ],
)
def test_sets_may_overlap_if_the_source_does_not_show_their_readers(source):
    files = {"own.py": source.encode()} if source else {}
    assert of_source("own:task", files).sets_may_overlap
