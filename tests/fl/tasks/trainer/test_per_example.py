"""Sums of clipped per-example gradients and metrics have bounded sensitivity."""

import dataclasses

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fl.errors import TaskError
from fl.tasks import Site, TrainingConfig
from fl.tasks.builtin.digits import Digits
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.per_example import sums
from fl.tasks.per_example.metrics import sum_metrics
from fl.tasks.per_example.model import trainable_names
from fl.tasks.trainer import parameters
from fl.tasks.trainer.loop import evaluate, initial_arrays
from tests.support.tasks import FromDicts, Largest, examples

pytestmark = pytest.mark.guarantee

SITE, CPU = Site("ward-3"), TrainingConfig(device="cpu")
LIMITS = {"loss": 5.0, "accuracy": 1.0}


def gradients(task, arrays=None, *, site=SITE, clip=0.5):
    arrays = initial_arrays(task, 1) if arrays is None else arrays
    return sums.sum_gradients(task, arrays, site, CPU, clip=clip, seed=7).vector


def moved(one, other):
    return float(np.linalg.norm(one - other))


@dataclasses.dataclass(frozen=True)
class Given(Largest):
    """A task whose examples and layers the test supplies."""

    data: TensorDataset | None = dataclasses.field(default=None, hash=False)
    layers: tuple = ()

    def model(self):
        return nn.Sequential(nn.Linear(6, 8), *self.layers, nn.Tanh(), nn.Linear(8, 3))

    def train_data(self, site):
        return self.data or examples(self.number)


def test_the_sum_equals_the_sum_of_clipped_per_example_gradients():
    task = Given(number=150)  # more than fit into one sum
    arrays, model, expected, lengths = initial_arrays(task, 1), task.model(), 0.0, []
    parameters.set(model, arrays)
    for inputs, target in examples(150):
        model.zero_grad()
        task.loss(model, inputs[None], target[None]).backward()
        one = torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).double().numpy()
        lengths.append(np.linalg.norm(one))
        expected = expected + sums.CLIP_NORM * one / max(lengths[-1], 1.5)
    assert min(lengths) < 1.5 < max(lengths)  # some gradients are clipped, others are not
    found = sums.sum_gradients(task, arrays, SITE, CPU, clip=1.5, seed=1)
    assert found.num_examples == 150
    assert found.vector.dtype == np.float64
    assert np.allclose(found.vector, expected, atol=1e-5)


@pytest.mark.parametrize("place", [0, 70, 149])
@pytest.mark.parametrize("record", [0.0, 1e6, 1e30, float("inf"), float("nan")])
def test_whatever_is_in_a_record_it_moves_the_sum_by_no_more_than_1(place, record):
    inputs, targets = examples(150).tensors
    without, other = inputs.clone(), inputs.clone()
    without[place] = float("nan")  # a record that counts for nothing
    other[place] = record
    blanked = gradients(Given(data=TensorDataset(without, targets)))
    assert np.isfinite(blanked).all()
    assert 0 < moved(gradients(Given(data=TensorDataset(inputs, targets))), blanked) <= 1
    assert moved(gradients(Given(data=TensorDataset(other, targets))), blanked) <= 1


def rows(path, values):
    header = "age,ill"
    path.write_text("\n".join([header, *(f"{value},{number % 2}" for number, value in enumerate(values))]))
    return Site("ward-3", data_dir=path.parent)


def test_a_table_with_a_public_scale_keeps_its_bound_and_one_with_its_own_mean_does_not(tmp_path):
    class Careless(Tabular):
        def check_private(self):
            pass

    ages = [40 + number % 30 for number in range(60)]
    options = {"target": "ill", "columns": ("age",), "classes": (0, 1), "hidden": ()}
    public, own = Tabular(**options, scale={"age": [50.0, 10.0]}), Careless(**options)
    arrays = initial_arrays(public, 1)
    arrays = {name: array + 1 for name, array in arrays.items()}

    def moves(task):
        before = gradients(task, arrays, site=rows(tmp_path / "rows.csv", ages))
        others = ([*ages[:at], 9_000_000, *ages[at + 1 :]] for at in range(0, 60, 7))
        return max(moved(before, gradients(task, arrays, site=rows(tmp_path / "rows.csv", one))) for one in others)

    assert moves(public) <= 2  # one record for another; for an empty one it is 1
    assert moves(own) > 2
    with pytest.raises(TaskError, match="standardises age by each site's mean") as refused:
        gradients(Tabular(**options), arrays, site=rows(tmp_path / "rows.csv", ages))
    assert "task.scale" in refused.value.hint


