"""Data as PyTorch users have it: loaders, samplers, collate functions, dictionaries, arrays and float64."""

import dataclasses
from collections import UserDict

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_sequence, pad_sequence
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, TensorDataset, WeightedRandomSampler

import fl
from fl.data import data_warnings
from fl.errors import FLError, TaskError
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Initialise
from fl.tasks import Site, Task, TrainingConfig
from fl.tasks.data import batches
from fl.tasks.data.class_counts import count_classes
from fl.tasks.data.loading import loaders, structure
from fl.tasks.per_example import sums
from fl.tasks.trainer.loop import evaluate_at_site, initial_arrays, train
from fl.worker.worker import Worker
from simulations.world.pooled import PooledTask

SITE, CPU = Site("ulm"), TrainingConfig(device="cpu", batch_size=4, epochs=2)
X, Y = torch.randn(13, 3, generator=torch.Generator().manual_seed(0)), torch.arange(13) % 2
PAIRS = TensorDataset(X, Y)
SEQUENCES = [(X[: 1 + row % 5], Y[row]) for row in range(13)]


def task_of(data, model=lambda: nn.Linear(3, 2), **methods):
    members = {"train_data": lambda site: data, "evaluation_data": lambda site: data, "model": model}
    return type("Own", (Task,), {name: staticmethod(it) for name, it in members.items()} | methods)()


def trained(task, training=CPU, seed=1, **options):
    return train(task, initial_arrays(task, 1), SITE, training, seed=seed, **options)


def evaluated(task):
    return evaluate_at_site(task, initial_arrays(task, 1), SITE, CPU)


def private_sum(task):
    return sums.sum_gradients(task, initial_arrays(task, 1), SITE, CPU, clip=1, seed=1).vector


def drawn(run, **options):
    """Return the rows of each batch that the loss receives from a loader with these options."""
    seen = []

    def loss(self, model, inputs, targets):
        seen.append(targets.tolist())
        return model(inputs).mean()

    return run(task_of(DataLoader(TensorDataset(X, torch.arange(13)), **options), loss=loss)), seen


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)

    def __len__(self):
        return 13


FORMS = {
    "loader": DataLoader(PAIRS, 4, shuffle=True, generator=torch.Generator(), num_workers=1),
    "arrays": (X.double().numpy(), Y.int().numpy()),
    "float64 rows": list(zip(X.double().numpy(), Y.tolist(), strict=True)),
    "dictionaries": [UserDict(signal=x, label=y) for x, y in PAIRS],
    "stream": Stream(),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_the_same_data_gives_the_same_results(form):
    task, plain = task_of(FORMS[form]), task_of(PAIRS)
    np.testing.assert_equal(trained(task).update, trained(plain).update)
    assert evaluated(task) == evaluated(plain)
    assert task.data_summary(SITE) == plain.data_summary(SITE)
    assert count_classes(task, SITE) == count_classes(plain, SITE)
    np.testing.assert_allclose(private_sum(task), private_sum(plain), atol=1e-5)


@pytest.mark.parametrize("inputs", [X, X.double()])
def test_a_float64_model_trains(inputs):
    task, training = (
        task_of((inputs, Y), lambda: nn.Linear(3, 2).double()),
        dataclasses.replace(CPU, class_weights=(1.0, 2.0)),
    )
    expected = trained(task_of(PAIRS), training).update["weight"]
    np.testing.assert_allclose(trained(task, training).update["weight"], expected, atol=1e-6)


def test_float64_that_the_task_can_use_is_not_converted():
    task = task_of((X, torch.full((13,), 1e9 + 1, dtype=torch.float64)), loss=lambda self, model, x, y: y.mean() - 1e9)
    assert evaluated(task).metrics["loss"] == 1


def test_a_loader_decides_the_batches_but_evaluation_drops_nothing():
    with data_warnings.collect() as warnings:
        result, seen = drawn(trained, batch_size=5, drop_last=True)
    assert seen == [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]] * 2
    assert (result.num_examples, result.num_drawn) == (13, 10)
    assert "training.batch_size is ignored" in warnings[0].public
    assert drawn(evaluated, batch_size=5, drop_last=True)[1][-1] == [10, 11, 12]
    assert drawn(lambda task: trained(task, effort=0.5), batch_size=5, drop_last=True)[1] == seen[:2]


