"""The ``[privacy]`` table of a run file."""

from __future__ import annotations

import pytest

from fl.errors import ConfigError
from fl.runfile import PrivacySection, RunConfig, SecAggSection
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee

DIGITS = {"task": {"name": "digits"}, "secagg": {}}


def test_only_epsilon_is_required():
    section = RunConfig.from_dict({**DIGITS, "privacy": {"epsilon": 4}}).privacy
    assert (section.epsilon, section.delta, section.protects, section.mode) == (4.0, 1e-5, "record", "distributed")
    assert section.metric_limits == {"clipped_loss": 5.0, "accuracy": 1.0}
    with raises_error(ConfigError, "missing_key", key="privacy.epsilon"):
        RunConfig.from_dict({**DIGITS, "privacy": {}})


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"epsilon": 0}, r"privacy.epsilon is 0.0, must be above 0"),
        ({"epsilon": 51}, r"privacy.epsilon is 51.0, must be at most 50"),
        ({"epsilon": 4, "delta": 0.01}, r"privacy.delta is 0.01, must be at most 0.001"),
        ({"epsilon": 4, "clip": 0}, r"privacy.clip is 0.0, must be above 0"),
        ({"epsilon": 4, "mode": "shared"}, r"privacy.mode is 'shared', which is not an allowed value"),
        ({"epsilon": 4, "spare_rounds": -1}, r"privacy.spare_rounds is -1, must be at least 0"),
        (
            {"epsilon": 4, "metric_limits": {"clipped_loss": "5"}},
            r"privacy.metric_limits.clipped_loss is '5', must be a number",
        ),
        (
            {"epsilon": 4, "metric_limits": {"clipped_loss": 0}},
            r"privacy.metric_limits.clipped_loss is 0, must be above 0",
        ),
        ({"epsilon": 4, "noise": 1}, r"unknown key privacy.noise"),
    ],
)
def test_invalid_values_are_refused_with_their_key(table, message):
    with pytest.raises(ConfigError, match=message):
        RunConfig.from_dict({**DIGITS, "privacy": table})


TABLE = {"name": "tabular", "target": "y", "columns": ["x"], "classes": [0, 1], "scale": {"x": [0, 1]}}


def load(task=TABLE, privacy=(), **tables):
    return RunConfig.from_dict({"task": task, "secagg": {}, "privacy": {"epsilon": 4, **dict(privacy)}, **tables})


def steps(config):
    return config.run.rounds, config.strategy, config.training.learning_rate, config.privacy.clip


@pytest.mark.parametrize(
    ("task", "rate", "clip"),
    [
        (TABLE, 0.025, 4),
        ({"name": "own:Task"}, 0.025, 4),
        ({**TABLE, "hidden": []}, 0.05, 1),
        ({"name": "digits", "network": "linear"}, 0.05, 1),
        ({"name": "digits"}, 0.01, 4),
    ],
)
def test_a_private_run_has_its_own_defaults_which_the_journal_stores(task, rate, clip):
    config = load(task)
    assert steps(config) == (100, {"name": "fedadam", "server_learning_rate": rate}, 1, clip)
    assert config.task == task
    assert RunConfig.from_dict(config.to_dict()) == config


def test_one_written_key_keeps_the_other_tuned_defaults_or_is_refused():
    tuned = {"name": "fedavgm", "server_learning_rate": 0.125}
    assert steps(load(strategy={"name": "fedavgm"}, run={"rounds": 7})) == (7, tuned, 1, 4)
    with pytest.raises(ConfigError, match=r"no default for strategy\.name and privacy\.clip"):
        load(training={"learning_rate": 0.02})
    assert steps(load(privacy={"clip": 0.5}))[2:] == (1, 0.5)


def test_other_runs_and_the_journals_of_earlier_releases_keep_the_general_defaults():
    general = (10, {"name": "fedavg"}, 0.05, 0.5)
    constructed = RunConfig(task=TABLE, secagg=SecAggSection(), privacy=PrivacySection(epsilon=4.0))
    assert steps(constructed) == steps(RunConfig.from_dict(constructed.to_dict())) == general
    assert steps(load(privacy={"protects": "site"})) == steps(load(measure={"question": "statistics"})) == general
    assert RunConfig.from_dict({"task": TABLE}) == RunConfig(task=TABLE).as_new_run()


def test_a_private_regression_does_not_ask_for_accuracy():
    regression = {**TABLE, "classes": []}
    assert load(regression).privacy.metric_limits == {"clipped_loss": 5.0}
    assert load(regression, {"metric_limits": {"mae": 9.0}}).privacy.metric_limits == {"mae": 9.0}


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"run": 3}, "run is 3, must be a table"),
        ({"training": []}, r"training is \[\], must be a table"),
        ({"training": {"class_weights": "balanced"}}, "depend on the number of records per class"),
        ({"evaluation": {"metrics": ["auroc", "auprc"]}}, "names auprc with"),
        ({"evaluation": {"metrics": ["auroc"]}, "privacy": {"protects": "site"}}, "only the centre evaluates"),
        ({"evaluation": {"metrics": ["auroc"]}, "task": {"name": "digits"}}, "needs two classes"),
        ({"training": {"class_weights": [1, 2]}, "task": {"name": "digits"}}, "2 weights, but the task has 10"),
    ],
)
def test_invalid_settings_of_a_private_run_are_refused(tables, message):
    with pytest.raises(ConfigError, match=message):
        load(**tables)
