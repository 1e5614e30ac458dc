"""A simulated study uses the rows that R uses, and reports the sites whose coding loses rows or events."""

import json

import numpy as np
import pandas as pd
import pytest
import tomli_w

from fl import cli
from fl.data import data_warnings
from fl.data.access import DataAccess
from fl.journal.event_log import load_state
from fl.report.analysis.table_one import table_one
from fl.runfile import options
from fl.tasks import registry
from fl.tasks.interface.site import Site
from fl.workflows.analytics import RESULT
from simulations import Scenario, simulate

GLM = {"name": "glm", "formula": "y ~ arm", "categories": {"arm": ["placebo", "drug"]}}
BOTH_ARMS = GLM | {"filter": 'arm %in% c("placebo", "drug")'}
ADULTS = GLM | {"filter": "age >= 18"}
SUBGROUPS = {"id": "model", **GLM, "formula": "y ~ age", "treatment": "age", "subgroups": ["arm"]}


def trial(events, treated="drug"):
    outcomes = np.tile(np.arange(20) < events, 2).astype(int)
    ages = 20 + np.arange(40) * 7 % 31
    return pd.DataFrame({"arm": ["placebo"] * 20 + [treated] * 20, "y": outcomes, "age": ages})


@pytest.fixture
def run(tmp_path):
    """Return the result, the centre's warnings, and those of the sites."""

    def run(task, *tables, **more):
        (tmp_path / "sites").mkdir()
        for site, table in zip("abcd", tables, strict=False):
            table.to_csv(tmp_path / "sites" / f"{site}.csv", index=False)
        (tmp_path / "run.toml").write_text(tomli_w.dumps({"task": task, "population": {"data": "sites"}, **more}))
        simulate(Scenario.from_file(tmp_path / "run.toml"), tmp_path / "out")
        state = load_state(tmp_path / "out")
        by_site = {site: " ".join(texts) for site, texts in state.data_warnings.items() if texts}
        return json.loads((tmp_path / "out" / RESULT).read_text()), " ".join(state.warnings), by_site

    return run


def test_survivors_without_a_cause_of_death_are_used(run):
    kinds = [(drug, died, cause) for drug in (0, 1) for died, cause in [(1, "heart"), (1, "other"), (0, None)]]
    table = pd.DataFrame(kinds, columns=["drug", "died", "cause"]).loc[np.repeat(range(6), [10, 10, 20, 6, 3, 31])]
    task = GLM | {"formula": 'I(died == 1 & cause == "heart") ~ drug', "categories": {"cause": ["heart", "other"]}}
    result, warning, by_site = run(task, table, table[::-1])
    assert (result["rows"], result["rows_dropped"], by_site) == (160, 0, {})
    assert "cause" not in warning
    assert result["tables"]["coefficients"][1]["ratio"] == pytest.approx((6 / 34) / (10 / 30))


@pytest.mark.parametrize(
    ("task", "own", "other"),
    [
        (BOTH_ARMS, "drug", "verum"),
        (GLM | {"formula": "y ~ age", "filter": 'arm != "drug"'}, "drug", "verum"),
        ({"name": "study", "analyses": [SUBGROUPS]}, "drug", "verum"),
        (
            GLM | {"filter": 'arm %in% c("placebo", "Lev+5FU")', "categories": {"arm": ["placebo", "Lev+5FU"]}},
            "Lev+5FU",
            "Lev+5-FU",
        ),
    ],
)
def test_a_filter_does_not_hide_another_spelling(run, task, own, other):
    result, _, by_site = run(task, trial(5, own), trial(15, other))
    assert list(by_site) == ["b"]
    assert "column arm has unlisted values" in by_site["b"]
    assert other not in by_site["b"]
    for part in result.get("parts", ()):
        assert "Subgroup arm, drug: 1 of 2 sites has no rows" in part["notes"][-1]


def test_a_masked_fit_counts_another_spelling_and_names_no_site(run):
    task = GLM | {"formula": "y ~ age", "filter": 'arm == "drug"'}
    result, warning, by_site = run(task, trial(5), trial(15, "verum"), trial(5), trial(5), secagg={})
    assert "column arm has unlisted values and few or no rows of a listed level at 1 site" in warning
    assert result["notes"][-1].startswith("1 of 4 sites has no rows")
    assert not by_site