def test_a_blank_digit_leaves_the_others_where_they_are_and_a_missing_one_does_not(tmp_path):
    task = Digits(network="linear")
    whole = task.train_data(Site("ward-3", num_partitions=20)).tensors
    images, labels = (whole[0][:, 0] * 16).numpy(), whole[1].numpy()
    arrays, site = initial_arrays(task, 1), Site("ward-3", data_dir=tmp_path)

    def stored(images, labels):
        np.savez(tmp_path / "digits.npz", images=images, labels=labels)
        return task.train_data(site).tensors, gradients(task, arrays, site=site)

    (before, _), total = stored(images, labels)
    blank = images.copy()
    blank[5] = 0
    (after, _), without = stored(blank, labels)
    assert (before != after).flatten(1).any(1).sum() <= 1
    assert moved(total, without) <= 2
    _, fewer = stored(np.delete(images, 5, axis=0), np.delete(labels, 5))
    assert moved(total, fewer) > 2  # another fifth is kept for evaluation


def test_a_frozen_tensor_has_no_place_in_the_sum():
    class HeadOnly(Given):
        def model(self):
            model = super().model()
            model[0].requires_grad_(False)
            return model

    task = HeadOnly()
    assert trainable_names(task.model()) == ("2.weight", "2.bias")
    assert gradients(task).shape == (8 * 3 + 3,)


@pytest.mark.parametrize(
    ("layer", "named"),
    [
        (lambda: nn.BatchNorm1d(8), r"layer 1 \(BatchNorm1d\) mixes records"),
        (lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)), "layer 1.* carries state from one batch"),
    ],
)
def test_a_layer_that_mixes_records_is_named(layer, named):
    with pytest.raises(TaskError, match=named):
        gradients(Given(layers=(layer(),)))


def test_a_batch_normalisation_that_no_longer_learns_is_taken():
    class Still(nn.BatchNorm1d):
        def train(self, mode=True):
            return super().train(False)

    assert np.isfinite(gradients(Given(layers=(Still(8),)))).all()


def test_tensors_that_share_their_memory_are_named():
    class Tied(Given):
        def model(self):
            model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3))
            model[1].weight = model[0].weight
            return model

    with pytest.raises(TaskError, match=r"0\.weight and 1\.weight share"):
        gradients(Tied())


def test_inputs_may_be_dicts_and_come_one_by_one():
    assert np.isfinite(gradients(FromDicts())).all()


def test_metrics_are_sums_of_single_records_within_their_limits():
    task = Given()
    arrays = initial_arrays(task, 1)
    found = sum_metrics(task, arrays, SITE, CPU, limits=LIMITS)
    means = evaluate(task, arrays, task.evaluation_data(SITE), CPU).metrics
    assert found.num_examples == 40
    assert found.vector / 40 * [5, 1] == pytest.approx([means["loss"], means["accuracy"]], abs=1e-5)
    cut = sum_metrics(task, arrays, SITE, CPU, limits={"loss": 0.01})
    assert cut.vector == pytest.approx([40])


def test_a_metric_that_is_not_per_example_is_named():
    class Own(Given):
        def metrics(self, outputs, targets):
            return {"spread": outputs.std().item()}

    with pytest.raises(TaskError, match="names accuracy, which the task Own does not compute per record"):
        sum_metrics(Own(), initial_arrays(Own(), 1), SITE, CPU, limits=LIMITS)


def test_an_error_that_only_vmap_meets_is_logged_once_with_its_cause(caplog):
    class CompiledWhenBatched(nn.Module):
        def forward(self, values):
            if "BatchedTensor" in repr(values):
                raise RuntimeError("Failed to find C compiler")
            return values

    expected = gradients(Given(data=examples(20)))
    for _ in range(2):
        assert np.allclose(gradients(Given(data=examples(20), layers=(CompiledWhenBatched(),))), expected, atol=1e-5)
    (warning,) = caplog.messages
    assert "one record at a time" in warning
    assert "Failed to find C compiler" in warning


def test_a_model_that_branches_on_values_is_taken_and_a_record_that_it_fails_on_counts_for_nothing():
    class Choosy(nn.Module):
        def forward(self, values):
            if values.abs().max() > 1e3:
                raise ValueError("too large")
            return values

    inputs, targets = examples(20).tensors
    large, blank = inputs.clone(), inputs.clone()
    large[3], blank[3] = 1e9, float("nan")
    found = gradients(Given(data=TensorDataset(large, targets), layers=(Choosy(),)))
    assert np.allclose(found, gradients(Given(data=TensorDataset(blank, targets))), atol=1e-5)


@pytest.mark.parametrize("layer", ["embedding", "linear"])
def test_a_record_with_an_index_out_of_range_contributes_zero_instead_of_failing(layer):
    is_embedding = layer == "embedding"
    model = nn.Sequential(nn.Embedding(4, 3) if is_embedding else nn.Linear(4, 3))
    inputs = torch.tensor([0, 1, 2, 99]) if is_embedding else torch.eye(4)
    targets = torch.tensor([0, 1, 2, 0 if is_embedding else 99])
    with_record, without = (
        sums.sum_of_tensors(model, Digits().loss, inputs[:stop], targets[:stop], 1.0, None).vector for stop in (4, 3)
    )
    assert with_record == pytest.approx(without, abs=1e-6)
