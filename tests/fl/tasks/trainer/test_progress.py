"""The fraction done that the built-in trainer and a task's own code report."""

import threading

import numpy as np
import pytest
import torch

import fl
from fl import disclosure
from fl.errors import TaskError
from fl.system.current_task import task_progress
from fl.tasks.interface.personalisation import PersonalisationConfig
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.personalisation import site as personalised
from fl.tasks.trainer import loop
from tests.fl.tasks.trainer.test_data_parallel import SITE, TRAINING, Small, train


@pytest.fixture
def percents():
    reported = []
    with task_progress.sent_to(reported.append):
        yield reported


def arrays_task():
    data = np.ones((20, 4), np.float32), np.arange(20) % 3
    return fl.Task.from_datasets(lambda: torch.nn.Linear(4, 3), lambda site: data, lambda site: data)


def lightning_task():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 3)

        def training_step(self, batch, index):
            return torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    return fl.Task.from_datasets(Module, Small(20).train_data, Small(20).train_data)


@pytest.mark.parametrize(
    "make",
    [
        lambda: Small(20),
        lambda: Small(12, has_loader=True),
        arrays_task,
        pytest.param(lightning_task, marks=pytest.mark.extended),
    ],
)
def test_two_epochs_of_two_batches_report_quarters_and_an_evaluation_halves(make, percents):
    task = make()
    train(task, 1)
    assert percents == [25, 50, 75, 100]
    percents.clear()
    loop.evaluate_at_site(task, loop.initial_arrays(task, 1), SITE, TRAINING)
    assert percents == [50, 100]


def test_only_one_of_several_ranks_reports(tmp_path):
    path = tmp_path / "percents"
    with path.open("ab", buffering=0) as file, task_progress.sent_to(lambda percent: file.write(bytes([percent]))):
        train(Small(20), 2)
    assert list(path.read_bytes()) == [25, 50, 75, 100]


def test_dittos_two_trainings_share_the_request_by_their_epochs(percents):
    task = Small(10)
    training = TrainingConfig(device="cpu", personalisation=PersonalisationConfig(method="ditto", epochs=3))
    personalised.train(task, loop.initial_arrays(task, 1), fl.Site("lyon"), training, seed=1)
    assert percents == [25, 50, 75, 100]


def test_an_own_fit_reports_any_kind_of_number_from_any_thread(percents):
    class Own(Small):
        def fit(self, model, data, training, seed):
            for fraction in (0, 0.001, 0.29, np.float32(0.7), torch.tensor(0.9), 1 + 1e-9):
                thread = threading.Thread(target=fl.report_progress, args=[fraction])
                thread.start()
                thread.join()
            return {"loss": 0.0}

    train(Own(), 1)
    assert percents == [0, 29, 70, 90, 100]


@pytest.mark.parametrize("value", [-0.5, 57, 10**400, float("nan"), "0.5", None, True, [0.5], torch.ones(2)], ids=type)
def test_a_bad_fraction_is_refused_outside_a_site_too_and_is_not_told_to_the_centre(value):
    with pytest.raises(TaskError, match="from 0 to 1, but got") as caught:
        fl.report_progress(value)
    expected = "fl.report_progress needs a number from 0 to 1; pass the steps done divided by all steps"
    assert disclosure.public(caught.value) == expected
