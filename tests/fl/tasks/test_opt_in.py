"""A task's ``evaluate`` and ``site_weight``, alone and with secure aggregation, privacy and policies."""

import dataclasses

import pytest
import torch
from sklearn.metrics import recall_score
from torch import nn
from torch.nn import functional

import fl
from fl.causes import Cause
from fl.errors import FLError, TaskError
from fl.protocol.operations import Initialise, Train
from fl.tasks import Site, TrainingConfig
from fl.tasks.trainer.loop import initial_arrays
from fl.tasks.user_code import outline
from fl.worker.secagg import SecureSite
from fl.worker.worker import Worker
from tests.fl.tasks.test_habits import X, Y, auroc, inline, simulated, warned
from tests.support.habits import SITES, Plain, rows
from tests.support.policies import OPEN, closed
from tests.support.policy_site import privacy

MODES = pytest.mark.parametrize("mode", [{}, {"secagg": {}}], ids=["plain", "secure"])


def evaluate(model, data):
    assert not model.training
    assert not torch.is_grad_enabled()
    inputs, targets = data.tensors
    found = model(inputs).argmax(1)[targets == 1]
    return {"loss": model(inputs).abs().mean(), "found": (found.sum(), len(found))}


@MODES
def test_means_and_sums_equal_those_of_the_pooled_examples(mode):
    task = inline(evaluate=evaluate, site_weight=lambda data: 1000)
    result = simulated(task, 1, evaluation__metrics=["found", "auroc"], **mode)
    outputs = result.model()(X).detach()
    assert result.metrics["loss"] == pytest.approx(outputs.abs().mean().item())
    assert result.metrics["found"] == pytest.approx(recall_score(Y, outputs.argmax(1)))
    assert result.metrics["auroc"] == pytest.approx(auroc(outputs, Y), abs=2e-3)
    assert not result.warnings
    longer = simulated(task, 2, evaluation__metrics=["found", "auroc"], **mode)  # they travel with the next update
    assert longer.round(1).evaluated["sites"].metrics == pytest.approx(
        result.round(1).evaluated["sites"].metrics, abs=1e-3
    )


def test_a_model_without_forward_needs_only_fit_and_evaluate():
    class Pair(Plain, evaluate=True):
        def model(self):
            return nn.ModuleDict({"generator": nn.Linear(6, 6), "critic": nn.Linear(6, 1)})

        def evaluation_data(self, site):
            return X.numpy(), Y.numpy()

        def centre_data(self):
            return X.numpy(), Y.numpy()

        def fit(self, model, data, training, seed):
            model["critic"].bias.data.fill_(3)
            return {}

        def evaluate(self, model, data):
            inputs, _ = data
            return {"score": model["critic"].bias.item() + inputs.shape[1]}

    evaluated = simulated(Pair(), 1, evaluation__centre_every=1).round(1).evaluated
    assert [evaluated[at].metrics for at in ("sites", "centre")] == [pytest.approx({"score": 9})] * 2


def test_a_method_or_an_option_of_that_name_is_not_called_without_the_keyword():
    @dataclasses.dataclass(frozen=True)
    class Released(Plain):
        site_weight: float
        other: int

        def evaluate(self, model, data):
            raise AssertionError

    result = simulated(Released(0.5, 1), 1)
    assert result.metrics == pytest.approx(simulated(Plain(), 1).metrics)
    assert "evaluate=True" in warned(result)
    with pytest.raises(TaskError, match=r"no method evaluate\(self, model, data\)"):
        type("Own", (Plain,), {"evaluate": lambda self, model: {}}, evaluate=True)


@pytest.mark.extended
@MODES
def test_one_graph_counts_as_its_stated_number_of_nodes(mode):
    nodes = {site: rows(site, count=count) for site, count in zip(SITES, (20, 200, 2000), strict=True)}
    task = inline(
        train=lambda site: [nodes[site.id]],
        loss=lambda outputs, targets: functional.cross_entropy(outputs.flatten(0, -2), targets.flatten()),
        site_weight=lambda data: len(data[0][1]),
    )
    expected = simulated(inline(train=nodes), training__batch_size=2000).model().weight
    torch.testing.assert_close(simulated(task, **mode).model().weight, expected, atol=1e-5, rtol=0)


def ask(directory, task, operation=Train(), policy=OPEN, private=None):  # noqa: B008
    (directory / "policy.toml").write_text(policy)
    worker = Worker(task, TrainingConfig(), Site("a"), SecureSite(directory, {}))
    return worker.answer(
        operation.request(round=1, attempt=1, seed=1, cohort=3, privacy=private), initial_arrays(task, 1)
    )


@pytest.mark.guarantee
def test_minimum_counts_and_the_egress_log_use_the_examples(tmp_path):
    task = inline(site_weight=lambda data: 5000)
    reply = ask(tmp_path, task)
    assert (reply.num_examples, reply.release.rows) == (5000, 120)
    assert "data.min_rows" in ask(tmp_path, task, policy=closed("data.min_rows = 121")).failure.reason


@pytest.mark.parametrize("weight", [0, 1.5, float("nan"), None, 10**10])
def test_an_invalid_weight_is_refused(tmp_path, weight):
    failure = ask(tmp_path, inline(site_weight=lambda data: weight)).failure
    reason = failure.reason
    assert "whole number" in reason
    assert failure.cause is Cause.FAULT


def test_equal_time_refuses_a_stated_weight_before_the_run(tmp_path):
    with pytest.raises(TaskError, match="equal_time"):
        fl.simulate(inline(site_weight=len), tmp_path / "run", overrides={"round.work": "equal_time"})
    assert not (tmp_path / "run").exists()


@pytest.mark.guarantee
@pytest.mark.parametrize("protects", ["record", "site"])
@pytest.mark.parametrize(("method", "function"), [("evaluate", evaluate), ("site_weight", len)])
def test_privacy_refuses_both_before_any_budget_is_spent(tmp_path, protects, method, function):
    task = inline(**{method: function})
    with pytest.raises(FLError, match=f"cannot use the task's {method}"):
        simulated(task, privacy={"epsilon": 1.0, "mode": "local", "protects": protects})
    assert method in ask(tmp_path, task, Initialise(protects=protects)).failure.reason
    assert method in ask(tmp_path, task, private=privacy(protects=protects)).failure.reason
    assert [path.name for path in tmp_path.glob("[!.]*")] == ["policy.toml"]


@pytest.mark.parametrize(
    ("source", "methods"),
    [
        ("class A(Task, evaluate=True): ...\nclass task(A, site_weight=True): ...", ("evaluate", "site_weight")),
        ("class A(Task, evaluate=True): ...\nclass task(A, evaluate=False): ...", ()),
        ("task = fl.Task.from_datasets(Net, read, evaluate=score, site_weight=None)", ("evaluate",)),
    ],
)
def test_the_centre_finds_the_methods_without_importing_the_task(source, methods):
    assert outline.of_source("own:task", {"own.py": source.encode()}).opted_in == methods


def test_arrays_reach_both_functions_as_a_pair():
    def count(data):
        return len(data[0])

    task = inline(train=(X, Y), evaluation=None, site_weight=count, evaluate=lambda _, data: {"rows": count(data)})
    result = fl.simulate(task, rounds=1, overrides={"evaluation.split": "position"})
    assert (result.round(1).committed.num_examples, result.metrics["rows"]) == (3 * 96, 24)
