"""The vectorised executor's fallbacks: sites that cannot be batched, and running out of memory."""

from __future__ import annotations

import dataclasses
import logging
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from fl.errors import TaskError
from fl.protocol.port import Request
from fl.tasks import Site, TrainingConfig
from simulations.engine.vectorised.batch import Batch
from simulations.engine.vectorised.executor import TOLERANCE
from simulations.engine.vectorised.program import Kernels, Parameters, program_for
from simulations.engine.work import SimulatedJob
from tests.support import made_up
from tests.support.made_up import CPU, Counting, MadeUp, OneIsHuge, alone, distance, kept, same_metrics, vector

TRAINING = TrainingConfig(epochs=2, batch_size=5, device="cpu")


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Dropout(0.3), nn.Linear(8, 3))


def linear() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


class ByValue(nn.Module):
    """A model with data-dependent Python control flow, which differs between sites."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(6, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.layer(x if x.sum() > 0 else -x)
        return y


@dataclasses.dataclass(frozen=True)
class Uneven(MadeUp):
    """The third site has no data, and the fourth has wider images than the others."""

    def train_data(self, site: Site) -> TensorDataset:
        if site.partition_id == 2:
            raise TaskError("nothing here")
        if site.partition_id == 3:
            return TensorDataset(torch.zeros(4, 7), torch.zeros(4, dtype=torch.int64))
        return super().train_data(site)


def test_the_result_does_not_depend_on_the_width() -> None:
    task = MadeUp(make=mlp)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    one, *others = (kept(made_up.side_by_side(task, TRAINING, width=width).execute(jobs, model)) for width in (1, 2, 5))
    for other in others:
        assert distance(other, one) < TOLERANCE


def test_repeated_training_is_bit_identical() -> None:
    task = MadeUp(make=mlp)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    executor = made_up.side_by_side(task, TRAINING, width=2)
    first, second = (kept(executor.execute(jobs, model)) for _ in range(2))
    assert distance(first, second) == 0


def test_a_site_that_cannot_be_batched_is_trained_sequentially() -> None:
    task = Uneven(make=mlp)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    mine = kept(made_up.side_by_side(task, TRAINING).execute(jobs, model))
    theirs = kept(alone(task, TRAINING).execute(jobs, model))
    assert [reply.failure for reply in mine] == [reply.failure for reply in theirs]
    assert [reply.failure is None for reply in mine] == [True, True, False, False, True]
    working = [0, 1, 4]
    assert distance([mine[i] for i in working], [theirs[i] for i in working]) < TOLERANCE


def test_python_control_flow_falls_back_to_sequential_and_logs_the_reason(
    caplog: pytest.LogCaptureFixture,
) -> None:
    task = MadeUp(make=ByValue)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    executor = made_up.side_by_side(task, TRAINING)
    with caplog.at_level(logging.WARNING):
        mine = kept(executor.execute(jobs, model))
        kept(executor.execute(jobs, model))
    assert distance(mine, kept(alone(task, TRAINING).execute(jobs, model))) == 0
    assert executor.problem
    (line,) = [record.getMessage() for record in caplog.records if "cannot vectorise" in record.getMessage()]
    assert "data-dependent control flow" in line


@dataclasses.dataclass(frozen=True)
class Smooth(MadeUp):
    """A custom loss, which takes a different code path from cross entropy."""

    def loss(self, model: nn.Module, inputs: Any, targets: Any) -> torch.Tensor:
        return functional.cross_entropy(model(inputs), targets, label_smoothing=0.1)

    def weighted_loss(self, model: nn.Module, inputs: Any, targets: Any, weights: torch.Tensor) -> torch.Tensor:
        losses = functional.cross_entropy(model(inputs), targets, label_smoothing=0.1, reduction="none")
        return (losses * weights[targets]).mean()


@pytest.mark.parametrize("of", [MadeUp, Smooth, Counting])
@pytest.mark.parametrize(
    "special",
    [
        {"class_weights": (0.4, 1.0, 7.5)},
        {"max_gradient_norm": 0.3},
        {"max_gradient_norm": 0.3, "proximal_mu": 0.5, "class_weights": (1.0, 0.0, 3.0)},
        {"max_gradient_norm": 0.3, "momentum": 0.0},
        {"max_gradient_norm": 0.3, "optimiser": "adam", "class_weights": (0.4, 1.0, 7.5)},
    ],
)
def test_class_weights_and_gradient_clipping_match_sequential_training(
    of: type[MadeUp], special: dict[str, Any]
) -> None:
    task, training = of(make=mlp if of is MadeUp else linear), dataclasses.replace(TRAINING, **special)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    executor = made_up.side_by_side(task, training)
    mine, theirs = kept(executor.execute(jobs, model)), kept(alone(task, training).execute(jobs, model))
    assert executor.problem is None
    assert distance(mine, theirs) < TOLERANCE
    same_metrics(mine, theirs)
    usual = kept(alone(task, TRAINING).execute(jobs, model))
    assert distance(theirs, usual) > 0.01  # else it would show nothing


@pytest.mark.parametrize("weights", [(1.0, 2.0), "balanced"])
def test_weights_that_cannot_be_used_are_refused_by_each_site(weights: Any) -> None:
    training = dataclasses.replace(TRAINING, class_weights=weights)
    task = MadeUp(make=mlp)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    for reply in kept(made_up.side_by_side(task, training).execute(jobs, model)):
        assert reply.failure
        assert "training.class_weights" in reply.failure.reason


def test_a_rounds_learning_rate_and_class_weights_are_applied() -> None:
    task = MadeUp(make=mlp)
    options: dict[str, Any] = {"learning_rate": 0.002, "class_weights": (0.4, 1.0, 7.5)}
    model, jobs = made_up.start_of(task), made_up.jobs_of(task, **options)
    balanced = dataclasses.replace(TRAINING, class_weights="balanced")
    mine = kept(made_up.side_by_side(task, balanced).execute(jobs, model))
    assert distance(mine, kept(alone(task, balanced).execute(jobs, model))) < TOLERANCE
    as_written = dataclasses.replace(TRAINING, **options)
    assert distance(mine, kept(alone(task, as_written).execute(made_up.jobs_of(task), model))) < TOLERANCE


def test_custom_metrics_are_computed_per_site() -> None:
    task = Counting(make=mlp)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    mine = kept(made_up.side_by_side(task, TRAINING).execute(jobs, model))
    same_metrics(mine, kept(alone(task, TRAINING).execute(jobs, model)))
    assert set(mine[0].metrics) == {"ones", "loss"}


def test_a_diverging_site_is_reported_as_it_is_and_harms_no_other() -> None:
    task = OneIsHuge(make=lambda: nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3)))
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    mine = kept(made_up.side_by_side(task, TRAINING).execute(jobs, model))
    theirs = kept(alone(task, TRAINING).execute(jobs, model))
    assert not np.isfinite(vector(mine[1])).all()
    assert distance([mine[i] for i in (0, 2, 3, 4)], [theirs[i] for i in (0, 2, 3, 4)]) < TOLERANCE


class Small(Kernels):
    """Kernels on a device with memory for two sites; raises torch's out-of-memory error beyond that."""

    refused = 0

    def gradients(self, parameters: Parameters, batch: Batch) -> Any:
        if parameters.count > 2:
            Small.refused += 1
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
        return super().gradients(parameters, batch)


