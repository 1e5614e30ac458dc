"""Every key of a run file or scenario either has an effect, is refused, or gives a warning."""

import dataclasses
import typing

import pytest

from fl.config import DOCUMENTED_KEYS, type_hints
from fl.runfile import RunConfig
from fl.runfile import ineffective_keys as run_effects
from fl.strategies.registry import STRATEGIES
from fl.tasks import registry
from server.commands.run.run_check import check
from simulations import Scenario, effects, simulate
from simulations.engine.worker_spec import create_task
from simulations.scenario import shipped
from simulations.sources import settings
from simulations.world.simulated import build

BASE = {"task": {"name": "digits", "network": "linear"}, "run": {"rounds": 2}, "population": {"sites": 3}}
PRIVATE = "privacy.epsilon=3 privacy.mode=local"
TABULAR = "task={name='tabular',columns=['a'],target='y',classes=[0,1]}"

SIMULATED = [
    ("split.kind=iid", "split.alpha=0.1"),
    ("split.kind=iid", "split.alpha=0.5"),
    ("split.kind=dirichlet", "split.exponent=3"),
    ("split.kind=quantity", "split.labels_per_site=5"),
    ("population.examples=40", "split.kind=dirichlet"),
    ("", "population.seed=7"),
    ("", "task.hidden=8"),
    ("", "run.dataset=heart"),
    ("", "round.deadline_s=0.001"),
    ("", "round.over_selection=0.5"),
    ("", "round.count_late=true"),
    ("", "faults.jitter=0.5"),
    ("devices=[{name='phone',availability='always'}]", "faults.straggler_factor=9"),
    ("training.optimiser=adam training.learning_rate=0.001", "training.momentum=0"),
    ("strategy.name=fedprox", "training.proximal_mu=5"),
    ("run.rounds=1", "training.schedule=cosine"),
    ("personalisation.method=none", "personalisation.ditto_lambda=2"),
    ("evaluation.sites_every=0", "evaluation.metrics=['f1']"),
    (PRIVATE, "training.batch_size=4"),
    (PRIVATE, "training.momentum=0.1"),
    (PRIVATE, "training.precision=bfloat16"),
    (PRIVATE, "evaluation.sites_every=0"),
    (PRIVATE, "privacy.max_dropouts=0"),
    (PRIVATE, "privacy.rounds_each=9"),
    ("hostile=[{kind='label_flip',share=1.0}]", "hostile.0.from_round=2"),
    ("hostile=[{kind='label_flip',share=1.0}]", "hostile.0.target=3"),
    ("hostile=[{kind='free_rider',share=1.0}]", "hostile.0.factor=3"),
]
"""A context, and a setting that has no effect in it."""

OTHERS = [
    (TABULAR, "task.target_std=3"),
    (TABULAR, "task.centre=test.csv"),
    (TABULAR, "data.min_count=3"),
    ("task={name='text',base='model'}", "task.target=y"),
    ("engine.mode=sequential", "engine.width=4"),
    ("population={data='sites'}", "population.sites=10"),
    (f"{PRIVATE} privacy.protects=site", "privacy.query_epsilon=2"),
    (f"{PRIVATE} task.name=mine:Task", "run.keep_loaded=true"),
]


def scenario_with(*texts):
    return Scenario.from_dict(BASE).changed(settings(" ".join(texts).split()))


def without_effect(scenario):
    warnings = effects.warnings(scenario, registry.create("digits", {}))
    return [warning.partition(run_effects.NO_EFFECT)[0] for warning in warnings]


def all_keys():
    tables = {"task": [*map(registry.import_class, registry.BUILT_IN.values())], "strategy": STRATEGIES.values()}
    for name, hint in (type_hints(RunConfig) | type_hints(Scenario)).items():
        tables.setdefault(name, [*filter(dataclasses.is_dataclass, (hint, *typing.get_args(hint)))])
    del tables["config"]
    fields = ((table, field) for table in tables for cls in tables[table] for field in dataclasses.fields(cls))
    return {"simulation", *(f"{table}.{DOCUMENTED_KEYS.get(it.name, it.name)}" for table, it in fields if it.init)}


def test_every_key_either_has_a_rule_or_is_listed_as_always_used():
    ruled = {key for rule in effects.RULES for key in rule.keys.split()}
    always = {f"{table}.{key}" for table, keys in (run_effects.ALWAYS | effects.ALWAYS).items() for key in keys.split()}
    assert not ruled & always
    assert ruled | always == all_keys()


@pytest.mark.parametrize(("context", "setting"), SIMULATED + OTHERS)
def test_exactly_the_key_without_effect_is_named(context, setting):
    assert without_effect(scenario_with(context)) == []
    assert without_effect(scenario_with(context, setting)) == [setting.partition("=")[0]]


@pytest.mark.extended
@pytest.mark.parametrize(("context", "setting"), SIMULATED)
def test_a_key_with_a_warning_changes_neither_the_model_nor_its_evaluation(tmp_path, context, setting):
    plain = simulate(scenario_with(context), tmp_path / "plain", exact=True)
    changed = simulate(scenario_with(context, setting), tmp_path / "changed", exact=True)
    assert changed.warnings[0].startswith(setting.partition("=")[0])
    assert changed.model_digest == plain.model_digest
    assert changed.round(1).evaluated == plain.round(1).evaluated


@pytest.mark.parametrize("name", shipped())
def test_built_in_scenarios_and_their_stored_form_have_no_such_key(name):
    scenario = Scenario.from_file(shipped()[name])
    assert without_effect(scenario) == without_effect(Scenario.from_dict(scenario.to_dict())) == []
    if scenario.hostile:
        assert effects.about_sites(scenario, build(scenario, create_task(scenario.config, None))[0]) == []


def test_switching_personalisation_on_again_keeps_its_keys():
    off = scenario_with("personalisation={method='none',ditto_lambda=2.0}")
    assert off.config == scenario_with().config == scenario_with("personalisation={}").config
    assert off.changed({"personalisation.method": "ditto"}).config.personalisation.ditto_lambda == 2


@pytest.mark.parametrize(
    ("tables", "selected"),
    [
        (
            "",
            'run.rounds = 100, strategy.name = "fedadam", strategy.server_learning_rate = 0.01, '
            "training.learning_rate = 1.0, privacy.clip = 4.0",
        ),
        ("clip = 1\n[training]\nlearning_rate = 0.1\n[strategy]\nname = 'fedavg'", "run.rounds = 100"),
        ("clip = 1\n[run]\nrounds = 100\n[strategy]\nname = 'fedavg'", "training.learning_rate = 0.5"),
    ],
)
def test_a_check_prints_the_defaults_that_privacy_selected(tmp_path, capsys, tables, selected):
    (file := tmp_path / "run.toml").write_text(f"[task]\nname = 'digits'\n[secagg]\n[privacy]\nepsilon = 3\n{tables}")
    check(file, as_json=False)
    notes = [line for line in capsys.readouterr().err.splitlines() if line.startswith("note: [privacy]")]
    assert notes == ([f"note: [privacy] selected the defaults {selected}"] if selected else [])
