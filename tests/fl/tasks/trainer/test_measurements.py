"""A ratio metric that depends on the batch size is refused, or not reported."""

import dataclasses

import pytest

from fl.data import data_warnings
from fl.errors import FaultError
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


def evaluated(task, name):
    training = TrainingConfig(device="cpu", batch_size=10, metrics=(name,))
    with data_warnings.collect() as warnings:
        result = evaluate(task, initial_arrays(task, 1), task.train_data(Site("a")), training)
    return result.metrics, " ".join(warning.public for warning in warnings)


@pytest.mark.parametrize("name", ["pairs", "mean"])
def test_a_listed_ratio_that_is_not_a_sum_over_examples_is_refused(name):
    with pytest.raises(FaultError, match=f"the metric {name} depends on the batch size"):
        evaluated(Ratios(), name)


def test_such_a_ratio_that_is_not_listed_has_no_value():
    metrics, warnings = evaluated(Ratios(), "share")
    assert metrics.keys() & {"share", "margin", "pairs", "mean"} == {"share", "margin"}
    assert "the metric pairs depends on the batch size" in warnings
    assert "margin" not in warnings


def test_a_sum_that_fails_on_half_a_batch_is_reported():
    metrics, warnings = evaluated(WholeBatches(), "share")
    assert metrics["share"] > 0
    assert not warnings
