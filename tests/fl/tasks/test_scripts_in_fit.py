"""A site refuses a ``fit`` that is not federated, and data that it cannot count."""

from pathlib import Path

import pandas as pd
import pytest
import torch
from torch.utils.data import DataLoader

import fl
from edge.owner.egress.export import TABLE_COLUMNS, table_row
from fl.causes import Cause
from fl.data import data_warnings
from fl.errors import RunError
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Train
from fl.tasks import Site
from fl.tasks.data.loading import loaders, uncounted
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.first_step import OTHER_WEIGHTS
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.worker import Worker
from tests.support import training_scripts as scripts

DATA = scripts.examples("any", 30)


@pytest.fixture(autouse=True)
def in_scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def warnings_of(task, rounds=3, **overrides):
    result = fl.simulate(task, sites=3, rounds=rounds, overrides={"engine.mode": "sequential", **overrides})
    return "\n".join(result.warnings)


def answer(task, operation=Train):
    worker = Worker(task, TrainingConfig(), Site("a", Path()), policy=OPEN)
    return worker.answer(operation().request(round=1, attempt=1, seed=1), initial_arrays(task, 0))


@pytest.mark.parametrize("optimiser", [None, pytest.param(torch.optim.AdamW, marks=pytest.mark.extended)])
@pytest.mark.parametrize(
    ("name", "is_refused"),
    [
        *((name, True) for name in ("Resuming", "OwnModel")),
        *((name, False) for name in ("Script", "BestOfRound", "HalfCopy", "TeacherFirst", "NewHead")),
    ],
)
def test_only_a_fit_that_ignores_the_global_model_is_refused(name, is_refused, optimiser):
    class Variant(getattr(scripts, name)):
        def optimiser(self, parameters, training):
            return optimiser(parameters) if optimiser else super().optimiser(parameters, training)

    if is_refused:
        with pytest.raises(RunError, match=OTHER_WEIGHTS):
            warnings_of(Variant())
    else:
        assert OTHER_WEIGHTS not in warnings_of(Variant())


def test_manual_weight_decay_before_the_first_step_is_no_other_start():
    class Decaying(scripts.Script):
        def fit(self, model, data, training, seed):
            for parameter in model.parameters():
                parameter.data.mul_(1 - 5e-4)
            return super().fit(model, data, training, seed)

    assert OTHER_WEIGHTS not in warnings_of(Decaying(), 1)


def test_a_secure_run_is_refused_too():
    with pytest.raises(RunError, match=OTHER_WEIGHTS):
        warnings_of(scripts.OwnModel(), 2, secagg={})


@pytest.mark.extended
def test_neither_convergence_nor_the_end_of_a_schedule_is_a_stop():
    class Descending(scripts.Converging):
        def fit(self, model, data, training, seed):
            self.loss(model, *data.dataset.tensors).backward()
            self.optimiser(model.parameters(), training).step()
            return {"loss": 0.0}

    assert not warnings_of(Descending(), 30, training={"learning_rate": 0.4})
    assert not warnings_of(scripts.Converging(), training={"learning_rate": 0.4, "momentum": 0, "epochs": 20})
    assert not warnings_of(scripts.Script(), training={"schedule": "cosine", "final_learning_rate": 0.0})


@pytest.mark.extended
def test_hugging_faces_trainer_finds_no_finished_training_of_an_earlier_round_to_resume():
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class WithLoss(torch.nn.Sequential):
        _keys_to_ignore_on_save = None

        def forward(self, inputs, labels):
            return {"loss": torch.nn.functional.cross_entropy(super().forward(inputs), labels)}

    class WithTrainer(scripts.Plain):
        def fit(self, model, data, training, seed):
            out = fl.current_site().id
            arguments = TrainingArguments(out, num_train_epochs=1, report_to="none", use_cpu=True, seed=seed)
            rows = [{"inputs": inputs, "labels": label} for inputs, label in data]
            trainer = Trainer(WithLoss(model), arguments, train_dataset=rows)
            return {"loss": trainer.train(self.checkpoint(out)).training_loss}

        def checkpoint(self, out):
            return None

    class Resuming(WithTrainer):
        def checkpoint(self, out):
            return get_last_checkpoint(out)

    fresh, resuming = (fl.simulate(task(), sites=3, rounds=2) for task in (WithTrainer, Resuming))
    assert resuming.model_digest == fresh.model_digest


def returning(source, *, states_weight=False):
    class Library(scripts.Script, evaluate=True):
        def train_data(self, site):
            return source

        evaluation_data = train_data

        def fit(self, model, data, training, seed):
            assert data is source
            return super().fit(model, DATA, training, seed)

        def evaluate(self, model, data):
            assert data is source
            return {"loss": 1.0}

    class Weighted(Library, site_weight=True):
        def site_weight(self, data):
            assert data is source
            return 30

    return Weighted() if states_weight else Library()


UNCOUNTABLE = {
    "path": "sites/a/data.yaml",
    "dictionary": {"train": DATA, "validation": DATA},
    "loaders": (DataLoader(DATA), DataLoader(DATA)),
    "lists": (["a", "b", "c"], [0, 1, 0]),
    "columns": list(DATA.tensors),
    "one-hot columns": [torch.ones(9, 3), torch.ones(9, 2)],
    "pairs": (DATA.tensors, DATA.tensors),
    "columns as lists": [[[0.5, 1.0]] * 9, [0] * 9],
    "frames": [pd.DataFrame({"x": range(9)}), pd.DataFrame({"x": range(3)})],
    "files of tables": ["sites/a/train.CSV"],
}


@pytest.mark.parametrize("source", UNCOUNTABLE.values(), ids=UNCOUNTABLE)
def test_a_length_that_is_no_count_is_refused_unless_the_task_states_its_weight(source):
    failure = answer(returning(source)).failure
    reason = failure.reason
    assert failure.cause is Cause.FAULT
    assert uncounted.TRAINING in reason
    assert "site_weight" in reason
    stated = answer(returning(source, states_weight=True))
    assert (stated.warnings, stated.num_examples) == ((), 30)
    assert (stated.release.protection, stated.release.rows) == ("plain", None)


@pytest.mark.parametrize("kind", ["path", "loaders"])
def test_such_data_cannot_weight_metrics(kind):
    with pytest.raises(RunError, match=uncounted.EVALUATION):
        warnings_of(returning(UNCOUNTABLE[kind], states_weight=True), 1)


def test_no_length_is_refused_where_records_are_hidden():
    source = UNCOUNTABLE["path"]
    with data_warnings.hiding_records(is_hidden=True):
        assert len(loaders.read(returning(source), Site("a"))) == len(source)


@pytest.mark.parametrize(("claimed", "shown"), [("masked", "unknown"), ("none", "")])
def test_the_egress_table_distinguishes_an_unknown_count_from_a_reply_without_rows(claimed, shown):
    entry = {"event": "reply", "time": "", "outcome": "sent", "rows": None, "claimed_protection": claimed}
    assert table_row(entry)[TABLE_COLUMNS.index("rows")] == shown


def test_a_path_object_needs_a_stated_weight():
    assert "has no length" in answer(returning(Path("data.yaml"))).failure.reason
    assert answer(returning(Path("data.yaml"), states_weight=True)).num_examples == 30


@pytest.mark.parametrize("source", [["a.png", "b.png"], [DATA[0], DATA[1]], DATA[:2], {0: DATA[0], 1: DATA[1]}])
def test_two_examples_are_counted(source):
    reply = answer(returning(source))
    assert (reply.warnings, reply.release.rows) == ((), 2)