@pytest.mark.parametrize(
    ("keys", "blank", "rows", "warns"),
    [
        ({}, None, 80, True),
        ({}, "NA", 120, False),
        ({"filter": "x >= 0"}, None, 80, False),
        ({"formula": "y %in% 1 ~ x"}, None, 80, False),
        ({"formula": "I(y == 1 | x > 1) ~ I(x %in% 1)"}, None, 80, False),
    ],
)
def test_skipping_empty_lines_that_r_would_use_causes_a_warning(run, keys, blank, rows, warns):
    table = pd.DataFrame([(0, 0), (0, 1), (1, 0), (1, 1), (blank, blank), (blank, blank)] * 10, columns=["y", "x"])
    result, _, by_site = run({"name": "glm", "formula": "y %in% 1 ~ I(x %in% 1)"} | keys, table, table[::-1])
    assert result["rows"] == rows
    assert ("entirely empty rows are skipped" in str(by_site)) == warns


def test_listing_only_the_wanted_level_causes_no_warning(run):
    task = GLM | {"formula": "y ~ age", "filter": 'arm == "placebo"', "categories": {"arm": ["placebo"]}}
    result, *warnings = run(task, trial(5), trial(15, "verum"))
    assert (result["rows"], warnings) == (40, ["", {}])


@pytest.mark.parametrize(
    ("task", "expected"), [(BOTH_ARMS, "column arm has unlisted values"), (ADULTS, "column age is empty")]
)
def test_the_local_check_warns(tmp_path, capfd, task, expected):
    (tmp_path / "b").mkdir()
    trial(15, "verum").assign(age=None).to_csv(tmp_path / "b" / "t.csv", index=False)
    (tmp_path / "run.toml").write_text(tomli_w.dumps({"task": task}))
    cli.run(["data", "inspect", str(tmp_path / "run.toml"), "--data", str(tmp_path / "b")])
    assert expected in " ".join("".join(capfd.readouterr()).split())


@pytest.mark.parametrize(("drug", "verum", "count"), [(0, 1, 0), (0, 5, 1), (1, 5, 1), (5, 5, 0)])
def test_the_warning_does_not_confirm_a_rare_value(tmp_path, drug, verum, count):
    arms = ["drug"] * drug + ["verum"] * verum + ["placebo"] * 40
    trial(5).assign(arm=arms[:40]).to_csv(tmp_path / "t.csv", index=False)
    with data_warnings.collect() as warnings:
        registry.create("glm", options(BOTH_ARMS)).data_summary(Site("a", tmp_path, access=DataAccess(min_cell=5)))
    assert len(warnings) == count


@pytest.mark.parametrize("secagg", [{}, {"secagg": {}}])
def test_a_site_that_lacks_a_filtered_column_is_counted_and_named_only_without_masks(run, secagg):
    result, warning, by_site = run(ADULTS, trial(5), trial(15).assign(age=None), trial(5), trial(5), **secagg)
    assert "column age is empty in all or nearly all rows of 1 site" in warning
    assert result["notes"][-1].startswith("1 of 4 sites has no rows")
    assert list(by_site) == ([] if secagg else ["b"])
    assert [tuple(line.values()) for line in result["tables"]["exclusions"][1:3]] == [
        ("not met: age >= 18", 0, 160),
        ("undecided for a missing value: age >= 18", 40, 120),
    ]


def test_a_few_undecided_rows_share_the_line_of_their_criterion(run):
    result, _, _ = run(ADULTS, trial(5), trial(15).assign(age=[None, *[10] * 9, *[30] * 30]))
    line = result["tables"]["exclusions"][1]
    assert (line["reason"], line["excluded"]) == ("not met or undecided: age >= 18", 10)


@pytest.mark.parametrize(
    ("name", "outcome", "secagg"),
    [("glm", "status == 2", {}), ("cox", "Surv(age, status == 2)", {}), ("glm", "status == 2", {"secagg": {}})],
)
def test_a_site_without_events_is_counted_and_named_only_without_masks(run, name, outcome, secagg):
    usual = trial(5).eval("status = y + 1")
    task = GLM | {"name": name, "formula": f"{outcome} ~ arm"}
    result, _, by_site = run(task, usual, trial(15).eval("status = y"), usual, **secagg)
    assert result["notes"][-1].startswith("1 of 3 sites has rows but no event in status == 2")
    assert by_site == ({} if secagg else {"b": "no row has the event status == 2; check the site's coding"})


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (np.repeat([0.01, 0.02, 0.04, 50], [30, 30, 35, 5]), "0.02 (0.01 to 0.04)"),
        (3 + 21 * np.arange(100), "1040 (520 to 1560)"),  # R's 1042.5 (522.75 to 1562.25) at the resolution 10
    ],
)
def test_table_one_prints_the_digits_of_the_quartiles_that_it_computed(run, values, expected):
    table = pd.DataFrame({"x": values})
    result, _, _ = run({"name": "table_one", "columns": ["x"]}, table[::2], table[1::2])
    assert table_one(result, result["tables"]["characteristics"]).rows[2][1] == expected
