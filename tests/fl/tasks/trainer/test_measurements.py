"""A ratio metric that depends on the batch size gives a warning."""

import dataclasses

import pytest

from fl.data import data_warnings
from fl.tasks import Site, TrainingConfig
from fl.tasks.trainer.loop import evaluate, initial_arrays
from tests.support.tasks import Largest


@dataclasses.dataclass(frozen=True)
class Ratios(Largest):
    def ratio_metrics(self, outputs, targets):
        is_right, pairs = outputs.argmax(1) == targets, targets[:, None] > targets[None]
        return {
            "share": (is_right.sum(), len(targets)),
            "margin": (outputs.bfloat16().abs().sum(), len(targets)),
            "pairs": ((outputs[:, :1] > outputs[:, 0])[pairs].sum(), pairs.sum()),
            "mean": (is_right.float().mean(), 1),
        }


@dataclasses.dataclass(frozen=True)
class WholeBatches(Largest):
    def ratio_metrics(self, outputs, targets):
        return {"share": (outputs.reshape(10, -1).abs().sum(), len(targets))}


def warnings_of(task, name):
    training = TrainingConfig(device="cpu", batch_size=10, metrics=(name,))
    with data_warnings.collect() as warnings:
        evaluate(task, initial_arrays(task, 1), task.train_data(Site("a")), training)
    return [warning.public for warning in warnings]


@pytest.mark.parametrize("name", ["pairs", "mean"])
def test_a_ratio_that_is_not_a_sum_over_examples_gives_one_warning(name):
    (warning,) = warnings_of(Ratios(), name)
    assert warning.startswith(f"the metric {name} depends on the batch size")


@pytest.mark.parametrize(("task", "name"), [(Ratios(), "share"), (Ratios(), "margin"), (WholeBatches(), "share")])
def test_a_sum_gives_no_warning_even_if_it_is_rounded_or_fails_on_half_a_batch(task, name):
    assert warnings_of(task, name) == []
