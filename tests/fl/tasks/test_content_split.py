"""``from_datasets`` never evaluates on a copy of a training row, or on a training patient."""

import itertools

import numpy as np
import pandas as pd
import pytest
import safetensors
import safetensors.numpy
import torch
from torch import nn

import fl
from fl.aggregation import content_split
from fl.data import data_warnings
from fl.errors import FaultError, RunError, TaskError
from fl.journal.checkpoint import model_path
from fl.runfile.population import Population, PopulationConfig
from fl.tasks import Site
from fl.tasks.data.loading import training_set
from fl.tasks.inline import groups

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(150, 20)).astype(np.float32)
Y = RANDOM.integers(2, size=150)
PATIENT = np.repeat(np.arange(150), 10)
VISITS = pd.DataFrame(X[PATIENT] + RANDOM.normal(0, 0.01, (1500, 20)), columns=list("abcdefghijklmnopqrst"))
COLUMNS = list(VISITS.columns)
VISITS = VISITS.assign(patient_id=[f"P{number}" for number in PATIENT], y=Y[PATIENT])
SITE = Site("a", round=1)
MEMORISING = {"training.epochs": 10, "training.learning_rate": 0.1}


def final_model(result):
    return model_path(result.directory, result.committed_rounds)


def network():
    return nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 2))


def sets(task, site=SITE):
    training = training_set.read(task, site, 1)
    return [[row.numpy().tobytes() for row in it.tensors[0]] for it in (training, task.evaluation_data(site))]


@pytest.mark.parametrize(
    ("train", "options"),
    [
        ((np.repeat(X, 8, 0), np.repeat(Y, 8)), {}),
        (VISITS, {"target": "y", "group": "patient_id"}),
    ],
    ids=["copies", "visits"],
)
@pytest.mark.extended
def test_coin_flips_cannot_be_predicted(train, options):
    result = fl.simulate(fl.Task.from_datasets(network, train, **options), rounds=4, overrides=MEMORISING)
    learned = (result.model()(torch.from_numpy(X)).argmax(1).numpy() == Y).mean()
    assert learned > 0.8
    assert result.metrics["accuracy"] < 0.5 + 3 * np.sqrt(0.25 / 30)
    assert not result.warnings


@pytest.mark.parametrize(
    "inputs",
    [X, X[:, :2], RANDOM.integers(256, size=(150, 3, 8, 8), dtype=np.uint8), RANDOM.integers(50, size=(150, 12))],
    ids=["table", "two columns", "images", "tokens"],
)
@pytest.mark.parametrize("copies", [1, 3, 8])
@pytest.mark.parametrize("targets", [Y, Y + X[:, 0]], ids=["classes", "numbers"])
def test_all_copies_of_a_row_are_in_one_set(inputs, copies, targets):
    task = fl.Task.from_datasets(network, (np.repeat(inputs, copies, 0), np.repeat(targets, copies)))
    training, evaluation = sets(task)
    assert set(training).isdisjoint(evaluation)
    assert len(training) + len(evaluation) == 150 * copies
    assert len(evaluation) / copies == pytest.approx(30, abs=3 * np.sqrt(150 * 0.2 * 0.8))


def test_new_and_reordered_rows_move_no_other_row():
    _, before = sets(fl.Task.from_datasets(network, (X[:100], Y[:100])))
    _, after = sets(fl.Task.from_datasets(network, (X[::-1], Y[::-1])))
    assert set(before) == set(after) & {row.tobytes() for row in X[:100]}


FEW_VALUES = {
    "yes or no": RANDOM.integers(2, size=(3000, 3)),
    "one-hot": np.eye(30)[RANDOM.integers(30, size=3000)],
    "one score": RANDOM.integers(40, size=(3000, 1)),
}


@pytest.mark.parametrize("inputs", FEW_VALUES.values(), ids=FEW_VALUES)
def test_rows_that_are_equal_by_chance_are_in_both_sets(inputs):
    labels = inputs.argmax(1) % 2
    training, evaluation = sets(fl.Task.from_datasets(network, (inputs, labels)))
    assert set(evaluation) <= set(training)
    assert len(evaluation) == pytest.approx(600, abs=150)


