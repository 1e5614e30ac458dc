"""Sites that are named after a column's values, files or folders; subsets of sites; and folds of a scenario."""

import json

import numpy as np
import pandas as pd
import pytest
import tomli_w
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from fl.commands import tree
from fl.config.names import SITE
from fl.data import site_naming
from fl.data.holdout import Holdout
from fl.data.tables.words import normalise
from fl.errors import ConfigError, TaskError
from server.local import shards
from simulations import Scenario, simulate, subsets
from simulations.engine.worker_spec import create_task

HOSPITALS = ["St. Mary's", "ST.  MARY'S ", "../Zürich/Nord", "北京"]
NAMES = ["site-" + site_naming.site_names(["北京"])["北京"][5:], "st-mary-s", "zurich-nord"]
TASK = {"name": "tabular", "target": "ill", "classes": [0, 1], "columns": ["x"], "scale": {"x": [0, 1]}, "hidden": []}
MARKED = {"column": "fold", "values": ["test"]}


def table(rows=96):
    n = np.arange(rows)
    marks = np.where(n // 4 % 3 == 0, "test", "train")
    return pd.DataFrame({"x": n / 128, "ill": n // 4 % 2, "site": np.array(HOSPITALS)[n % 4], "fold": marks})


def scenario_of(directory, frame=None, task=None, **tables):
    (table() if frame is None else frame).to_csv(directory / "all.csv", index=False)
    task = TASK | {"path": str(directory / "all.csv")} | (task or {})
    return Scenario.from_dict({"task": task, "run": {"rounds": 2}, "population": {"column": "site"}} | tables)


def rows_of(scenario, part, **options):
    task = create_task(scenario.config, None)
    read = task.train_data if part == "training" else task.evaluation_data
    sites = subsets.sites(scenario, task, **options)
    return {site.id: {round(x * 128) for x in read(site).tensors[0][:, 0].tolist()} for site in sites}


def expected(frame):
    name_of = dict(zip(HOSPITALS, [NAMES[1], NAMES[1], NAMES[2], NAMES[0]], strict=True))
    return {name: set(rows.index) for name, rows in frame.groupby(frame.site.map(name_of))}


@given(st.lists(st.text(max_size=80) | st.sampled_from(["a b", "a-b", "A/B", "a_b", "..", "ß", "ss"]), max_size=8))
def test_every_value_gets_a_valid_name_that_only_equal_values_share(values):
    names = site_naming.site_names(values)
    assert all(SITE.pattern.fullmatch(name) for name in names.values())
    assert len(set(names.values())) == len(set(map(normalise, values)))
    assert names == site_naming.site_names(reversed(values))


def test_thousands_of_sites_are_partitioned_and_an_identifier_column_is_refused():
    parts = site_naming.partition_by_value([f"H{n % 5000}" for n in range(20_000)], "site")
    assert (len(parts), parts["h7"].tolist()) == (5000, [7, 5007, 10007, 15007])
    with pytest.raises(ConfigError, match="10,001 distinct values"):
        site_naming.partition_by_value([str(n) for n in range(10_001)], "id")


def test_a_column_names_the_sites_and_another_marks_their_test_rows(tmp_path):
    scenario, frame = scenario_of(tmp_path, holdout=MARKED), table()
    assert rows_of(scenario, "training") == expected(frame[frame.fold == "train"])
    assert rows_of(scenario, "evaluation") == expected(frame[frame.fold == "test"])
    assert rows_of(scenario, "evaluation", all_rows=True) == expected(frame)
    folds = [rows_of(subsets.with_fold(scenario, fold, 2), "evaluation") for fold in (0, 1)]
    assert {name: folds[0][name] ^ folds[1][name] for name in NAMES} == expected(frame[frame.fold == "train"])


def test_skipped_rows_do_not_shift_the_sites(tmp_path):
    frame = table().astype({"ill": float})
    frame.loc[[0, 5], "ill"], frame.loc[9, "x"], frame.loc[9, "ill"] = np.nan, np.nan, np.nan
    scenario = scenario_of(tmp_path, frame, {"missing_target": "skip"}, holdout=MARKED)
    assert rows_of(scenario, "evaluation", all_rows=True) == expected(frame.drop(index=[0, 5, 9]))


def test_a_shared_test_file_is_divided_by_the_same_column(tmp_path):
    table()[80:].to_csv(tmp_path / "test.csv", index=False)
    scenario = scenario_of(tmp_path, table()[:80], holdout={"file": "test.csv"})
    assert rows_of(scenario, "training") == expected(table()[:80])
    assert rows_of(scenario, "evaluation") == expected(table()[80:])


@pytest.mark.parametrize("tables", [{}, {"population": {"sites": 3}}, {"population": {"sites": 3}, "split": {}}])
def test_a_subset_of_the_sites_keeps_their_rows(tmp_path, tables):
    scenario = scenario_of(tmp_path, **tables)
    name, rows = list(rows_of(scenario, "training").items())[-1]
    assert rows_of(subsets.with_sites(scenario, [name]), "training") == {name: rows}
    with pytest.raises(ConfigError, match=r"population\.include"):
        rows_of(subsets.with_sites(scenario, ["nowhere"]), "training")


@pytest.mark.parametrize(
    ("frame", "tables", "message"),
    [
        (table().assign(site=["a", " ", *"b" * 94]), {}, "column site is empty in row 2"),
        (table().drop(columns="site"), {}, "no column site"),
        (table(), {"population": {"column": "X"}}, "also reads it as an input"),
        (table(), {"holdout": {"column": "site", "values": ["北京"]}}, "is also holdout.column"),
        (table(), {"split": {"kind": "dirichlet"}}, "mutually exclusive"),
    ],
)
def test_a_column_that_cannot_name_sites_is_refused(tmp_path, frame, tables, message):
    with pytest.raises((ConfigError, TaskError), match=message):
        rows_of(scenario_of(tmp_path, frame, **tables), "training")


def test_each_table_in_a_directory_is_a_site(tmp_path):
    (data := tmp_path / "sites").mkdir()
    table()[:40].to_csv(data / "St. Mary.csv.gz", index=False), table()[40:].to_parquet(data / "VA.parquet")
    (data / "README.txt").write_text("notes"), (data / "._VA.parquet").write_text("metadata")
    scenario = scenario_of(tmp_path, population={"data": str(data)}, holdout={"fraction": 0})
    assert rows_of(scenario, "training") == {"st-mary": set(range(40)), "va": set(range(40, 96))}
    table().to_csv(data / "va.csv")
    with pytest.raises(ConfigError, match="are both the site va"):
        rows_of(scenario, "training")


def test_a_local_federation_gives_the_sites_the_same_rows(tmp_path):
    scenario = scenario_of(tmp_path, holdout=MARKED)
    options = {key: value for key, value in scenario.config.task.items() if key != "name"}
    config = shards.ShardsConfig(task="tabular", options=options, site_column="site", holdout=Holdout(**MARKED))
    assert shards.site_names(config) == NAMES
    for name in NAMES:
        (tmp_path / "sites" / name).mkdir(parents=True)
    shards.write(config, [tmp_path / "sites" / name for name in NAMES])
    deployed = scenario_of(tmp_path, population={"data": str(tmp_path / "sites")}, holdout=MARKED)
    assert rows_of(deployed, "evaluation") == rows_of(scenario, "evaluation")


@pytest.mark.parametrize("mode", ["sequential", "vectorised"])
def test_a_simulation_standardises_trains_and_evaluates_on_the_marked_rows(tmp_path, mode):
    tables = {"holdout": MARKED, "data": {"scale": "all"}, "engine": {"mode": mode}}
    state, frame = simulate(scenario_of(tmp_path, task={"scale": {}}, **tables), tmp_path / "run"), table()
    assert (state.round(2).committed.num_examples, state.round(2).evaluated["sites"].num_examples) == (64, 32)
    assert state.measured.agreed["scale"]["x"][0] == pytest.approx(frame.x[frame.fold == "train"].mean(), abs=1e-4)


def test_task_check_counts_the_examples_of_each_site(tmp_path):
    table().to_csv(tmp_path / "all.csv", index=False)
    tables = {"task": TASK | {"path": "all.csv"}, "population": {"column": "site"}, "holdout": MARKED}
    (tmp_path / "run.toml").write_text(tomli_w.dumps(tables))
    found = json.loads(
        CliRunner()
        .invoke(tree.for_words(["data", "inspect"]), ["data", "inspect", str(tmp_path / "run.toml"), "--json"])
        .stdout
    )
    assert (found["training"], found["evaluation"]) == (64, 32)
    assert {name: site["evaluation"] for name, site in found["sites"].items()} == dict(
        zip(NAMES, [8, 16, 8], strict=True)
    )
