"""Hints for wrong keys, and American spellings, in every kind of configuration file."""

from __future__ import annotations

import dataclasses
import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from edge.fleet.config import Fleet
from edge.site_file import SiteFile
from fl.config import keys_of, load, unknown
from fl.config.key_matching import SYNONYMS
from fl.config.spelling import british
from fl.errors import ConfigError
from fl.metrics import pooled
from fl.policy.loader import Policy
from fl.runfile import RunConfig, options, raw_tables
from fl.runfile.written import written_of
from fl.strategies import registry as strategies
from fl.tasks import registry as tasks
from fl.tasks.interface.training import TrainingConfig
from server.commands.pipeline import pipeline_files
from server.settings.gate import Gate
from server.settings.pipeline import PipelineConfig
from server.settings.server import ServerConfig
from simulations import sources
from simulations.scenario import Scenario
from tests.support.errors import raises_error

DIGITS = {"task": {"name": "digits"}}

BRITISH = """
[task]
name = "digits"
normalisation = "batch"
centred = true
[training]
optimiser = "adam"
[personalisation]
method = "ditto"
[evaluation]
centre_every = 2
"""


def american(text: str) -> str:
    for one, other in (("isation", "ization"), ("ise", "ize"), ("centred", "centered"), ("centre", "center")):
        text = text.replace(one, other)
    return text


def validate(cls: Any, tables: dict[str, Any]) -> None:
    loaded = cls.from_dict(tables)
    config = getattr(loaded, "config", loaded)
    tasks.create(config.task["name"], options(config.task))
    strategies.create(config.strategy["name"], options(config.strategy))


def hint_for(settings: dict[str, Any], cls: Any = RunConfig) -> str:
    with pytest.raises(ConfigError, match="unknown") as caught:
        validate(cls, raw_tables.overridden(RunConfig, DIGITS, settings))
    return str(caught.value.hint)


# ---- hints ----


@pytest.mark.parametrize("cls", [RunConfig, Scenario])
@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("training.lr", "training.learning_rate"),
        ("training.learning-rate", "training.learning_rate"),
        ("training.local_epochs", "training.epochs"),
        ("training.max_grad_norm", "training.max_gradient_norm"),
        ("privacy.max_grad_norm", "privacy.clip"),
        ("personalisation.lr", "personalisation.learning_rate"),
        ("round.fraction_fit", "round.cohort"),
        ("strategy.fraction_fit", "round.cohort"),
        ("strategy.min_fit_clients", "round.quorum"),
        ("strategy.lr", "training.learning_rate"),
        ("rounds", "run.rounds"),
        ("run.round", "run.rounds"),
        ("num-server-rounds", "run.rounds"),
        ("training.num_rounds", "run.rounds"),
        ("task.rounds", "run.rounds"),
        ("task.batch_size", "training.batch_size"),
        ("run.num_clients", "population.sites"),
        ("run.optimizer", "training.optimiser"),
        ("run.proximal_mu", "training.proximal_mu"),
        ("run.keep_best", "journal.keep_best"),
        ("training.hidden", "task.hidden"),
        ("training.strategy", "strategy"),
        ("run.quorum", "round.quorum"),
        ("run.min_cell", "analysis.min_cell"),
        ("rounds.cohort", "round"),
        ("trainig.epochs", "training"),
    ],
)
def test_a_synonym_or_a_misplaced_key_names_the_right_key(cls, written, meant):
    assert hint_for({written: 1}, cls) == f"did you mean {meant}?"


def test_a_scenario_also_looks_in_its_own_tables():
    assert hint_for({"population.alpha": 1}, Scenario) == "did you mean split.alpha?"
    assert hint_for({"population.rounds": 1}, Scenario) == "did you mean run.rounds?"
    assert hint_for({"device.name": "phone"}, Scenario) == "did you mean devices?"


def test_every_synonym_points_to_a_key_that_exists():
    keys = {*keys_of(RunConfig), *keys_of(Scenario), *keys_of(strategies.STRATEGIES["fedadam"], "strategy")}
    assert set(SYNONYMS) <= keys


@pytest.mark.parametrize("method", keys_of(RunConfig)["personalisation.method"])
def test_a_personalisation_method_is_not_a_strategy(method):
    assert f'personalisation.method = "{method}"' in hint_for({"strategy.name": method})


def test_a_synonym_names_an_option_of_the_strategy_if_it_has_one():
    assert hint_for({"strategy.proximal_mu": 0.1}) == "did you mean training.proximal_mu?"
    assert hint_for({"strategy": {"name": "fedprox", "mu": 0.1}}) == "did you mean strategy.proximal_mu?"
    assert hint_for({"strategy": {"name": "fedadam", "eta": 0.1}}) == "did you mean strategy.server_learning_rate?"


