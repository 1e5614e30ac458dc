"""A stored pipeline keeps the values of its runs, and its status names those that differ from the defaults."""

import json
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from fl.runfile import RunConfig
from fl.runfile.masking import with_default_masking
from server.gates import plan
from server.gates.queries import TrainedModel
from server.settings.gate import Gate
from server.settings.pipeline import PipelineConfig
from server.store.backends import SqliteFile
from server.store.database import Store
from server.store.tables import Execution, Pipeline
from server.views import pipelines
from tests.support.schemas import load

ADAM = {"task": {"name": "digits"}, "training": {"optimiser": "adam"}}
TABLE = {"task": {"name": "tabular", "columns": ["a"], "target": "y", "classes": [0, 1]}, "secagg": {}}
PRIVATE = {"task": {"name": "digits"}, "secagg": {}, "privacy": {"epsilon": 4}}
REGRESSION = PRIVATE | {"task": {"name": "tabular", "columns": ["a"], "target": "y"}}


def migrated(tmp_path, run):
    definition, message = migrated_definition(tmp_path, {"run": run})
    return definition["run"], message


def migrated_definition(tmp_path, definition):
    """Return the definition of a pipeline and of its execution after the migration, and the message of ``Outdated``."""
    load("0014", place := SqliteFile(tmp_path / "store.db"))
    engine = place.engine()
    with engine.begin() as connection:
        for table in (Pipeline, Execution):
            connection.execute(sa.update(table).values(definition=json.dumps(definition)))
        connection.execute(sa.update(Pipeline).values(deleted_s=None))
        connection.execute(sa.update(Execution).values(metrics="{}"))
    engine.dispose()
    store = Store(place)
    with store.read() as session:
        (text,) = {session.scalars(sa.select(table.definition)).one() for table in (Pipeline, Execution)}
        (row,) = pipelines.pipelines(session)
    store.close()
    return json.loads(text), "".join(one.message for one in row.conditions if one.type == "Outdated")


@pytest.mark.parametrize(
    ("run", "kept", "named"),
    [
        (ADAM, {"training.learning_rate": 0.05}, ["training.learning_rate is 0.05 instead of 0.001"]),
        (TABLE, {"data": None, "secagg.count_rows": None}, ['data.scale is "site" instead of "all"', "count_rows"]),
        ({"task": {"name": "mine:Task"}}, {"code": None, "run.keep_loaded": None}, ["[code]", "run.keep_loaded"]),
        ({"version": 2, "task": {"name": "mine:Task"}}, {"training.own_rate": None}, ["training.own_rate"]),
        (
            PRIVATE | {"strategy": {"name": "fedavg"}},
            {"run.rounds": 100, "training.learning_rate": 0.05, "privacy.clip": 0.5},
            ["training.learning_rate is 0.05"],
        ),
        (PRIVATE | {"training": {"learning_rate": 0.02}}, {"training.learning_rate": 0.02}, ["clipped_loss"]),
        (PRIVATE, {"privacy.metric_limits": {"loss": 5.0, "accuracy": 1.0}}, ["metric_limits.clipped_loss is unset"]),
        (REGRESSION | {"version": 2}, {"privacy.metric_limits": {"loss": 5.0}}, ["metric_limits.clipped_loss"]),
        (
            PRIVATE | {"version": 2, "privacy": {"epsilon": 4, "metric_limits": {"loss": 9}}},
            {"privacy.metric_limits": {"loss": 9}},
            ["metric_limits.clipped_loss"],
        ),
    ],
)
def test_a_run_keeps_its_values(tmp_path, run, kept, named):
    stored, message = migrated(tmp_path, run)

    config = PipelineConfig.from_dict({"run": stored}).run_config()
    for key, value in kept.items():
        table, _, name = key.partition(".")
        section = getattr(config, table)
        assert (getattr(section, name) if name else section) == value
    assert all(words in message for words in named)
    assert ("fl pipeline apply" in message) == bool(named)


@pytest.mark.parametrize(
    "run",
    [
        ADAM | {"version": 2, "secagg": {}},
        {"task": {"name": "digits"}, "journal": {"keep_best": True}, "secagg": {"weight_cap": 50}},
        {"task": {}},
    ],
)
def test_any_other_run_is_unchanged(tmp_path, run):
    assert migrated(tmp_path, run) == (run, "")


def test_a_run_of_version_1_loses_the_key(tmp_path):
    stored, _ = migrated(tmp_path, ADAM | {"version": 1})
    assert RunConfig.from_dict(stored).training.learning_rate == 0.05


def test_an_unmasked_run_stays_unmasked_with_its_gate(tmp_path):
    gate = {"worst_site": {"accuracy": {"at_least": 0.5}}}
    run = {"version": 2, "task": {"name": "digits"}, "strategy": {"name": "median"}}
    stored, message = migrated_definition(tmp_path, {"run": run, "gate": gate})
    config = PipelineConfig.from_dict(stored).run_config()
    assert config == RunConfig.from_dict(run | {"secagg": False})
    plan.check_fit(Gate.from_dict(stored["gate"]), config)
    assert message.startswith("secagg is false instead of true; to adopt")


def test_a_monitoring_gate_is_masked_only_for_a_masked_model(tmp_path):
    gate = {"sites": {"accuracy": {"at_least": 0.5}}}
    stored, message = migrated_definition(tmp_path, {"model": "production", "gate": gate})
    assert "the gate is masked only if its model's run was" in message

    def secagg_of(gate, tables):
        row = SimpleNamespace(number=1, app=None, erased=None, path="model", metrics={})
        model = TrainedModel(row, RunConfig.from_dict({"task": {"name": "digits"}, **tables}).to_dict())
        query = plan.plan(Gate.from_dict(gate), model, None)[plan.EVALUATION]
        return bool(with_default_masking(query).secagg)

    runs = [{}, {"secagg": False}, {"secagg": {}}]
    assert [secagg_of(stored["gate"], tables) for tables in runs] == [False, False, True]
    assert [secagg_of(gate, tables) for tables in runs] == [True, False, True]
    assert [secagg_of(gate | {"secagg": False}, tables) for tables in runs] == [False] * 3
    assert [secagg_of(gate | {"secagg": True}, tables) for tables in runs] == [True] * 3
