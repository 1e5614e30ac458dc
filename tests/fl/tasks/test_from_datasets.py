"""``Task.from_datasets``, and task objects in run files."""

import dataclasses
import re
import sys

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

import fl
from fl.commands import task as commands
from fl.data.access import DataAccess
from fl.errors import ConfigError, JournalError, TaskError
from fl.runfile.population import Population, PopulationConfig
from fl.tasks import Site, Task, create
from fl.tasks.base import overrides
from fl.tasks.per_example.records import Records
from fl.tasks.registry import naming
from fl.tasks.registry.naming import reference
from fl.tasks.user_code import outline as outline_module

X = torch.randn(60, 2, generator=torch.Generator().manual_seed(0))
Y = X @ torch.tensor([1.0, -2.0])
FRAME = pd.DataFrame({"a": X[:, 0].double(), "b": X[:, 1], "y": Y})
SITES = {"ulm": (X[:40], Y[:40]), "graz": (X[40:], Y[40:])}

MODULE = """
import torch
import fl

def read(site=None):
    x = torch.randn(20, 2)
    return x, x.sum(1)

task = fl.Task.from_datasets(
    lambda: torch.nn.Linear(2, 1), train=TRAIN, loss=torch.nn.MSELoss(), metrics={"miss": torch.nn.L1Loss()},
    metric_directions={"miss": "lower"}, optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
)
"""


def regression(train, **arguments):
    return Task.from_datasets(
        **{"model": lambda: nn.Linear(2, 1), "loss": functional.mse_loss, **arguments}, train=train
    )