def test_a_row_that_most_records_share_does_not_decide_the_size_of_the_sets():
    inputs = np.concatenate([np.repeat(X, 8, 0), np.zeros((3000, 20), np.float32)])
    _, evaluation = sets(fl.Task.from_datasets(network, (inputs, np.arange(4200) // 8 % 2)))
    assert evaluation.count(inputs[-1].tobytes()) == pytest.approx(600, abs=150)


class Loaded(torch.utils.data.Dataset):
    def __init__(self, inputs, labels):
        self.inputs, self.labels = inputs, labels

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return torch.from_numpy(self.inputs[index]), int(self.labels[index])


@pytest.mark.parametrize(
    ("train", "evaluation"),
    [(Loaded(np.repeat(X, 8, 0), np.repeat(Y, 8)), None), (Loaded(X, Y), Loaded(X[100:], Y[100:]))],
    ids=["oversampled", "the last examples"],
)
def test_an_overlap_is_found_beyond_the_first_examples_of_a_dataset_class(train, evaluation):
    with pytest.raises(FaultError, match=training_set.OVERLAP):
        training_set.read(fl.Task.from_datasets(network, train, evaluation), SITE, 1)


def test_evaluating_on_the_training_data_ends_the_run():
    with pytest.raises(RunError, match=training_set.OVERLAP):
        fl.simulate(fl.Task.from_datasets(network, (X, Y), (X, Y)), rounds=1)


@pytest.mark.parametrize(
    ("train", "evaluation"),
    [
        ((FEW_VALUES["yes or no"], FEW_VALUES["one score"][:, 0] % 2),) * 2,
        ((np.repeat(X, 8, 0), np.repeat(Y, 8)), (X[:40], Y[:40])),
        ([(torch.from_numpy(row), label) for row, label in zip(X, Y, strict=True)] * 2, None),
    ],
    ids=["one set of few values", "oversampled", "copies in a list"],
)
def test_a_proven_overlap_is_refused_unless_records_are_hidden(train, evaluation):
    task = fl.Task.from_datasets(network, lambda site: train, evaluation and (lambda site: evaluation))
    with pytest.raises(FaultError, match=training_set.OVERLAP):
        training_set.read(task, SITE, 1)
    with data_warnings.hiding_records(is_hidden=True):
        assert len(training_set.read(task, SITE, 1))


DESIGN = np.array(list(itertools.product(range(4), repeat=3)))
DISTRICTS = X[RANDOM.integers(50, size=2000)]


@pytest.mark.parametrize(
    ("train", "evaluation"),
    [
        *(((it[:2000], it[:2000, 0] > 0), (it[2000:], it[2000:, 0] > 0)) for it in FEW_VALUES.values()),
        ((DESIGN, RANDOM.normal(size=64)), (DESIGN, RANDOM.normal(size=64))),
        ((DISTRICTS[:1500], RANDOM.random(1500) < 0.05), (DISTRICTS[1500:], RANDOM.random(500) < 0.05)),
    ],
    ids=[*FEW_VALUES, "a repeated experiment", "indicators of districts"],
)
def test_separate_records_with_equal_inputs_are_accepted(train, evaluation):
    with data_warnings.collect() as warnings:
        training, _ = sets(fl.Task.from_datasets(network, train, evaluation))
    assert (len(training), warnings) == (len(train[0]), [])


@pytest.mark.parametrize("train", [VISITS, {"a": VISITS}, lambda site: VISITS], ids=["one", "by site", "read"])
def test_a_column_of_patients_must_be_the_group(train):
    with pytest.raises(FaultError, match=groups.UNNAMED):
        sets(fl.Task.from_datasets(network, train, target="y", columns=COLUMNS))
    task = fl.Task.from_datasets(network, train, target="y", columns=COLUMNS, group="patient_id")
    training, evaluation = (task.patients(SITE, part) for part in ("training", "evaluation"))
    assert set(training).isdisjoint(evaluation)
    held_out = VISITS[VISITS.patient_id.isin(evaluation)]
    assert evaluation.tolist() == held_out.patient_id.tolist()
    np.testing.assert_allclose(task.evaluation_data(SITE).tensors[0], held_out[COLUMNS], rtol=1e-6)


@pytest.mark.parametrize(
    "frame",
    [VISITS[::10], VISITS.rename(columns={"patient_id": "patient_age"}), VISITS.assign(patient_id=PATIENT % 2)],
    ids=["one visit each", "another column", "a flag"],
)
def test_a_column_that_groups_no_rows_is_accepted(frame):
    assert sum(map(len, sets(fl.Task.from_datasets(network, frame, target="y", columns=COLUMNS)))) == len(frame)


@pytest.mark.parametrize("split", [None, "dirichlet", ["a", "b", "c"] * 500])
def test_a_patient_is_in_one_set_at_all_sites(split):
    task = fl.Task.from_datasets(network, (VISITS[COLUMNS].to_numpy(), Y[PATIENT]), group=PATIENT, split=split)
    population = Population(PopulationConfig(sites=3), None, task, 0)
    training, evaluation = (
        np.concatenate([task.patients(population.site(name), part) for name in population.names])
        for part in ("training", "evaluation")
    )
    assert set(training).isdisjoint(evaluation)
    assert sorted([*training, *evaluation]) == PATIENT.tolist()


def test_a_group_in_both_given_sets_is_refused():
    def task(evaluation):
        return fl.Task.from_datasets(network, VISITS[:1005], evaluation, target="y", group="patient_id")

    assert list(map(len, sets(task(VISITS[1010:])))) == [1005, 490]
    with pytest.raises(FaultError, match="both train and evaluation"):
        sets(task(VISITS[1005:]))


@pytest.mark.parametrize(
    ("train", "group", "message"),
    [
        ((X, Y), "patient_id", "not a data frame with one column patient_id"),
        ((X, Y), PATIENT, "one value for each example"),
        ((X, Y), [None] * 150, "without a group"),
        ({"a": (X, Y)}, Y, "the task has several"),
    ],
)
def test_an_invalid_group_is_named(train, group, message):
    with pytest.raises(TaskError, match=message):
        fl.Task.from_datasets(network, train, group=group)


def test_the_sizes_of_a_private_runs_sets_do_not_depend_on_the_records():
    for inputs in (X, np.repeat(X[:15], 10, 0)):
        assert list(map(len, sets(fl.Task.from_datasets(network, (inputs, Y)), Site("a", secret=7)))) == [120, 30]


@pytest.mark.parametrize("holdout", [{}, {"holdout.fraction": 0.2}])
def test_a_model_that_was_split_by_position_keeps_its_evaluation_set(tmp_path, holdout):
    def evaluate(model, data):
        return {"total": float(data[0].sum())}

    def total(**overrides):
        result = fl.simulate(task, rounds=1, overrides={"round.min_online": 1, **holdout, **overrides})
        return result, result.metrics["total"]

    task = fl.Task.from_datasets(network, {"a": (X, Y)}, evaluate=evaluate)
    first, by_content = total()
    with safetensors.safe_open(final_model(first), "numpy") as file:
        header = {key: value for key, value in file.metadata().items() if key != content_split.HEADER}
    stored = tmp_path / "model.safetensors"
    safetensors.numpy.save_file(safetensors.numpy.load_file(final_model(first)), stored, header)
    second, by_position = total(**{"run.initial_model": str(stored)})

    assert by_position == pytest.approx(X[fl.divide(150, Site("a"), "evaluation")].sum(), rel=1e-4)
    assert total(**{"run.initial_model": str(final_model(second))})[1] == by_position
    assert total(**{"run.initial_model": str(final_model(first))})[1] == by_content != by_position