@pytest.mark.parametrize(
    "settings", [{"round.max_clients": 1}, {"training.dropout_rate": 1}, {"zebra": 1}, {"strategy.name": "fednova"}]
)
def test_nothing_is_suggested_if_nothing_is_similar(settings):
    assert hint_for(settings).startswith("known: ")


@pytest.mark.parametrize("cls", [RunConfig, Scenario])
@pytest.mark.parametrize(
    "key",
    ["training.metric", "training.personalise", "run.metrics", "simulations", "measures", "run.question", "zebra"],
)
def test_internal_keys_are_neither_suggested_nor_listed(cls, key):
    hint = hint_for({key: 1}, cls)
    for internal in ("training.metrics", "training.personalisation", "simulation", "measure", "config", "defaulted"):
        assert internal not in hint


def test_other_files_name_the_right_table_but_no_key_of_a_run_file():
    for read, tables, hint in (
        (Policy.from_tables, {"data": {"min_sites": 3}}, "did you mean secagg.min_sites?"),
        (Policy.from_tables, {"data": {"lr": 3}}, "known: data."),
        (lambda it: load(ServerConfig, it), {"token_hours": 3}, "did you mean enrolment.token_hours?"),
        (lambda it: load(Fleet, it), {"soak_s": 3}, "did you mean rollout.soak_s"),
    ):
        with raises_error(ConfigError, "unknown_key") as caught:
            read(tables)
        assert caught.value.hint.startswith(hint)


def test_a_name_in_another_case_is_suggested_but_a_custom_metric_may_have_it():
    assert unknown("value", "SGD", ["sgd", "adam"]).hint == "did you mean sgd?"
    pooled.check(["AUROC", "dice_f1"], {"name": "mine:Task"})