@pytest.fixture
def module(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda train: (tmp_path / "gauges.py").write_text(MODULE.replace("TRAIN", train))
    sys.modules.pop("gauges", None)


@dataclasses.dataclass(frozen=True)
class Handwritten(Task):
    bias: bool = True

    def model(self):
        return nn.Linear(2, 1, self.bias)

    def train_data(self, site):
        return self._part(site, "training")

    def evaluation_data(self, site):
        return self._part(site, "evaluation")

    def loss(self, model, inputs, targets):
        return functional.mse_loss(model(inputs)[:, 0], targets)

    def _part(self, site, part):
        rows = fl.partition(len(X), site)
        rows = rows[fl.divide(len(rows), site, part)]
        return TensorDataset(X[rows], Y[rows])


def test_every_form_of_data_trains_like_a_handwritten_task():
    def weights(task):
        overrides = {"training.batch_size": 4, "evaluation.split": "position"}
        return fl.simulate(task, rounds=2, exact=True, overrides=overrides).model().weight

    expected = weights(Handwritten())
    for task in (
        regression((X.double().numpy(), Y.numpy())),
        regression(list(zip(X, Y, strict=True))),
        regression(DataLoader(TensorDataset(X, Y), 4, shuffle=True)),
        regression(FRAME, target="y"),
    ):
        torch.testing.assert_close(weights(task), expected)


def test_only_given_methods_are_overridden_and_cross_entropy_takes_class_weights():
    task = Task.from_datasets(lambda: nn.Linear(2, 2), (X, Y > 0))
    assert not any(overrides(task, name) for name in ("loss", "metrics", "optimiser", "collate", "serving_module"))
    arguments = task.model(), X, (Y > 0).long(), torch.tensor([1.0, 3.0])
    explicit = regression((X, Y > 0), loss=nn.CrossEntropyLoss())
    assert explicit.weighted_loss(*arguments) == task.weighted_loss(*arguments)


def test_a_column_names_the_sites_and_labels_become_classes():
    frame = FRAME.assign(ward=["ulm"] * 40 + ["graz"] * 20, y=["yes"] * 40 + ["no"] * 20)
    task = Task.from_datasets(lambda: nn.Linear(2, 2), frame, target="y", split="ward", classes=["no", "yes"])
    sites = Population(PopulationConfig(), None, task, 0)
    assert {name: sites.examples_of(name) for name in sites.names} == {"graz": 20, "ulm": 40}
    inputs, targets = task.train_data(sites.site("ulm")).tensors
    held_out = task.evaluation_data(sites.site("ulm"))
    assert (inputs.shape, targets.unique().tolist()) == ((40 - len(held_out), 2), [1])
    with pytest.raises(ConfigError, match="one per site"):
        fl.simulate(task, overrides={"split.kind": "iid"})


def test_numeric_targets_are_skewed_and_one_evaluation_set_is_used_once():
    task = regression((X, Y), evaluation=(X[:12], Y[:12]), split={"kind": "label", "labels_per_site": 1})
    population = Population(PopulationConfig(), None, task, 0)
    sites = [population.site(name) for name in population.names]
    assert sorted(sorted(task.train_data(it).tensors[1].tolist()) for it in sites) == Y.sort()[0].view(10, 6).tolist()
    assert sorted(y for it in sites for y in task.evaluation_data(it).tensors[1].tolist()) == sorted(Y[:12].tolist())


def test_another_loss_or_other_data_makes_a_stored_result_stale(tmp_path):
    def stale(task):
        return " ".join(it for it in fl.simulate(task, tmp_path / "run", rounds=1).warnings if "stale" in it)

    assert stale(regression(SITES)) == stale(regression(SITES)) == ""
    with pytest.raises(JournalError, match="the task's code changed"):
        stale(regression(SITES, loss=functional.l1_loss))
    with pytest.raises(JournalError, match="the data changed"):
        stale(regression({**SITES, "ulm": (X[:40], -Y[:40])}))


def test_privacy_needs_the_authors_declaration_and_gets_metrics_per_record():
    site = Site("ulm", secret=1, access=DataAccess(owner_defines_people=True))
    with pytest.raises(TaskError, match="does not declare"):
        Records.of(regression(lambda site: (X, Y)), site, "training")
    task = regression(lambda site: (X, Y), independent=True, metrics={"miss": functional.l1_loss})
    assert [len(Records.of(task, site, part)) for part in ("training", "evaluation")] == [48, 12]
    torch.testing.assert_close(task.record_metrics(torch.zeros(60, 1), Y)["miss"], Y.abs())


NET = nn.Linear(2, 1)


@pytest.mark.parametrize(
    ("train", "arguments", "message"),
    [
        (SITES, {"model": NET}, "must build a new Linear"),
        (SITES, {"model": lambda: NET}, "must build a new Linear"),
        (SITES, {"model": nn.Linear}, "missing a required argument: 'in_features'"),
        (SITES, {"loss": "mse"}, "loss must be a function"),
        (SITES, {"split": "iid"}, "separate data for each site"),
        (SITES, {"evaluation": {"ulm": (X, Y)}}, "but train has graz, ulm"),
        ({"ulm": (X[:0], Y[:0])}, {}, "site ulm has no examples"),
        ((X, Y[1:]), {}, "60 and 59"),
        ("data.csv", {}, "of type str"),
        (FRAME, {}, "names no target"),
        (FRAME, {"target": "z"}, "has no column z"),
        (FRAME.assign(a="text"), {"target": "y"}, "column a of the training data is not numeric"),
        (FRAME.assign(b=np.nan), {"target": "y"}, "column b of the training data has missing"),
        (lambda site: FRAME, {"target": "y"}, "names no columns"),
        (DataLoader(TensorDataset(X, Y), sampler=WeightedRandomSampler([1] * 60, 60)), {}, "its own sampler"),
    ],
)
def test_bad_input_is_named(train, arguments, message):
    def use():
        task = regression(train, **arguments)
        return task.model(), task.model(), task.train_data(Site("ulm"))

    with pytest.raises(TaskError, match=message):
        use()


def test_a_variable_is_named_and_outlined_like_a_class(module, tmp_path):
    module("read")
    task = create("gauges:task", {}, search_path=tmp_path)
    assert reference(task, portable=True) == ({"name": "gauges:task"}, tmp_path)
    assert (type(task).__module__, type(task).__qualname__) == ("gauges", "task")
    naming.check_module("gauges:task", tmp_path)
    source = {"gauges.py": (tmp_path / "gauges.py").read_bytes()}
    for outline in (outline_module.of_task(task), outline_module.of_source("gauges:task", source)):
        assert (outline.directions, outline.warnings) == ({"miss": "lower"}, ())
        assert "optimiser" in outline.members
        assert "learning_rate" not in outline.attributes
    with pytest.raises(ConfigError, match="hidden"):
        create("gauges:task", {"hidden": 3})
    assert reference(Handwritten(bias=False), portable=True)[0] == {"name": f"{__name__}:Handwritten", "bias": False}
    with pytest.raises(TaskError, match="cannot import"):
        reference(regression(lambda site: (X, Y)), portable=True)


@pytest.mark.parametrize("train", ['{"ulm": read()}', "read()"])
def test_data_in_memory_can_be_checked_but_not_sent(module, tmp_path, train, capsys):
    module(train)
    commands.inspect_data("gauges:task")
    counts = re.search(r"(\d+) examples for training, (\d+) for evaluation", capsys.readouterr().out)
    assert sum(map(int, counts.groups())) == 20
    with pytest.raises(TaskError, match="in memory"):
        naming.check_module("gauges:task", tmp_path)
    with pytest.raises(TaskError, match="in memory"):
        reference(create("gauges:task", {}), portable=True)


def test_a_regression_with_its_own_metric_has_an_rmse_and_trains_with_default_privacy():
    task = regression((X, Y), metrics={"miss": functional.l1_loss})
    metrics = fl.simulate(task, rounds=1, overrides={"evaluation.metrics": ["rmse"]}).metrics
    assert metrics["rmse"] ** 2 == pytest.approx(metrics["loss"], rel=1e-4)
    assert 0 < fl.simulate(task, rounds=1, overrides={"privacy.epsilon": 8, "secagg": {}}).metrics["epsilon"] <= 8


def test_a_single_logit_has_an_auroc():
    task = regression((X, Y > 0), loss=nn.BCEWithLogitsLoss(), optimiser=lambda it: torch.optim.SGD(it, 10))
    assert fl.simulate(task, rounds=2, overrides={"evaluation.metrics": ["auroc"]}).metrics["auroc"] > 0.9


@pytest.mark.parametrize(
    ("optimiser", "overrides", "rates"),
    [
        (torch.optim.Adam, {}, [0.001, 0.001]),
        (torch.optim.RMSprop, {}, [0.01, 0.01]),
        (torch.optim.Adam, {"training.learning_rate": 0.05}, [0.05, 0.05]),
        (torch.optim.Adam, {"training.schedule": "linear"}, [0.001, 0.0005]),
        (lambda parameters, lr: torch.optim.Adam(parameters, lr), {}, [0.05, 0.05]),
    ],
)
def test_an_optimiser_class_keeps_its_own_rate_unless_the_run_sets_one(optimiser, overrides, rates):
    def model():
        nn.init.zeros_((made := nn.Linear(2, 1, bias=False)).weight)
        return made

    task = regression({"ulm": (X[:30], Y[:30])}, model=model, evaluation={"ulm": (X[30:], Y[30:])}, optimiser=optimiser)
    expected = model()
    for rate in rates:
        step = optimiser(expected.parameters(), lr=rate)
        step.zero_grad()
        functional.mse_loss(expected(X[:30])[:, 0], Y[:30]).backward()
        step.step()
    result = fl.simulate(task, rounds=2, overrides={"round.min_online": 1, **overrides})
    torch.testing.assert_close(result.model().weight, expected.weight)


def test_a_stored_run_keeps_the_rate_that_it_passed_to_its_optimiser(tmp_path):
    def weight(directory, rounds, **overrides):
        return fl.simulate(task, tmp_path / directory, rounds=rounds, overrides=overrides).model().weight

    task = regression(SITES, optimiser=torch.optim.Adam)
    written = {"training.learning_rate": 0.05}
    weight("continued", 1, **written)
    torch.testing.assert_close(weight("continued", 2), weight("whole", 2, **written))