@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 2, "sampler": SubsetRandomSampler([2, 3, 7, 9], torch.Generator())},
        {
            "batch_size": 2,
            "sampler": WeightedRandomSampler(np.isin(range(13), [2, 3, 7, 9]), 30, True, torch.Generator()),
        },
        {"batch_size": 2, "sampler": [9, 2, 3, 7]},
        {"batch_sampler": [[9, 2, 3], [7, 2]]},
    ],
)
def test_only_the_examples_of_a_sampler_are_used_and_counted(options):
    result, seen = drawn(trained, **options)
    assert {row for batch in seen for row in batch} == {2, 3, 7, 9}
    assert result.num_examples == 4
    assert drawn(trained, **options)[1] == seen
    assert sorted(row for batch in drawn(evaluated, **options)[1] for row in batch) == [2, 3, 7, 9]
    pooled, both = drawn(lambda task: trained(PooledTask(task, (SITE, Site("graz")))), **options)
    assert (pooled.num_examples, len(both)) == (8, 2 * len(seen))
    assert {row for batch in both for row in batch} == {2, 3, 7, 9}


def test_batch_normalisation_gets_no_single_example_from_a_loader():
    def model():
        return nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2))

    np.testing.assert_equal(trained(task_of(FORMS["loader"], model)).update, trained(task_of(PAIRS, model)).update)


class Recurrent(nn.GRU):
    def __init__(self, limit=99):
        super().__init__(3, 2)
        self.limit = limit

    def forward(self, sequences, lengths=None):
        outputs, last = super().forward(sequences)
        if last.shape[1] > self.limit:
            raise torch.OutOfMemoryError
        return last[0] if lengths is None else outputs[lengths - 1, torch.arange(len(lengths))]


def packed(examples):
    sequences, labels = zip(*examples, strict=True)
    return pack_sequence(sequences, enforce_sorted=False).double(), torch.stack(labels)


def time_first(examples):
    sequences, labels = zip(*examples, strict=True)
    return pad_sequence(sequences), np.array([len(it) for it in sequences]), torch.stack(labels)


@pytest.mark.parametrize("collate", [packed, time_first])
def test_packed_and_padded_sequences_agree_also_in_micro_batches(collate):
    whole = task_of(DataLoader(SEQUENCES, 4, shuffle=True, collate_fn=packed), Recurrent)
    halved = task_of(SEQUENCES, lambda: Recurrent(2), collate=staticmethod(collate))
    result = trained(halved)
    assert result.report.micro_batch_size == 2
    np.testing.assert_allclose(result.update["weight_ih_l0"], trained(whole).update["weight_ih_l0"], atol=1e-6)
    assert evaluated(halved).metrics == pytest.approx(evaluated(whole).metrics)
    assert count_classes(halved, SITE) == count_classes(task_of(PAIRS), SITE)


def test_strings_stay_with_their_examples():
    data = [{"id": f"row {row}", "signal": X[row], "label": Y[row]} for row in range(13)]
    assert structure.original(*batches.slice_batch(next(batches.batches(data, 4)), 1, 3))["id"] == ["row 1", "row 2"]
    np.testing.assert_equal(trained(task_of(data)).update, trained(task_of(PAIRS)).update)
    with pytest.raises(TaskError, match="contain strings"):
        private_sum(task_of(data))


@pytest.mark.parametrize("data", [X, TensorDataset(X)])
def test_examples_need_no_target(data):
    task, plain = (task_of(it, loss=lambda self, model, x, y: model(x).square().mean()) for it in (data, PAIRS))
    np.testing.assert_equal(trained(task).update, trained(plain).update)
    np.testing.assert_equal(private_sum(task), private_sum(plain))


@pytest.mark.parametrize("data", [FORMS["loader"], FORMS["arrays"]])
def test_a_custom_fit_receives_the_object_that_the_task_returned(data):
    result = trained(task_of(data, fit=lambda self, model, given, training, seed: {"same": given is data}))
    assert (result.num_examples, result.metrics) == (13, {"same": 1})


def test_a_custom_fit_is_not_weighted_by_its_number_of_batches():
    with pytest.raises(TaskError, match="the site's weight would be the length"):
        trained(task_of(DataLoader(PAIRS, batch_size=None), fit=lambda self, model, given, training, seed: {}))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (SEQUENCES[:12], "different shapes"),
        ((X, Y[:5]), "different lengths: 13, 5"),
        ((X, np.array(["a"] * 13)), "strings or objects"),
        (DataLoader(PAIRS, 20, drop_last=True), "yields no batch"),
        (DataLoader(PAIRS, batch_size=None), "batch_size=None"),
        (DataLoader(PAIRS, sampler=[1, 2]), "sampler leaves out"),
    ],
)
def test_unusable_data_is_refused(data, message):
    with pytest.raises(TaskError, match=message):
        trained(task_of(data, person_ids=lambda self, site, part: np.arange(13)))


