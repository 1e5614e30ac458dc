"""A yes/no map never silently leaves 1 as yes in a new run, and stored models keep their reading."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

from fl.data import data_warnings
from fl.data.column_mapping import SiteTask
from fl.errors import RunError, TaskError
from fl.journal import event_log
from fl.predict import load
from fl.predict.manifest import Input
from fl.tasks import Site, registry
from tests.support.artifacts import tabular_artifact
from tests.support.rounds.fits import Study

COX = {"name": "cox", "time": "days", "event": "status", "columns": ["age"]}
CURVE = {"name": "kaplan_meier", "time": "days", "event": "status", "step": 10, "until": 100}
LOGISTIC = {"name": "glm", "target": "status", "columns": ["age"]}
COVARIATE = {"name": "glm", "family": "gaussian", "target": "age", "columns": ["status"], "yes_no": ["status"]}
QUESTION = "does not say what [1y] means in column status"


def study_of(folder, task, value_map, codes, *, last=None, **tables):
    """Three sites with 30 rows each, which repeat these codes."""
    study = Study(folder, task=task | {"value_map": {"status": value_map}}, **tables)
    rng = np.random.default_rng(0)
    for site, own in zip(study.data, (codes, codes, last or codes), strict=True):
        columns = {"days": rng.integers(1, 90, 30), "age": rng.normal(60, 9, 30), "status": np.resize(own, 30)}
        study.write(site, pd.DataFrame(columns))
    return study


@pytest.mark.parametrize("task", [COX, CURVE, COVARIATE], ids=["cox", "curve", "covariate"])
@pytest.mark.parametrize(
    ("yes", "codes"), [([2], [1, 2]), ([0], [0, 1]), ("2", [0.0, 1.0, 2.0]), (["02"], ["01", "02"]), ("N", ["Y", "N"])]
)
def test_a_map_that_would_leave_1_as_yes_is_refused_with_a_question(tmp_path, task, yes, codes):
    with pytest.raises(RunError, match=QUESTION):
        study_of(tmp_path, task, {"yes": yes}, codes).serve()


@pytest.mark.parametrize(
    ("value_map", "codes", "events", "event"),
    [
        ({"yes": [2], "no": [1]}, [1, 2, 2], 60, "2."),
        ({"yes": [0], "no": [1]}, [1, 1, 0], 30, "0."),
        ({"yes": [1, 2]}, [0, 1, 2], 60, "1 or 2."),
        ({"no": [2]}, [1, 2, 2], 30, "1."),
        ({"yes": [2]}, [0, 2, 2], 60, "2; 1 would also count as the event."),
    ],
)
def test_a_map_that_decides_every_value_runs_and_the_event_is_stated(tmp_path, value_map, codes, events, event):
    study = study_of(tmp_path, CURVE, value_map, codes)
    assert not any(study.serve().data_warnings.values())
    assert study.result()["summary"]["events"] == events
    assert f"The event is status = {event}" in study.result()["notes"]


@pytest.mark.parametrize(("no", "warning"), [([1], "does not name"), ([0, 1], "the same meaning")])
def test_a_site_with_another_coding_is_named(tmp_path, no, warning):
    state = study_of(tmp_path, CURVE, {"yes": [2], "no": no}, [1, 2], last=[0, 1]).serve()
    assert [site for site, found in state.data_warnings.items() if warning in str(found)] == ["site-3"]


def test_the_run_does_not_go_on_without_the_one_site_that_has_a_1(tmp_path):
    study = study_of(tmp_path, CURVE, {"yes": [2]}, [0, 2], last=[1, 2], analysis={"quorum": 2})
    with pytest.raises(RunError, match=f"site-3: the result would be wrong: .*{QUESTION}"):
        study.serve()


def test_a_site_that_cannot_report_its_values_needs_a_complete_map(tmp_path_factory):
    folder = tmp_path_factory.mktemp
    private = study_of(folder("private"), CURVE, {"yes": [2]}, [0, 2], privacy={"epsilon": 3, "mode": "local"})
    with pytest.raises(RunError, match=QUESTION):
        private.serve()
    assert not private.sites.seen


def test_a_sites_own_map_is_checked_too(tmp_path):
    (tmp_path / "rows.csv").write_text("days,age,status\n" + "".join(f"{n},{n},{n % 2 + 1}\n" for n in range(20)))
    task = registry.create("cox", {key: value for key, value in COX.items() if key != "name"})
    site = Site("a", tmp_path, task=SiteTask(value_map={"status": {"yes": [2]}}))
    with data_warnings.collect() as found:
        task.read(site)
    assert "does not say what 1 means" in found[0].public
    with pytest.raises(TaskError, match=QUESTION):
        task.read(dataclasses.replace(site, secret=b"s" * 32))


def test_a_stored_run_and_a_stored_model_keep_their_reading(tmp_path, monkeypatch):
    monkeypatch.setattr(event_log, "__version__", "0.2.0")
    study = study_of(tmp_path, COX, {"yes": [2]}, [1, 2])
    assert "does not say what 1 means" in study.serve().data_warnings["site-1"][0]
    assert study.result()["notes"][1].startswith("No row is censored.")
    parser, inputs = {"value_map": {"x": {"yes": [2]}}}, [Input(name="x", kind="yes_no")]
    model = load(tabular_artifact(tmp_path / "m.onnx", inputs=inputs, parser=parser, classes=(), weights=[1], bias=0))
    assert model.predict({"x": [0, 1, 2]})["value"].tolist() == [0, 1, 1]
    assert model.encode({"x": [0, 1, 2]})["x"].tolist() == [0, 1, 1]


def test_in_a_shared_table_only_the_site_with_the_other_coding_warns(tmp_path):
    path = tmp_path / "all.csv"
    path.write_text("days,age,status\n" + "".join(f"{n},{n},{n % 2 + n // 20}\n" for n in range(40)))
    options = COX | {"path": str(path), "value_map": {"status": {"yes": [2], "no": [1]}}}
    task = registry.create(options.pop("name"), options)
    for start, warnings in ((0, 1), (20, 0)):
        with data_warnings.collect() as found:
            task.read(Site("a", examples=np.arange(start, start + 20)))
        assert len(found) == warnings


def test_the_advice_for_a_logistic_target_works(tmp_path_factory):
    with pytest.raises(RunError, match="list 1 under 0"):
        study_of(tmp_path_factory.mktemp("open"), LOGISTIC, {"yes": [2]}, [0, 1, 2]).serve()
    study = study_of(tmp_path_factory.mktemp("complete"), LOGISTIC, {"yes": [2], "0": [1]}, [0, 1, 2])
    study.serve()
    assert (study.result()["summary"]["events"], study.result()["notes"][0]) == (30, "The event is status = 2.")


@pytest.mark.parametrize(("no", "yes"), [(True, False), ("01", "00")])
def test_an_inverted_flag_in_another_spelling_is_refused_and_the_advice_works(tmp_path_factory, no, yes):
    folder, task, codes = tmp_path_factory.mktemp, CURVE | {"missing_values": [-9]}, [no, yes, yes]
    with pytest.raises(RunError, match="are not inverted"):
        study_of(folder("open"), task, {"yes": [0], "no": [1]}, codes).serve()
    study = study_of(folder("complete"), task, {"yes": [0, yes], "no": [1, no]}, codes, last=[1, 0, 0])
    study.serve()
    assert study.result()["summary"]["events"] == 60


def test_a_missing_value_code_is_not_stated_as_an_event(tmp_path):
    study = study_of(tmp_path, CURVE | {"missing_values": {"status": [1]}}, {"yes": [2]}, [0, 1, 2])
    study.serve()
    assert study.result()["summary"]["events"] == 30
    assert "The event is status = 2." in study.result()["notes"]