def test_out_of_memory_reduces_the_width_and_loses_no_site(caplog: pytest.LogCaptureFixture) -> None:
    task = MadeUp(make=mlp)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    executor = made_up.side_by_side(task, TRAINING, width=5, of=Small(mlp(), CPU))
    Small.refused = 0
    with caplog.at_level(logging.WARNING):
        mine = kept(executor.execute(jobs, model))
    assert (Small.refused, executor.width) == (1, 2)
    assert distance(mine, kept(made_up.side_by_side(task, TRAINING, width=2).execute(jobs, model))) == 0
    assert "out of memory on the GPU; reducing the width to 2 sites" in caplog.text
    kept(executor.execute(jobs, model))
    assert Small.refused == 1  # it stays with what worked


def test_evaluation_matches_the_sequential_executor() -> None:
    task = MadeUp(make=mlp)
    model = made_up.start_of(task)
    request = Request(phase="evaluate", round=1, attempt=1, seed=7)
    jobs = [SimulatedJob(Site(f"site-{number}", partition_id=number), request) for number in range(3)]
    mine = kept(made_up.side_by_side(task, TRAINING).execute(jobs, model))
    assert [dict(reply.metrics) for reply in mine] == [
        dict(reply.metrics) for reply in alone(task, TRAINING).execute(jobs, model)
    ]


@pytest.mark.gpu
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_vectorised_training_on_a_gpu_matches_sequential(precision: Any) -> None:
    task = MadeUp(make=lambda: nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3)))
    training = TrainingConfig(epochs=4, batch_size=5, device="cuda", precision=precision)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    program, why = program_for(task, training, torch.device("cuda"))
    assert program, why
    program.compile()
    executor = made_up.side_by_side(task, training, of=program)
    theirs = kept(alone(task, training).execute(jobs, model))
    for _ in range(2):  # the second time the graphs are there
        mine = kept(executor.execute(jobs, model))
        assert distance(mine, theirs) < (TOLERANCE if precision == "float32" else 4 * 2**-8)
