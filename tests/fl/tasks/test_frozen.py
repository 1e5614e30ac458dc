"""Only trained tensors are sent, and a task may implement its own training loop."""

import dataclasses

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

from fl.arrays import Layout, flat_blocks, write_arrays
from fl.errors import TaskError
from fl.tasks import Site, TrainingConfig, load_model
from fl.tasks.trainer import parameters
from fl.tasks.trainer.loop import evaluate, initial_arrays, train
from fl.tasks.weights.frozen import BaseMismatchError, base_of
from tests.support.tasks import Largest

SITE, CPU = Site("ward"), TrainingConfig(device="cpu")


@dataclasses.dataclass(frozen=True)
class Frozen(Largest):
    changed: float = 0.0

    def model(self):
        model = super().model()
        model[0].requires_grad_(False)
        model[0].weight[1, 2] += self.changed
        return model


def lean(task, seed=1):
    return initial_arrays(task, seed, with_frozen=False)


def test_a_frozen_layer_is_not_sent_and_the_rest_trains_identically():
    task = Frozen()
    whole, part = (train(task, it, SITE, CPU, seed=2) for it in (initial_arrays(task, 1), lean(task)))
    assert whole.update.keys() - part.update.keys() == {"0.weight", "0.bias"}
    assert Layout.of(part.update) == Layout.of(lean(task))
    assert all(np.array_equal(part.update[name], whole.update[name]) for name in list(part.update)[:-1])
    assert part.metrics == whole.metrics


def test_a_model_with_nothing_frozen_has_no_base_and_sends_its_buffers():
    class Normalised(Largest):
        def model(self):
            return nn.BatchNorm1d(3)

    assert list(lean(Normalised())) == ["weight", "bias", "running_mean", "running_var"]


def test_a_whole_model_brings_its_frozen_part():
    whole = initial_arrays(Frozen(changed=5.0), 1)
    assert np.array_equal(load_model(Frozen(), whole)[0].weight, whole["0.weight"])


def test_one_changed_weight_is_a_base_mismatch_that_reports_both_digests():
    other = Frozen(changed=1e-6)
    both = f"base model mismatch: .* {base_of(lean(other)).digest[:16]} here, but {base_of(lean(Frozen())).digest[:16]}"
    with pytest.raises(BaseMismatchError, match=both):
        train(other, lean(Frozen()), SITE, CPU, seed=1)
    with pytest.raises(BaseMismatchError, match=both):
        evaluate(other, lean(Frozen()), other.evaluation_data(SITE), CPU)
    with pytest.raises(BaseMismatchError):
        parameters.set(other.model(), lean(Frozen()))


def test_the_file_of_what_was_trained_names_its_base_and_gives_the_whole_model(tmp_path):
    arrays, path = lean(Frozen()), tmp_path / "model.safetensors"
    write_arrays(path, Layout.of(arrays), flat_blocks(arrays))
    assert base_of(load_file(path)) == base_of(arrays)
    np.testing.assert_equal(parameters.get(load_model(Frozen(), path)), initial_arrays(Frozen(), 1))


class KeepsFirst(Largest):
    def is_shared(self, name, tensor):
        return not name.startswith("0.")


def test_tensors_that_a_task_does_not_share_are_never_returned():
    assert "0.weight" not in initial_arrays(KeepsFirst(), 1, with_frozen=True)


def test_training_a_tensor_that_is_not_shared_raises():
    with pytest.raises(TaskError, match=r"training changed 0\.weight, which is not shared"):
        train(KeepsFirst(), lean(KeepsFirst()), SITE, CPU, seed=1)


def test_a_model_that_is_all_frozen_is_refused():
    class Still(Largest):
        def model(self):
            return super().model().requires_grad_(False)

    with pytest.raises(TaskError, match="all of the model is frozen"):
        lean(Still())


def test_a_task_may_implement_fit():
    class Own(Frozen):
        def fit(self, model, data, training, seed):
            with torch.no_grad():
                model[4].bias += training.learning_rate
            return {"loss": torch.tensor(0.5), "seed": seed}

    result = train(Own(), lean(Own()), SITE, CPU, seed=2**32 + 7)
    assert result.metrics == {"loss": 0.5, "seed": 7}
    assert result.update["4.bias"] == pytest.approx(CPU.learning_rate, abs=1e-6)
    assert not result.update["4.weight"].any()


def test_a_fit_that_returns_nothing_raises():
    class Own(Largest):
        def fit(self, model, data, training, seed):
            pass

    with pytest.raises(TaskError, match="fit method did not return a mapping from names to numbers"):
        train(Own(), lean(Own()), SITE, CPU, seed=1)


def test_a_helper_that_is_called_fit_is_left_alone():
    class Own(Largest):
        def fit(self, scaler):
            raise AssertionError

    assert train(Own(), lean(Own()), SITE, CPU, seed=1).update["4.weight"].any()
