"""Persistent integer and Boolean buffers are shared as the rounded weighted mean."""

import pytest
import safetensors.torch
import torch
from torch import nn

import fl
from fl.errors import RunError
from fl.journal.checkpoint import model_path
from fl.tasks.trainer import parameters
from fl.tasks.trainer.loop import initial_arrays
from tests.support.habits import rows

SIZES = {"a": 320, "b": 96, "c": 32}
STEPS_PER_ROUND = round((320 * 10 + 96 * 3 + 32 * 1) / 448)  # 7.86, for batches of 32


class FadingIn(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("reached", torch.zeros(3, dtype=torch.bool))
        self.register_buffer("prime", torch.tensor(2**31 - 1))

    def forward(self, inputs):
        if self.training:
            self.steps += 1
            self.reached |= self.steps >= torch.tensor([1, 10, 1000])
        return super().forward(inputs) * (self.steps / 10).clamp(max=1)


def final_model(result):
    return model_path(result.directory, result.committed_rounds)


def task_of(model=FadingIn):
    train = {name: rows(name, count=count) for name, count in SIZES.items()}
    return fl.Task.from_datasets(model, train, {name: rows(name, "test") for name in SIZES})


@pytest.mark.parametrize(
    "overrides",
    [
        {},
        {"secagg": {}},
        {"strategy.name": "fedadam"},
        {"strategy.name": "scaffold", "run.site_state": True},
        {"run.keep_loaded": False},
    ],
    ids=str,
)
def test_a_counter_advances_by_the_weighted_mean_of_the_steps(overrides):
    result = fl.simulate(task_of(), rounds=3, overrides=overrides)
    is_uniform = "scaffold" in overrides.values()
    model = result.model()
    assert model.steps == 3 * (round((10 + 3 + 1) / 3) if is_uniform else STEPS_PER_ROUND)
    assert (model.reached.tolist(), model.prime) == ([True, True, False], 2**31 - 1)
    stored = safetensors.torch.load_file(final_model(result))
    assert (stored["steps"], stored["reached"].tolist()) == (model.steps, [1, 1, 0])
    assert result.metrics["accuracy"] > 0.8
    assert not result.warnings


def test_a_checkpoints_counter_continues(tmp_path):
    (pretrained := FadingIn()).steps.fill_(100)
    torch.save({name: it for name, it in pretrained.state_dict().items() if name != "prime"}, tmp_path / "start.pt")
    result = fl.simulate(task_of(), rounds=1, overrides={"run.initial_model": str(tmp_path / "start.pt")})
    assert safetensors.torch.load_file(final_model(result))["steps"] == 100 + STEPS_PER_ROUND


def test_a_model_file_without_the_buffers_loads_but_cannot_be_trained_further(tmp_path):
    weights = {"weight": torch.ones(2, 6), "bias": torch.zeros(2)}
    safetensors.torch.save_file(weights, path := tmp_path / "model.safetensors")
    model = parameters.load_model(task_of(), path)
    assert (model.weight.sum(), model.steps) == (12, 0)
    with pytest.raises(RunError, match="training changed steps"):
        fl.simulate(task_of(), rounds=1, overrides={"run.initial_model": str(path)})


def test_a_change_that_float32_cannot_hold_is_refused():
    class Hashing(FadingIn):
        def forward(self, inputs):
            self.prime -= 1
            return super().forward(inputs)

    with pytest.raises(RunError, match="training changed prime"):
        fl.simulate(task_of(Hashing), rounds=1)


def test_the_batch_counter_of_a_normalisation_stays_at_the_site():
    arrays = initial_arrays(task_of(lambda: nn.BatchNorm1d(6)), 0)
    assert list(arrays) == ["weight", "bias", "running_mean", "running_var"]
