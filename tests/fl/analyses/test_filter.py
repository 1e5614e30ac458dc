"""A filter gives the result of the rows that meet it, and counts the others."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

from fl.analyses import Total, exclusions
from fl.data.access import DataAccess
from fl.errors import ConfigError, FLError, TaskError
from fl.queries.statistics import Statistics
from fl.report import data
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.tasks.interface.site import Site
from tests.support.rounds.fits import Study

GLM = {"name": "glm", "family": "gaussian", "target": "days", "columns": ["crp"]}
FILTER = {
    "filter": ["age>=18", "ward != 'icu' & seen < '2021-03-25'"],
    "categories": {"ward": ["icu", "other"]},
    "dates": {"seen": "2020-01-01"},
}
SURVIVAL = {"time": "days", "event": "died"}


def patients(seed):
    rng, index = np.random.default_rng(seed), np.arange(80 + 30 * seed)
    return pd.DataFrame(
        {
            "id": index // 6,
            "age": np.where(index % 17, rng.integers(5, 90, len(index)), np.nan),
            "crp": np.where(index % 9, rng.integers(1, 200, len(index)), np.nan),
            "ward": np.where(index % 5, "other", "icu"),
            "seen": [f"2021-03-{1 + it % 28:02}" for it in index],
            "days": rng.integers(1, 300, len(index)),
            "died": index % 2,
            "bed": index,
        }
    )


def included(table):
    return table[(table.age >= 18) & (table.ward != "icu") & (table.seen < "2021-03-25")]


def run(folder, task, select=lambda table: table, **tables):
    folder.mkdir(exist_ok=True)
    study = Study(folder, task=task, **tables)
    for seed, site in enumerate(study.data):
        study.write(site, select(patients(seed)))
    study.serve()
    return study.result()


def create(table):
    return registry.create(table["name"], options(table))


@pytest.fixture
def site(tmp_path):
    patients(0).to_csv(tmp_path / "t.csv", index=False)
    return Site("berlin", data_dir=tmp_path, split="hash")


@pytest.mark.parametrize(
    "task",
    [
        GLM,
        {"name": "cox", "columns": ["crp"], **SURVIVAL},
        {"name": "kaplan_meier", "step": 30, "until": 300, **SURVIVAL},
        {"name": "gbdt", "target": "days", "columns": ["crp"], "trees": 1, "depth": 1, "bins": 8, "group": "bed"},
    ],
    ids=lambda task: task["name"],
)
def test_a_filter_equals_an_export_of_its_rows(tmp_path, task):
    found, expected = run(tmp_path / "a", task | FILTER), run(tmp_path / "b", task, included)
    assert found["tables"].pop("exclusions")[-1]["remaining"] == found["rows"]
    for key in ("tables", "summary", "rows", "rows_dropped", "notes", "models"):
        assert found.get(key) == expected.get(key)


def test_masked_sums_count_each_reason(tmp_path):
    pooled = pd.concat(map(patients, range(3)))
    adults = pooled[~(pooled.age < 18)], pooled[pooled.age >= 18]
    sizes = [len(it) for it in (pooled, *adults, included(pooled), included(pooled).dropna())]
    lines = run(tmp_path / "fit", GLM | FILTER, secure=True)["tables"]["exclusions"]
    assert [it["remaining"] for it in lines] == sizes
    assert [it["excluded"] for it in lines] == [0, *-np.diff(sizes)]
    assert (lines[1]["reason"], lines[-1]["reason"]) == ("not met: age >= 18", "missing crp")
    task = {"name": "tabular", "target": "days", "columns": ["crp"], **FILTER}
    found = run(tmp_path / "describe", task, secure=True, measure={"question": "statistics"})
    assert (found["rows"], found["columns"][0]["mean"]) == (sizes[3], pytest.approx(included(pooled).crp.mean()))
    assert f"age &gt;= 18: {sizes[0] - sizes[2]}" in data.render(found, "Adults")


def test_a_small_count_of_people_does_not_follow_from_the_others():
    def shown(*counts):
        by_cause = [(count, (0, 0)) for count in counts[:3]]
        total = Total(
            values={exclusions.FIELD: np.ravel(counts), exclusions.BY_CAUSE: np.ravel(by_cause)},
            rows=100,
            dropped=3,
            sites=3,
        )
        lines = exclusions.table(create(GLM | {"filter": ["a > 0", "b > 0", "c > 0"]}), total, 5)
        return [(it["excluded"], it["remaining"]) for it in lines]

    expected = [(0, None), (None, None), (40, None), (None, 103), (None, None), (None, 100)]
    assert shown((6, 1), (40, 40), (9, 9), (0, 0), (3, 3)) == expected
    assert shown((13, 13), (40, 40), (2, 2), (3, 3), (0, 0)) == expected


def test_a_site_suppresses_its_own_count_in_statistics(site):
    task = create(GLM | {"filter": ["bed >= 6", "bed >= 36"]})
    site = dataclasses.replace(site, access=DataAccess(id_column="id", min_cell=5))
    query = Statistics(columns=task.survey(site).columns, criteria=task.filter)
    assert [it["excluded"] for it in query.read(query.answer(task, site, None, None))["exclusions"]] == [0, 30]


def test_a_filter_does_not_move_the_test_set(site):
    whole, part = (create(GLM | it).read(site, "evaluation") for it in ({}, {"filter": "days > 99 & bed >= 0"}))
    assert part["days"].tolist() == [it for it in whole["days"] if it > 99] != []


@pytest.mark.parametrize(
    ("criterion", "first"),
    [
        ("log10(bed * 20) >= 3", 50),
        ("floor(log(bed * 20, 10)) == 3", 50),
        ("log10(bed * 20 - 1e-9) >= 3", 51),
        ("log10(bed / 50000) >= -3", 50),
        ("log10(bed) > 0", 2),
        ("log10(bed) > 1.5", 32),
        ("log2(bed) >= 3", 8),
    ],
)
def test_a_logarithm_selects_the_rows_that_r_selects(site, criterion, first):
    assert create(GLM | {"filter": criterion}).survey(site).rows == len(range(first, 80))


def test_statistics_warn_of_another_coding(tmp_path):
    task = GLM | {"filter": "ward != 'rest'", "categories": {"ward": ["icu", "rest"]}}
    study = Study(tmp_path, task=task, measure={"question": "statistics"})
    for site in study.data:
        study.write(site, patients(0))
    assert "column ward has unlisted values" in str(study.serve().data_warnings)


def test_excluded_rows_may_have_unlisted_values(site):
    task = {"name": "glm", "target": "id", "classes": [3, 4], "columns": ["ward"], "categories": {"ward": ["other"]}}
    task = create(task | {"name": "glm", "filter": "id %in% c(3, 4) & ward == 'other'"})
    assert len(task.read(site)) + len(task.read(site, "evaluation")) == 10


@pytest.mark.parametrize(("column", "error"), [("age", "not allowed the column age"), ("id", "id_column")])
def test_the_owner_limits_its_columns(site, column, error):
    site = dataclasses.replace(site, access=DataAccess(columns=("days", "crp"), id_column="id"))
    with pytest.raises(TaskError, match=error):
        create(GLM | {"filter": f"{column} > 1"}).read(site)


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"filter": ["age > 1", "age = 3"]}, "criterion 2 of task.filter has an unexpected '='"),
        ({"filter": "age"}, "a condition is needed"),
        (FILTER | {"filter": "ward == 'ICU' & !is.na(seen)"}, "unknown level"),
        ({"filter": "id > 3", "group": "id"}, "which is task.group"),
        ({"filter": ["age > 1"] * 51}, "the limit is 50"),
        ({"filter": "age > 1"}, "not to a network"),
    ],
)
def test_errors(keys, error):
    with pytest.raises(FLError, match=error):
        create({"name": "tabular", "target": "days", "columns": ["crp"], **keys}).model()


def test_privacy_is_refused_in_the_run_file():
    task = {"name": "kaplan_meier", "step": 30, "until": 300, "filter": "age > 1", **SURVIVAL}
    with pytest.raises(ConfigError, match="filter does not support"):
        RunConfig.from_dict({"task": task, "privacy": {"epsilon": 1.0, "delta": 1e-6, "protects": "record"}})
