"""A run file gets the same defaults, however the file is loaded or changed."""

import inspect

import pytest
import torch

from fl.aggregation import masked_metrics
from fl.config.overrides import flattened
from fl.errors import ConfigError
from fl.journal.upgrade import with_first_defaults
from fl.runfile import RunConfig, ineffective_keys
from fl.runfile.raw_tables import overridden, settings
from fl.runfile.timeouts import Timeouts
from fl.runfile.written import written_of
from fl.tasks.user_code.outline import Outline
from simulations import Scenario
from tests.support.errors import raises_error

DIGITS = {"task": {"name": "digits"}}
TABULAR = "task={name='tabular',columns=['a','b'],target='y',classes=[0,1]}"
TEXT = "task={name='text',base='model'}"
CUSTOM = "task.name=mine:Task"
PRIVATE = "secagg={} privacy.epsilon=8"
BEST = "journal.keep_best=true"
SCALED = f"{BEST} data.scale=all data.training_only=true"
ADAM_RATE = inspect.signature(torch.optim.Adam).parameters["lr"].default
ADAMW_RATE = inspect.signature(torch.optim.AdamW).parameters["lr"].default

CASES = [
    ("", BEST),
    ("journal.keep_best=false", ""),
    ("evaluation.sites_every=0", ""),
    ("holdout.fraction=0.0", ""),
    ("training.optimizer=adam", f"{BEST} training.learning_rate={ADAM_RATE}"),
    ("training.optimiser=adamw", f"{BEST} training.learning_rate={ADAMW_RATE}"),
    ("training.optimiser=adam training.learning_rate=0.02", BEST),
    ("round.wait_s=301", f"{BEST} round.owner_wait_s=691200"),
    ("run.initial_model=mine.safetensors", f"{BEST} evaluation.assume_pretrained=true"),
    ("secagg={}", f"{BEST} secagg.count_rows=true"),
    ("secagg.weight_cap=10000", BEST),
    ("secagg={} strategy.name=scaffold", BEST),
    (PRIVATE, ""),
    (f"{PRIVATE} privacy.protects=site", ""),
    (f"{PRIVATE} strategy.name=fedavg", "training.learning_rate=0.5 privacy.clip=4.0"),
    (
        f"{PRIVATE} strategy.name=fedyogi privacy.clip=2.0",
        "training.learning_rate=1 strategy.server_learning_rate=0.01",
    ),
    (f"{PRIVATE} strategy.name=fedavg training.learning_rate=0.1 privacy.clip=2.0", ""),
    (TABULAR, f"{SCALED} data.optional=true"),
    (f"{TABULAR} task.scale={{a=[0,1]}}", f"{SCALED} data.optional=true"),
    (f"{TABULAR} task.scale={{a=[0,1],b=[0,1]}}", BEST),
    (f"{TABULAR} data.scale=all", SCALED),
    (f"{TABULAR} data.classes=found", SCALED),
    (f"{TABULAR} data.scale=site", BEST),
    (f"{TABULAR} {PRIVATE}", ""),
    (CUSTOM, f"{BEST} code={{}} run.keep_loaded=true training.own_rate=true"),
    (f"{CUSTOM} training.learning_rate=0.05", f"{BEST} code={{}} run.keep_loaded=true"),
    (f"{CUSTOM} code.files=['a.yaml'] run.keep_loaded=false", f"{BEST} training.own_rate=true"),
    (f"{CUSTOM} {PRIVATE}", "code={} privacy.sets_may_overlap=auto"),
    (TEXT, BEST),
    (f"{TEXT} task.chat=true", f"{BEST} task.truncate=middle"),
    (f"{TEXT} task.classes=[0,1]", BEST),
    (f"{TEXT} task.classes=[0,1] run.send_base=true", f"{BEST} task.keep_head=true"),
]
"""What a file sets, and the keys that its defaults add."""


def tables_with(text):
    return overridden(RunConfig, DIGITS, settings(text.split()))


def load(text):
    return RunConfig.from_dict(tables_with(text))


def as_first_stored(text):
    return RunConfig.from_tables(with_first_defaults(tables_with(text)), is_stored=True)


def warnings_of(config):
    return ineffective_keys.warnings(config, Outline(), written_of(config))


@pytest.mark.parametrize(("written", "added"), CASES)
def test_the_defaults_equal_their_keys_and_the_version_means_nothing(written, added):
    config = load(written)
    if config.privacy:
        added += " privacy.metric_limits={clipped_loss=5.0,accuracy=1.0}"
    assert config == load(f"version=2 {written}") == as_first_stored(f"{written} {added}")
    assert "version" not in config.to_dict()
    stored = RunConfig.from_dict(config.to_dict())
    assert stored == config
    assert warnings_of(config) == warnings_of(stored) == []


@pytest.mark.parametrize("written", [written for written, _ in CASES])
def test_changing_a_scenario_equals_editing_its_file(written):
    edited = Scenario.from_dict(tables_with(written))
    assert Scenario.from_dict(DIGITS).changed(settings(written.split())) == edited
    assert edited.changed({}).changed({}) == edited
    assert edited.changed({"version": 2}) == edited


