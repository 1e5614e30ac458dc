"""A pipeline with ``[release]`` does not promote a model whose schema its sites would refuse."""

import dataclasses
import json

import pytest

from fl.link.serving_report import ServedModel
from fl.predict import compatibility
from fl.workflows import export
from server.gates import plan, schemas
from server.registry.releases import record_report
from server.store.tables import Model, Rollout
from tests.support import control_planes
from tests.support.pipelines import PROJECT, RUN

NARROW = {**RUN, "task": {**RUN["task"], "columns": ["a"], "scale": {"a": [0, 1]}}}
GLM = {"task": {"name": "glm", "target": "ill", "classes": ["no", "yes"], "columns": ["a"]}}


def release(centre, model, number, *, active, **document):
    """Store a release, and the version that the site ``lyon`` serves."""
    texts = dict.fromkeys(("digest", "key", "signature", "by"), "")
    facts = {"project": PROJECT, "alias": "production", "state": "completed", "created_s": 1, "changed_s": 1}
    with centre.store.write() as session:
        text = json.dumps({"size_bytes": 1, **document})
        session.add(Rollout(model=model, number=number, document=text, **facts, **texts))
        record_report(session, "lyon", [ServedModel(project=PROJECT, alias="production", active=active)])


def test_the_alias_stays_until_an_operator_has_declared_the_new_schema(centre):
    def execute(run, **definition):
        centre.apply(run=run | {"journal": {"keep_best": False}}, promote="production", **definition)
        return centre.execute(force=True)

    execute(RUN, release={})
    with centre.store.write() as session:
        session.add(control_planes.a_site("lyon"))
    release(centre, 1, 1, active=1)
    refused = execute(NARROW, release={})
    assert (refused.state, centre.alias()) == ("rejected", 1)
    assert refused.reason == (
        "model 2: lyon would refuse it in place of model 1, because the new model lacks the input b; if that is "
        "intended, run fl model promote 2 production, then fl model release production --key FILE --new-schema "
        "--project heart"
    )
    assert execute(NARROW, release={"sites": ["oslo"]}).state == "waiting_for_release"
    release(centre, 3, 2, active=1, has_new_schema=True)
    assert (execute(NARROW, release={}).state, centre.alias()) == ("waiting_for_release", 4)
    assert (execute(RUN, release={}).state, centre.alias()) == ("rejected", 4)
    assert (execute(RUN).state, centre.alias()) == ("succeeded", 6)


def test_of_a_runs_two_models_the_final_one_is_promoted_and_continued(centre):
    worsening = RUN | {"evaluation": {"directions": {"loss": "higher"}}}
    centre.apply(run=worsening, promote="production", warm_start="production")
    promoted = [centre.execute(force=True).model for _ in range(2)]
    with centre.store.read() as session:
        models = session.query(Model).order_by(Model.number).all()
        assert [(model.round, model.parent_round) for model in models] == [(1, None), (2, None), (1, 2), (2, 2)]
    assert (promoted, centre.alias()) == ([2, 4], 4)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["found categories", "glm"])
def test_the_centre_derives_the_schema_that_the_export_has(centre, tmp_path, kind):
    task = {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": ["a", "ward"], "hidden": []}
    found = {
        **RUN,
        "task": task | {"categories": {"ward": ["x", "y", "z"]}},
        "data": {"scale": "all", "categories": "found"},
    }
    for directory in centre.sites.values():
        header, *rows = (directory / "table.csv").read_text().splitlines()
        rows = [f"{row},{'xy'[number % 2]}" for number, row in enumerate(rows)]
        (directory / "table.csv").write_text("\n".join([f"{header},ward", *rows]))
    centre.apply(run=GLM | {"secagg": False} if kind == "glm" else found)
    execution = centre.execute()
    assert execution.state == "succeeded", execution.reason
    with centre.store.read() as session:
        model = plan.load_model(session, centre.home, execution.model)
    trained = export.from_journal(centre.home.runs / model.row.run)
    exported, derived = (
        export.export(trained, tmp_path / "model.onnx", export.ExportOptions()).manifest,
        schemas.schema_of(model),
    )
    assert (derived.inputs, compatibility.difference(exported, derived)) == (exported.inputs, "")
    assert compatibility.difference(exported, dataclasses.replace(derived, classes=()))
    assert kind == "glm" or derived.inputs[1].values == ("x", "y")
