"""Custom strategies and tasks that exchange named vectors and scalars."""

import dataclasses

import numpy as np
import pytest

from fl import Digits
from fl.arrays import ArrayFile, Layout
from fl.errors import ConfigError, RunError, TaskError
from fl.journal import checkpoint
from fl.strategies import FedAvg, Variable
from fl.tasks import StrategyVariables, TrainingHook, current_site
from fl.updates.variables import layout_of
from simulations import Scenario, simulate


@dataclasses.dataclass(frozen=True, kw_only=True)
class Counting(FedAvg):
    weighting: str = "uniform"
    fault: str = ""

    def site_variables(self):
        return [
            Variable("offset", initial=0.25, read_only=True),
            Variable("by_examples", shape=(2,), clip=8),
            Variable("clipped", weighting=self.weighting, clip=1.5),
            Variable("like_model", shape="model"),
        ]

    def update_variables(self, values, result):
        faults = {"name": {"other": 1}, "shape": {"offset": [1, 2]}, "nan": {"offset": np.nan}}
        return faults[self.fault] if self.fault else {**result.means, "offset": values["offset"] + result.round}


@dataclasses.dataclass
class Replies(TrainingHook):
    variables: StrategyVariables

    def after_training(self, model, steps):
        number = current_site().partition_id
        self.variables.reply("by_examples", [number, self.variables["offset"]])
        self.variables.reply("clipped", number)
        self.variables.reply("like_model", {"1.bias": np.full(10, number / 4)})


class Replying(Digits):
    def strategy_hooks(self, variables):
        return [Replies(variables)]


def scenario(task=f"{__name__}:Replying", secagg=None, **options):
    tables = {
        "task": {"name": task, "network": "linear"},
        "run": {"rounds": 2},
        "strategy": {"name": f"{__name__}:Counting", **options},
        "population": {"sites": 3},
        "split": {"kind": "quantity"},
    }
    return Scenario.from_dict(tables | ({} if secagg is None else {"secagg": secagg}))


def values_of(directory):
    with ArrayFile(checkpoint.model_path(directory, 2).with_name(checkpoint.file_name(checkpoint.VARIABLES))) as file:
        return {name.removeprefix("__strategy__/"): array.copy() for name, array in file.arrays().items()}


def test_each_variable_is_averaged_with_its_own_weights_and_clip(tmp_path):
    state = simulate(scenario(), tmp_path / "run")

    sizes = [update.num_examples for _, update in sorted(state.rounds[2].landed.items())]
    mean, values = np.average([0, 1, 2], weights=sizes), values_of(tmp_path / "run")
    assert abs(mean - 1) > 0.01
    assert values["offset"] == 0.25 + 1 + 2
    assert values["by_examples"] == pytest.approx([mean, 0.25 + 1])
    assert values["clipped"] == pytest.approx((0 + 1 + 1.5) / 3)
    assert values["like_model/1.bias"] == pytest.approx([mean / 4] * 10)
    assert not values["like_model/1.weight"].any()


def test_masked_variables_have_the_same_means_and_count_clipped_elements(tmp_path):
    simulate(scenario(weighting="examples"), tmp_path / "plain")
    state = simulate(scenario(weighting="examples", secagg={}), tmp_path / "masked")

    for name, value in values_of(tmp_path / "plain").items():
        np.testing.assert_allclose(values_of(tmp_path / "masked")[name], value, atol=1e-5)
    assert state.rounds[2].sum.clipped == 1


@pytest.mark.parametrize(
    ("options", "cause"), [({"task": "digits"}, "would ignore them"), ({"secagg": {}}, "different weights")]
)
def test_variables_that_would_be_ignored_or_exposed_are_refused_before_the_run(tmp_path, options, cause):
    with pytest.raises(ConfigError, match=cause):
        scenario(**options).with_resolved_paths(tmp_path)


@pytest.mark.parametrize(("fault", "cause"), [("name", "does not declare"), ("shape", "shape"), ("nan", "NaN")])
def test_an_invalid_next_value_fails_the_run(tmp_path, fault, cause):
    with pytest.raises(RunError, match=f"round 1: strategy Counting: update_variables .*{cause}"):
        simulate(scenario(fault=fault), tmp_path / "run")


@pytest.fixture
def variables():
    declared, model = Counting().site_variables(), Layout((("w", (2,)),))
    layout = Layout(model.entries + layout_of(declared, model).entries)
    return StrategyVariables(declared, layout.split(np.zeros(layout.size, np.float32)))


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("offset", 1, "read-only"),
        ("other", 1, "does not send"),
        ("by_examples", 1, r"shape \(2,\)"),
        ("like_model", [1, 2], "names of shared tensors"),
        ("like_model", {"local": [1, 2]}, "names of shared tensors"),
    ],
)
def test_an_invalid_reply_is_refused(variables, name, value, cause):
    with pytest.raises(TaskError, match=cause):
        variables.reply(name, value)


def test_a_missing_reply_is_not_taken_for_zero(variables):
    with pytest.raises(TaskError, match="did not reply to the strategy variable by_examples"):
        variables.replies()


def test_clipping_does_not_hide_that_training_diverged(variables):
    assert variables.reply("by_examples", [np.inf, 9]).tolist() == [np.inf, 8]


@pytest.mark.parametrize("options", [{"name": "a/b"}, {"shape": (0,)}, {"weighting": "x"}, {"clip": 0.0}])
def test_an_invalid_declaration_is_refused(options):
    with pytest.raises(ConfigError, match="strategy variable"):
        Variable(**{"name": "x"} | options)