def simulate(data, directory, **overrides):
    training = {"a": data, "b": (2 * X, Y), "c": (3 * X, Y)}
    task = Task.from_datasets(lambda: nn.Linear(3, 2), training, dict.fromkeys("abc", (-X, Y)))
    return fl.simulate(task, directory, rounds=1, overrides=overrides)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"collate_fn": time_first}, "time_first"),
        ({"sampler": WeightedRandomSampler(Y + 1, 9)}, "WeightedRandomSampler"),
    ],
)
def test_privacy_refuses_by_name_before_the_run(tmp_path, options, name):
    with pytest.raises(FLError, match=rf"\[privacy\] cannot use .* {name}"):
        simulate(DataLoader(PAIRS, 4, **options), tmp_path / "run", privacy={"epsilon": 3.0}, secagg={})
    assert not (tmp_path / "run").exists()


class OwnGenerator:
    def __init__(self):
        self.generator = np.random.default_rng(0)

    def __iter__(self):
        return iter(self.generator.permutation(6))

    def __len__(self):
        return 6


def test_a_simulation_follows_a_sampler_and_warns_of_its_generator(tmp_path):
    sampled = simulate(DataLoader(PAIRS, 6, sampler=OwnGenerator()), tmp_path / "sampled")
    plain = simulate((X[:6].double().numpy(), Y[:6].numpy()), tmp_path / "plain")
    torch.testing.assert_close(sampled.model().weight, plain.model().weight)
    events = (tmp_path / "sampled" / "events.jsonl").read_text()
    assert "the sampler OwnGenerator has its own generator" in events


class Curriculum(list):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(self[: 2 + self.passes // 100])


def test_only_a_sampler_with_state_is_warned_of():
    plain, counting = (loaders.adapt(None, DataLoader(PAIRS, sampler=kind(range(6)))) for kind in (list, Curriculum))
    assert not plain.warnings
    assert "Curriculum keeps state" in counting.warnings[0]


@pytest.mark.parametrize("collate", [lambda self, reports: reports[0]["loss"], lambda self, rows: rows[0][0]])
def test_a_collate_method_with_another_purpose_is_ignored_with_a_warning(collate):
    with data_warnings.collect() as found:
        np.testing.assert_equal(trained(task_of(PAIRS, collate=collate)).update, trained(task_of(PAIRS)).update)
    assert "collate method is not used" in found[0].public


def test_a_helper_named_collate_does_not_form_batches():
    task = task_of(PAIRS, collate=lambda self, x: TensorDataset(x, Y), train_data=lambda self, site: self.collate(X))
    np.testing.assert_equal(trained(task).update, trained(task_of(PAIRS)).update)
    np.testing.assert_equal(private_sum(task), private_sum(task_of(PAIRS)))
    assert loaders.collate_of(PooledTask(inner=task, members=(SITE,))) is None
    assert loaders.collate_of(task_of(PAIRS, collate=lambda self, examples: Task.collate(self, examples)))


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        (task_of(DataLoader(PAIRS, 4, collate_fn=lambda examples: examples[1])), "the collate function"),
        (task_of(DataLoader(PAIRS, sampler=OwnGenerator())), "the sampler OwnGenerator"),
        (type("Own", (type(fl.tasks.create("digits", {})),), {"collate": staticmethod(packed)})(), "function packed"),
        (task_of(PAIRS, lambda: nn.Linear(4, 2)), "shapes and types"),
    ],
)
def test_a_site_refuses_a_private_run_before_its_first_round(task, reason):
    request = Initialise(protects="record").request(round=0, attempt=1, seed=1)
    assert reason in Worker(task, CPU, SITE, policy=OPEN).answer(request, None).failure.reason


def test_shortened_epochs_of_an_unshuffled_loader_reach_all_its_rows():
    training = dataclasses.replace(CPU, epochs=30, max_batches=1)
    _, seen = drawn(lambda task: trained(task, training), batch_size=4)
    assert {row for batch in seen for row in batch} == set(range(13))