def test_an_existing_file_of_another_type_is_not_an_unknown_scenario(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("d.yaml").write_text("task:\n  name: digits\n")
    with pytest.raises(ConfigError, match=r"d\.yaml is not a TOML file"):
        sources.find("d.yaml")


# ---- American spellings ----


@pytest.mark.parametrize("cls", [RunConfig, Scenario])
def test_both_spellings_of_a_run_file_are_stored_as_the_same_text(cls):
    text = BRITISH + '[engine]\nmode = "vectorised"\n'
    one, other = (cls.from_dict(tomllib.loads(it)) for it in (text, american(text)))
    assert json.dumps(one.to_dict()) == json.dumps(other.to_dict())


def test_the_keys_that_a_file_has_written_are_remembered_in_british_spelling():
    one, other = (written_of(RunConfig.from_dict(tomllib.loads(it))) for it in (BRITISH, american(BRITISH)))
    assert one == other


def test_the_constructor_converts_the_options_of_a_built_in_task():
    assert RunConfig(task={"name": "digits", "centered": True}).task == {"name": "digits", "centred": True}


@pytest.mark.parametrize("in_file", [str, american])
@pytest.mark.parametrize("in_override", [str, american])
def test_an_override_replaces_the_key_in_either_spelling(in_file, in_override):
    tables = tomllib.loads(in_file(BRITISH))
    settings = raw_tables.settings(
        [in_override(it) for it in ("training.optimiser=adamw", "task.centred=false", "personalisation=none")]
    )
    config = RunConfig.from_dict(raw_tables.overridden(RunConfig, tables, settings))
    assert (config.training.optimiser, config.task["centred"], config.personalisation) == ("adamw", False, None)
    assert Scenario.from_dict(tables).changed(settings).config == config


def test_a_sweep_has_the_same_runs_in_either_spelling():
    text = f"""{BRITISH}[sweep]
        training.optimiser = ["sgd", "adam"]
        "task.centred" = [true, false]
        "engine.mode" = ["vectorised"]
        evaluation = [{{ centre_every = 1 }}]"""
    one, other = (Scenario.from_dict(tomllib.loads(it)) for it in (text, american(text)))
    assert one.to_dict() == other.to_dict()
    assert one.variants() == other.variants()


@pytest.mark.parametrize(
    "read",
    [
        lambda it: RunConfig.from_dict({**DIGITS, "training": {key.partition(".")[2]: "sgd" for key in it}}),
        lambda it: raw_tables.overridden(RunConfig, DIGITS, dict.fromkeys(it, "sgd")),
        lambda it: Scenario.from_dict(DIGITS).changed(dict.fromkeys(it, "sgd")),
        lambda it: Scenario.from_dict({**DIGITS, "sweep": {key: ["sgd"] for key in it}}),
    ],
)
def test_both_spellings_of_one_key_are_an_error_that_names_both(read):
    with raises_error(ConfigError, "duplicate", key="training.optimiser") as caught:
        read(["training.optimizer", "training.optimiser"])
    assert "training.optimizer and training.optimiser" in caught.value.message


def test_the_names_of_a_user_are_kept():
    own = {"optimizer": "x", "color": 1, "center": "a", "centre": "b", "normalization": "vectorized"}
    tables = {
        "task": {"name": "mine:Task", **own},
        "strategy": {"name": "flwr.serverapp.strategy:FedAvg", **own},
        "run": {"name": "center", "dataset": "center"},
        "round": {"sites": ["center"]},
        "evaluation": {"directions": {"color": "lower"}},
    }
    stored = Scenario.from_dict(tables).changed({"task.centered": 1}).to_dict()
    assert stored["task"] == {**tables["task"], "centered": 1}
    assert all(stored[name].items() >= tables[name].items() for name in tables)
    table = {"name": "tabular", "columns": ["center"], "target": "color", "categories": {"center": ["centered"]}}
    assert RunConfig.from_dict({"task": table}).task == table
    changed = raw_tables.overridden(RunConfig, {"task": table}, {"task.categories.center": ["color"]})
    assert changed["task"]["categories"] == {"center": ["color"]}


def test_an_override_or_a_sweep_that_selects_a_custom_task_keeps_its_options():
    settings = {"task.center": 1, "task.name": "mine:Task"}
    expected = {"name": "mine:Task", "center": 1}
    assert raw_tables.overridden(RunConfig, DIGITS, settings)["task"] == expected
    assert Scenario.from_dict(DIGITS).changed(settings).config.task == expected
    swept = Scenario.from_dict({**DIGITS, "sweep": {key: [value] for key, value in settings.items()}})
    assert swept.variants()[0].scenario.config.task == expected


def test_a_custom_class_and_a_message_to_a_site_accept_one_spelling():
    custom = dataclasses.make_dataclass("Custom", [("optimiser", str, "")])
    for cls, table in ((custom, "task"), (TrainingConfig, "training")):
        with raises_error(ConfigError, "unknown_key", key=f"{table}.optimizer"):
            load(cls, {"optimizer": "sgd"}, table=table)
    with raises_error(ConfigError, "unknown_key", key="analyzes"):
        Policy.from_tables({"analyzes": {}})


def test_every_british_option_of_a_built_in_task_or_strategy_is_listed():
    classes = [(tasks.import_class(path), "task") for path in tasks.BUILT_IN.values()]
    classes += [(cls, "strategy") for cls in strategies.STRATEGIES.values()]
    names = {name for it in classes for key, values in keys_of(*it).items() for name in (key, *map(str, values))}
    found = {name for name in names if american(name) != name and british(american(name)) == name}
    assert found == raw_tables._TASK_KEYS.keys() - {"task"}


@pytest.mark.parametrize("cls", [RunConfig, Scenario, ServerConfig, Fleet, Gate, PipelineConfig, Policy, SiteFile])
def test_no_key_is_itself_an_american_spelling(cls):
    assert [key for key in keys_of(cls) if british(key) != key] == []


def test_the_other_files_accept_american_spellings():
    bounds = {"color": {"at_least": 0.5}}
    assert Gate.from_dict({"center": bounds}).to_dict() == {"centre": bounds}
    assert load(ServerConfig, {"addresses": ["a:1"], "enrollment": {"token_hours": 3}}).enrolment.token_hours == 3
    with raises_error(ConfigError, "unknown_key", key="centre.zebra"):
        load(Fleet, {"center": {"zebra": 1}})


def test_a_pipeline_is_sent_and_stored_in_british_spelling(tmp_path):
    gate = "[centre.accuracy]\nat_least = 0.5\n"
    found, stored = [], []
    for name, spell in (("one", str), ("other", american)):
        (directory := tmp_path / name).mkdir()
        (directory / "nightly.toml").write_text('run = "run.toml"\ngate = "gate.toml"\n')
        (directory / "run.toml").write_text(spell(BRITISH))
        (directory / "gate.toml").write_text(spell(gate))
        found.append(pipeline_files.read(directory))
        inline = {"run": tomllib.loads(spell(BRITISH)), "gate": tomllib.loads(spell(gate))}
        stored.append(PipelineConfig.from_dict(inline).to_json())
    assert [it.problems for it in found] == [[], []]
    assert found[0].definitions == found[1].definitions
    assert stored[0] == stored[1]
