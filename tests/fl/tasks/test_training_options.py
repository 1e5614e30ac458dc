"""Learning rates over rounds, clipped gradients, weights of classes, and a last batch of one."""

import dataclasses
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fl.errors import ConfigError, TaskError
from fl.runfile import RunConfig
from fl.tasks import Site, Task, TrainingConfig
from fl.tasks.data.class_counts import balanced, count_classes
from fl.tasks.trainer import parameters
from fl.tasks.trainer.loop import initial_arrays, train
from tests.support.tasks import Largest, examples

SITE = Site("ward-3")


def rates(rounds=10, **options):
    training = TrainingConfig(learning_rate=0.1, **options)
    return [training.learning_rate_in(number, rounds) for number in range(1, rounds + 1)]


def test_a_rate_without_a_schedule_stays():
    assert rates() == [0.1] * 10


def test_cosine_falls_as_torchs_scheduler_does():
    optimiser = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimiser, 10, eta_min=0.01)
    for found in rates(schedule="cosine", final_learning_rate=0.01):
        assert found == pytest.approx(scheduler.get_last_lr()[0])
        optimiser.step()
        scheduler.step()


def test_a_warm_up_rises_in_equal_steps_and_the_schedule_begins_after_it():
    found = rates(schedule="linear", warmup_rounds=4)
    assert found[:5] == pytest.approx([0.02, 0.04, 0.06, 0.08, 0.1])
    assert np.diff(found[4:]) == pytest.approx(-0.1 / 6)
    assert rates(warmup_rounds=1) == [0.05] + [0.1] * 9


def test_step_decays_by_a_factor_of_ten_every_third_of_the_run_by_default():
    assert rates(9, schedule="step") == pytest.approx([0.1] * 3 + [0.01] * 3 + [0.001] * 3)
    many = rates(400, schedule="step", decay_rounds=1)
    assert min(many) > 0


@pytest.mark.parametrize(
    ("training", "words"),
    [
        ({"schedule": "cosin"}, "training.schedule is 'cosin', which is not an allowed value"),
        ({"warmup_rounds": 5}, "training.warmup_rounds is 5, but run.rounds is only 5"),
        ({"warmup_rounds": -1}, "training.warmup_rounds is -1, must be at least 0"),
        ({"max_gradient_norm": -1.0}, "training.max_gradient_norm is -1.0, must be above 0"),
        ({"max_gradient_norm": math.nan}, "training.max_gradient_norm is nan, must be a finite number"),
        ({"decay_factor": 0.5}, "training.decay_factor is set, but the constant schedule does not use it"),
        ({"schedule": "cosine", "final_learning_rate": 1}, "training.final_learning_rate is 1.0, must be at most 0.05"),
        ({"class_weights": "balance"}, "training.class_weights is 'balance', must be 'balanced' or a list"),
        ({"class_weights": {"ill": 3}}, "training.class_weights is {'ill': 3}, must be 'balanced' or a list"),
        ({"class_weights": [1, -2]}, "training.class_weights is -2.0, must be at least 0"),
        ({"class_weights": [0, 0]}, "training.class_weights gives no class a weight"),
        ({"class_weights": [1, 2, 3]}, "training.class_weights has 3 weights, but task.classes has 2 classes"),
        ({"metrics": ["f1"]}, "training.metrics is not a run file key"),
    ],
)
def test_invalid_training_options_are_refused_in_one_line(training, words):
    task = {"name": "tabular", "target": "ill", "classes": [0, 1]}
    with pytest.raises(ConfigError) as refused:
        RunConfig.from_dict({"task": task, "run": {"rounds": 5}, "training": training})
    assert refused.value.message == words


def test_regression_refuses_class_weights():
    values = {"task": {"name": "tabular", "target": "age"}, "training": {"class_weights": "balanced"}}
    with pytest.raises(ConfigError, match="the task predicts a number"):
        RunConfig.from_dict(values)


