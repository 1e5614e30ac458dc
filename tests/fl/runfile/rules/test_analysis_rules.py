"""A run file of an analysis is refused, with the reason, if a setting is unsupported or would be ignored."""

import dataclasses
import json

import pytest

from fl.aggregation.private import describe_guarantee, guaranteed_noisy_sites, terms_of
from fl.errors import ConfigError
from fl.runfile import RunConfig
from server.journals import validate_config
from tests.support.errors import raises_error

TASKS = {
    "glm": {"name": "glm", "target": "y", "classes": [0, 1], "columns": ["x"]},
    "cox": {"name": "cox", "time": "t", "event": "y", "columns": ["x"]},
    "gbdt": {"name": "gbdt", "target": "y", "classes": [0, 1], "columns": ["x"]},
    "kaplan_meier": {"name": "kaplan_meier", "time": "t", "event": "y", "step": 1, "until": 5},
    "custom": {"name": "lab:Fit"},
}
PRIVATE = {"privacy": {"epsilon": 4.0}, "secagg": {}}


def config_of(task, **tables):
    return RunConfig.from_dict({"task": TASKS[task], **({"analysis": {}} if task == "custom" else {}), **tables})


@pytest.mark.parametrize(
    ("task", "reason", "hint"),
    [
        ("glm", "invalidate its confidence intervals", "hidden = []"),
        ("cox", "not a sum over records", "kaplan_meier"),
        ("gbdt", "need exact histograms", "tabular"),
        ("custom", "nothing bounds one record's influence", "leave the table out"),
    ],
)
def test_privacy_is_refused_with_the_reason(task, reason, hint):
    with pytest.raises(ConfigError, match=rf"does not support \[privacy\]: .*{reason}") as raised:
        config_of(task, **PRIVATE)
    assert hint in raised.value.hint


@pytest.mark.parametrize(("spare", "answers"), [({}, 2), ({"spare_rounds": 0}, 1)])
def test_a_private_curve_has_the_whole_budget_and_allows_no_dropout(spare, answers):
    config = config_of("kaplan_meier", privacy={"epsilon": 4.0, **spare}, secagg={})
    terms = terms_of(config)
    assert (terms.epsilon, terms.answers, terms.limits) == (4.0, answers, {})
    assert describe_guarantee(config.to_dict()) == terms.in_words()
    assert guaranteed_noisy_sites(config, 10) == 7  # all but the 3 that may collude


@pytest.mark.parametrize(
    ("tables", "setting"),
    [
        ({"training": {"epochs": 1}}, r"\[training\]"),
        ({"strategy": {"name": "fedadam"}}, r"\[strategy\]"),
        ({"personalisation": {"method": "finetune"}}, r"\[personalisation\]"),
        ({"data": {}}, r"\[data\]"),
        ({"journal": {"keep_updates": True}}, r"\[journal\]"),
        ({"run": {"rounds": 10}}, "run.rounds"),
        ({"run": {"initial_model": "model.safetensors"}}, "run.initial_model"),
        ({"round": {"cohort": 0.5}}, "round.cohort"),
        ({"round": {"quorum": 2}}, "round.quorum"),
        ({"evaluation": {"centre_every": 1}}, "evaluation.centre_every"),
        ({"secagg": {"weight_cap": 100}}, "secagg.weight_cap"),
    ],
)
@pytest.mark.parametrize("task", ["gbdt", "custom"])
def test_an_ignored_setting_is_refused(task, tables, setting):
    with pytest.raises(ConfigError, match=f"^{setting} does not apply to the task"):
        config_of(task, **tables)


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"holdout": {"fraction": 0.2}}, "has no model to evaluate"),
        ({"privacy": {"epsilon": 1.0, "mode": "central"}}, 'does not support privacy.mode "central"'),
        ({"privacy": {"epsilon": 1.0, "protects": "site"}}, 'does not support privacy.protects "site"'),
        ({"privacy": {"epsilon": 1.0, "clip": 2.0}}, "privacy.clip does not apply"),
        ({"privacy": {"epsilon": 1.0}, "secagg": False}, r"needs \[secagg\]"),
    ],
)
def test_a_curve_refuses_what_it_cannot_do(tables, message):
    with pytest.raises(ConfigError, match=message):
        config_of("kaplan_meier", **tables)


@pytest.mark.parametrize("task", TASKS)
def test_a_stored_run_file_loads_again_unless_an_ignored_key_was_changed(task):
    config = config_of(task, **(PRIVATE if task == "kaplan_meier" else {}), round={"wait_s": 10.0})
    stored = json.loads(json.dumps(config.to_dict()))
    assert RunConfig.from_dict(stored) == config
    assert config.analysis_split() == ("hash" if task == "gbdt" else config.holdout.as_split())
    assert task == "gbdt" or config.holdout.is_empty
    with pytest.raises(ConfigError, match=r"run\.rounds does not apply"):
        dataclasses.replace(config, run=dataclasses.replace(config.run, rounds=3))


def test_a_task_that_trains_has_no_analysis_table():
    assert "analysis" not in RunConfig.from_dict({"task": {"name": "digits"}}).to_dict()
    with raises_error(ConfigError, "conflict", key="analysis", values=["digits"]):
        RunConfig.from_dict({"task": {"name": "digits"}, "analysis": {}})


def test_the_centre_checks_the_options_of_an_analysis_at_submission(tmp_path):
    with raises_error(ConfigError, "out_of_range", key="task.trees"):
        validate_config(RunConfig.from_dict({"task": TASKS["gbdt"] | {"trees": 0}}), tmp_path)
