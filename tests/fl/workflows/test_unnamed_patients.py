"""A table's unused column of patients. The labels are coin flips, so an honest accuracy is about 0.5."""

import contextlib
import dataclasses

import numpy as np
import pandas as pd
import pytest

from fl.analyses import dependence
from fl.analyses.steps import Step
from fl.data import data_warnings
from fl.data.access import DataAccess
from fl.data.holdout import Holdout
from fl.errors import FaultError, RunError
from fl.simulation import simulate
from fl.tasks import Site, create
from fl.tasks.registry import comparison

FEATURES = [f"x{number}" for number in range(12)]
TASK = {"target": "ill", "classes": [0, 1], "columns": FEATURES}


def visits(num_visits=6):
    rng = np.random.default_rng(0)
    patient = np.repeat(np.arange(150), num_visits)
    values = rng.normal(size=(150, 12))[patient] + rng.normal(0, 0.01, (len(patient), 12))
    frame = pd.DataFrame(values, columns=FEATURES).assign(ill=rng.integers(0, 2, 150)[patient])
    return frame.assign(visit=np.tile(np.arange(num_visits), 150), **{"Patient ID": [f"Z{key}" for key in patient]})


def site_with(frame, directory, **more):
    frame.to_csv(directory / "t.csv", index=False)
    return Site("west", data_dir=directory, **more)


def run(directory, task):
    tables = {"task": {"path": str(directory / "t.csv"), **task}, "population": {"sites": 3}}
    return simulate(tables | ({"run": {"rounds": 8}} if task["name"] == "tabular" else {}))


def test_a_patient_in_both_sets_ends_the_run_until_the_group_is_named(tmp_path):
    site_with(visits(), tmp_path)
    with pytest.raises(RunError, match=r"identifies patients but task\.group is not set"):
        run(tmp_path, {"name": "tabular", **TASK})
    assert run(tmp_path, {"name": "tabular", **TASK, "group": "Patient ID"}).metrics["accuracy"] < 0.7
    assert run(tmp_path, {"name": "tabular", **TASK, "group": ""}).status == "completed"


@pytest.mark.parametrize("name", ["tabular", "text"])
def test_the_refusal_names_neither_the_column_nor_the_file(tmp_path, name):
    frame = visits().assign(note=lambda frame: "value " + frame.x0.astype(str))
    site = site_with(frame, tmp_path)
    options = TASK if name == "tabular" else {"base": "unused", "text": "note", "target": "ill", "classes": [0, 1]}
    with pytest.raises(FaultError) as caught:
        create(name, options).source_rows(site, "training")
    assert "Patient ID" in caught.value.message
    assert not any(word in caught.value.public for word in ("Patient ID", "t.csv"))
    assert len(create(name, options | {"group": ""}).source_rows(site, "training"))


@pytest.mark.parametrize("suffix", ["parquet", "jsonl"])
@pytest.mark.parametrize("first_test_patient", [90, 100])
def test_a_test_file_is_refused_only_if_it_shares_patients(tmp_path, suffix, first_test_patient):
    frame = visits().assign(**{"Patient ID": np.repeat(np.arange(150), 6)})
    for name, rows in (("train", frame[:600]), ("test", frame[6 * first_test_patient :])):
        path = tmp_path / f"{name}.{suffix}"
        rows.to_parquet(path, index=False) if suffix == "parquet" else rows.to_json(path, orient="records", lines=True)
    site = Site("west", data_dir=tmp_path, split=Holdout(file=f"test.{suffix}").as_split())
    with pytest.raises(FaultError) if first_test_patient < 100 else contextlib.nullcontext():
        create("tabular", TASK).train_data(site)


def test_a_model_that_accepts_single_rows_can_be_compared_with_a_stored_one():
    stored = {"name": "tabular", **TASK}
    assert not comparison.data_differences(stored | {"group": ""}, stored)
    assert comparison.data_differences(stored | {"group": "Patient ID"}, stored) == ["group"]


def test_a_shard_keeps_the_column(tmp_path):
    site_with(visits(), tmp_path)
    (shard := tmp_path / "shard").mkdir()
    create("tabular", TASK).write_shard(tmp_path / "t.csv", np.arange(300), shard)
    with pytest.raises(FaultError, match="Patient ID"):
        create("tabular", TASK).train_data(Site("west", data_dir=shard))


@pytest.mark.parametrize(
    ("frame", "options", "more"),
    [
        (visits(1), {}, {}),
        (visits(), {"filter": "visit == 0"}, {}),
        (visits().assign(**{"Patient ID": "Z1"}), {}, {}),
        (visits(1).assign(**{"Patient ID": [*range(50), *["n/a"] * 100]}), {}, {}),
        (visits(), {}, {"access": DataAccess(is_private=True)}),
        (visits(), {}, {"access": DataAccess(columns=(*FEATURES, "ill"))}),
    ],
    ids=["one row each", "one visit selected", "one patient", "missing", "private", "column not allowed"],
)
def test_other_tables_are_neither_refused_nor_reported(tmp_path, frame, options, more):
    with data_warnings.collect() as found:
        create("tabular", TASK | options).train_data(site_with(frame, tmp_path, **more))
    assert not found


ANALYSES = {
    "logistic": {"name": "glm", "formula": "ill ~ x0"},
    "linear": {"name": "glm", "formula": "x1 ~ x0", "family": "gaussian"},
    "cox": {"name": "cox", "formula": "Surv(days, ill) ~ x0"},
    "curve": {"name": "kaplan_meier", "formula": "Surv(days, ill) ~ 1", "step": 1, "until": 6},
}


@pytest.mark.parametrize("name", ANALYSES)
def test_an_analysis_refuses_to_treat_a_patients_rows_as_independent(tmp_path, name):
    site_with(visits().assign(days=lambda frame: frame.visit + 1), tmp_path)
    with pytest.raises(RunError, match=r"task\.group is not set, so the standard errors"):
        run(tmp_path, ANALYSES[name])


@pytest.mark.parametrize("settled", [{"group": "Patient ID"}, {"group": ""}, {"robust": False}])
def test_a_run_file_can_say_which_rows_are_independent(tmp_path, settled):
    site_with(visits(), tmp_path)
    result = run(tmp_path, ANALYSES["logistic"] | settled)
    assert (result.status, list(result.warnings)) == ("completed", [])


def test_rows_are_not_taken_for_independent_because_no_patient_has_two_events(tmp_path):
    site_with(visits().assign(ill=lambda frame: frame.ill * (frame.visit == 5)), tmp_path)
    with pytest.raises(RunError, match="as independent"):
        run(tmp_path, ANALYSES["logistic"])


def test_the_owners_id_column_defines_the_clusters(tmp_path):
    frame = visits().assign(case=lambda frame: frame["Patient ID"])
    site = site_with(frame, tmp_path, access=DataAccess(id_column="case"))
    rows = create("glm", {"formula": "ill ~ x0"}).read(dataclasses.replace(site, split=Holdout(fraction=0).as_split()))
    assert dependence.answer(Step("moments", {dependence.KEY: True}), rows, "ill")[dependence.KEY] == [150, False]