def test_gradients_are_clipped_to_max_gradient_norm():
    training = TrainingConfig(
        device="cpu", epochs=1, batch_size=50, momentum=0.0, learning_rate=0.1, max_gradient_norm=0.01
    )
    arrays = initial_arrays(Largest(), 1)
    (short, free) = (
        train(Largest(), arrays, SITE, dataclasses.replace(training, max_gradient_norm=most), seed=1).update
        for most in (0.01, None)
    )
    lengths = [math.sqrt(sum(float((array**2).sum()) for array in update.values())) for update in (short, free)]
    assert lengths[0] == pytest.approx(0.001, rel=1e-3)
    assert lengths[0] < lengths[1]
    scale = lengths[0] / lengths[1]
    assert all(np.allclose(short[name], scale * free[name], atol=1e-6) for name in free)


def test_weights_are_those_of_copies_of_the_examples():
    """Twice the weight is as good as having each example of the class twice."""

    class Usual(Largest):
        loss = Task.loss

    class Twice(Usual):
        def train_data(self, site):
            inputs, targets = examples().tensors
            again = targets == 2
            return TensorDataset(torch.cat([inputs, inputs[again]]), torch.cat([targets, targets[again]]))

    training = TrainingConfig(device="cpu", batch_size=100, momentum=0.0)
    arrays = initial_arrays(Largest(), 1)
    weighted = dataclasses.replace(training, class_weights=(1.0, 1.0, 2.0))
    one = train(Usual(), arrays, SITE, weighted, seed=1)
    other = train(Twice(), arrays, SITE, training, seed=1)
    ratio = other.num_examples / one.num_examples  # the mean is over the examples that are there
    assert all(np.allclose(one.update[name], ratio * other.update[name], atol=1e-6) for name in one.update)


def test_balanced_weights_make_classes_count_alike():
    counts = (90, 0, 10)
    weights = balanced(counts)
    assert weights[0] * 90 == pytest.approx(weights[2] * 10) == pytest.approx(50)


def test_classes_are_counted_and_numbers_refused():
    number, sums = count_classes(Largest(), SITE)
    counts = np.bincount(examples().tensors[1], minlength=3)
    assert number == 50
    assert sums == {"outputs": 150, **{f"class{one}": count for one, count in enumerate(counts)}}

    class Regression(Largest):
        def train_data(self, site):
            inputs, targets = examples().tensors
            return TensorDataset(inputs, targets.float())

    with pytest.raises(TaskError, match="classes cannot be counted"):
        count_classes(Regression(), SITE)


@pytest.mark.parametrize("number", [33, 65])
def test_a_last_batch_of_one_joins_the_one_before_where_a_layer_cannot_take_it(number):
    task = Largest(number=number, normalised=True)
    result = train(task, initial_arrays(task, 1), SITE, TrainingConfig(device="cpu", batch_size=32), seed=1)
    assert result.num_examples == number
    assert np.isfinite(result.metrics["loss"])


def test_other_models_train_on_a_batch_of_one_as_ever():
    task, training = Largest(number=33), TrainingConfig(device="cpu", batch_size=32, momentum=0.0)
    arrays = initial_arrays(task, 1)
    update = train(task, arrays, SITE, training, seed=1).update
    assert not np.allclose(
        update["0.weight"], train(Largest(number=32), arrays, SITE, training, seed=1).update["0.weight"]
    )


@pytest.mark.parametrize(("number", "batch_size", "why"), [(1, 32, "this site has one example"), (9, 1, "is 1")])
def test_batch_norm_with_only_single_example_batches_raises(number, batch_size, why):
    task = Largest(number=number, normalised=True)
    with pytest.raises(TaskError, match=why) as refused:
        train(task, initial_arrays(task, 1), SITE, TrainingConfig(device="cpu", batch_size=batch_size), seed=1)
    assert "group normalisation" in refused.value.hint


def test_the_single_example_check_leaves_buffers_unchanged():
    """Statistics of a normalisation are those of training alone."""
    task = Largest(number=33, normalised=True)
    arrays = initial_arrays(task, 1)
    result = train(task, arrays, SITE, TrainingConfig(device="cpu", batch_size=32, momentum=0.0), seed=1)
    model = task.model()
    parameters.set(model, arrays)
    assert isinstance(model[1], nn.BatchNorm1d)
    with torch.no_grad():
        model.train()(examples(33).tensors[0])
    assert np.allclose(result.update["1.running_mean"], model[1].running_mean.numpy(), atol=1e-6)