@pytest.mark.parametrize(
    ("before", "change"),
    [
        (f"{TABULAR} secagg={{}}", "privacy.epsilon=8"),
        (CUSTOM, PRIVATE),
        (CUSTOM, "task.name=digits"),
        ("secagg={}", "secagg.weight_cap=10000"),
        (f"{PRIVATE} strategy.name=fedavgm", "strategy.name=fedavg"),
        (f"{PRIVATE} strategy.beta_1=0.5", "task.network=linear"),
    ],
)
def test_a_change_removes_the_selected_keys_that_no_longer_apply(before, change):
    scenario = Scenario.from_dict(tables_with(f"{before}")).changed(settings(change.split()))
    assert scenario == Scenario.from_dict(tables_with(f"{before} {change}"))


def test_an_analysis_gets_no_key_of_training():
    analysis = "task={name='glm',columns=['a'],target='y'} secagg={}"
    assert Scenario.from_dict(tables_with(analysis)).changed({}).config == as_first_stored(analysis)


def test_an_option_without_a_strategys_name_applies_to_the_default_strategy():
    assert load(f"{PRIVATE} strategy.beta_1=0.5").strategy == load(PRIVATE).strategy | {"beta_1": 0.5}


def test_each_variant_of_a_sweep_gets_its_own_defaults():
    scenario = Scenario.from_dict({**DIGITS, "sweep": {"training.optimiser": ["adam", "sgd"]}})
    assert [variant.scenario.config.training.learning_rate for variant in scenario.variants()] == [ADAM_RATE, 0.05]


def test_only_simulations_of_custom_tasks_isolate_their_sites():
    texts = (CUSTOM, f"{CUSTOM} engine.isolate_sites=false", "")
    assert [Scenario.from_dict(tables_with(text)).engine.isolate_sites for text in texts] == [True, False, None]


def test_a_longer_wait_for_sites_does_not_shorten_the_wait_for_approvals():
    assert Timeouts.of(load("round.wait_s=301").round).owner_s == 8 * 86_400


def test_loading_does_not_change_the_callers_tables():
    tables = tables_with(f"{TABULAR} secagg.profile=standard")
    before = flattened(tables)
    Scenario.from_dict(tables)
    assert flattened(tables) == before


@pytest.mark.parametrize("version", [0, 1, 3, "2", 2.0, True, {}])
@pytest.mark.parametrize("kind", [RunConfig, Scenario])
def test_an_unknown_version_is_refused(kind, version):
    with raises_error(ConfigError, "invalid_value", key="version"):
        kind.from_dict({"version": version, **DIGITS})


@pytest.mark.parametrize("kind", [RunConfig, Scenario])
def test_a_version_inside_a_table_gets_a_hint(kind):
    with pytest.raises(ConfigError) as caught:
        kind.from_dict({**DIGITS, "run": {"version": 2}})
    assert "top of the file" in caught.value.hint


@pytest.mark.parametrize("written", [written for written, _ in CASES])
def test_a_stored_run_keeps_its_keys(written):
    stored = as_first_stored(written)
    assert RunConfig.from_dict(stored.to_dict()) == stored
    longer = Scenario.from_dict(stored.to_dict()).changed({"run.rounds": 200}).config
    assert longer == as_first_stored(f"{written} run.rounds=200")


def test_a_variant_of_a_stored_run_gets_the_defaults():
    changed = Scenario.from_dict(as_first_stored("").to_dict()).changed({"secagg": {}, "training.optimiser": "adam"})
    assert changed.config == load("secagg={} training.optimiser=adam")


@pytest.mark.parametrize("change", ["", "secagg={}", "training.optimiser=adam", PRIVATE, TABULAR, CUSTOM])
def test_a_configuration_from_the_constructor_or_a_file_gets_the_defaults_of_its_overrides(change):
    for config in (RunConfig(task={"name": "digits"}), load("")):
        assert config.as_new_run({"run.rounds": 7, **settings(change.split())}) == load(f"run.rounds=7 {change}")


def test_a_file_with_a_complete_round_table_is_not_mistaken_for_a_stored_run():
    tables = {**tables_with("training.optimiser=adam"), "round": load("").to_dict()["round"]}
    assert RunConfig.from_dict(tables).training.learning_rate == ADAM_RATE


@pytest.mark.parametrize(
    ("written", "missing"),
    [
        ("training.learning_rate=0.05", "strategy.name"),
        ("training.learning_rate=0.05 strategy.name=fedavg", "privacy.clip"),
        ("strategy.name=mine:Strategy", "training.learning_rate"),
    ],
)
def test_a_private_file_without_tuned_defaults_must_set_all_their_keys(written, missing):
    with raises_error(ConfigError, "missing_key", key=missing):
        load(f"{PRIVATE} {written}")


@pytest.mark.parametrize("written", ["secagg={}", "secagg.metrics=['loss','accuracy']"])
def test_a_written_list_of_masked_metrics_is_complete_although_it_equals_the_default(written):
    config = load(written)
    copies = (
        RunConfig.from_dict(config.to_dict()),
        config.as_new_run(),
        Scenario.from_dict(tables_with(written)).changed({}).config,
    )
    for one in (config, *copies, copies[0].as_new_run()):
        assert ("dice" in masked_metrics.of_run(one, ["dice"])) == (written == "secagg={}")
