"""Suspicious values in tables: read correctly, or refused or reported with the setting that fixes them."""

import datetime

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet
from sklearn.datasets import load_breast_cancer, load_diabetes, load_wine

from fl import disclosure
from fl.config import to_dict
from fl.data import data_warnings, tables
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.data.tables import totals
from fl.errors import ConfigError, FaultError, TaskError
from fl.runfile.population import Population, PopulationConfig
from fl.tasks import Site, TrainingConfig, create
from fl.tasks.trainer.loop import centralised
from tests.support.workbooks import write_workbook

AGES = list(range(20, 80, 2))
DAYS = [f"2021-{month:02}-{day:02}" for month in range(2, 12) for day in (3, 14, 25)]
DATES = {"dates": {"x": "2021-01-01"}}
SEX = {"categories": {"x": ["male", "female"]}}


def task_of(**options):
    return create("tabular", {"target": "ill", "classes": [0, 1], "columns": ["x"], "missing": "mean", **options})


def write(directory, values, targets=None):
    targets = targets or [row % 2 for row in range(len(values))]
    path = directory / "t.csv"
    path.write_text("x;ill\n" + "".join(f"{value};{ill}\n" for value, ill in zip(values, targets, strict=True)))
    return path


def read(path, own=None, **options):
    """The column x as the task reads it, and the warnings."""
    with data_warnings.collect() as found:
        survey = task_of(**options).survey(Site("west", data_dir=path, task=SiteTask(**own or {})))
    assert not survey.unreadable
    return survey.values["x"], found


def refusal(path, **options):
    """The fault that training, the summary and the survey all find. Where records are hidden, it is only a warning."""
    task, site = task_of(**options), Site("west", data_dir=path)
    with pytest.raises(FaultError) as caught:
        task.train_data(site)
    assert task.data_summary(site).refused == (caught.value.message_with_hint,)
    assert task.survey(site).unreadable == (disclosure.redact_error(caught.value),)
    assert "t.csv" not in caught.value.public
    with data_warnings.hiding_records(is_hidden=True):
        assert [warning.public for warning in read(path, **options)[1]] == [caught.value.public]
    return caught.value


# ---- codes ----


@pytest.mark.parametrize(
    ("listed", "cells", "places"),
    [
        (["1882", "042"], ["1882", "01882", "042", "0042", "42", '="042"'], [0, 2, 1, 2, 2, 1]),
        (["250.1", "250"], ["250.1", "250.10", "250", "250.0", "250.00"], [0, 2, 1, 2, 2]),
        (["250.1", "250.10"], ["250.10", "250.1"], [1, 0]),
        ([1, 2.5], ["1", "1.0", "1,00", "+1", "2.50", "01", "1.000000e+00"], [0, 0, 0, 0, 1, 2, 0]),
        ([1000, 10], ["1E3", "1_0", "1000.0", "10"], [2, 2, 0, 1]),
        (["1", "2"], ["1.0", "2", "02"], [0, 1, 2]),
    ],
)
def test_a_code_matches_as_text_and_a_number_by_value(tmp_path, listed, cells, places):
    assert read(write(tmp_path, cells), categories={"x": listed})[0].tolist() == places


def test_a_class_with_other_zeros_is_refused(tmp_path):
    with pytest.raises(TaskError, match="holds '0042' in row 2, which is not one of the classes"):
        task_of(classes=["042", "1882"]).labels(write(tmp_path, [1, 2], ["042", "0042"]))


def test_group_keys_with_other_zeros_are_different_groups(tmp_path):
    keys = ["007", "7", "7.0", "007"]
    write_workbook(tmp_path / "t.xlsx", Ward=[["x", "ill", "age"], *([key, 0, 50] for key in keys)])
    (tmp_path / "t.csv").write_text("x,ill,age\n" + "".join(f"{key},0,50\n" for key in keys))
    for name in ("t.csv", "t.xlsx"):
        assert task_of(columns=["age"], group="x").example_groups(tmp_path / name).tolist() == [0, 1, 2, 0]


def test_codes_that_are_stored_as_numbers_are_reported(tmp_path):
    parquet.write_table(pa.table({"x": [42, 1882], "ill": [0, 1]}), tmp_path / "t.parquet")
    values, (warning,) = read(tmp_path, categories={"x": ["042", "1882"]})
    assert values.tolist() == [0, 1]
    assert "stored as numbers" in warning.public


def test_codes_that_are_listed_as_numbers_and_merge_are_reported(tmp_path):
    _, (warning,) = read(write(tmp_path, ["250.1", "250.10"]), categories={"x": [250.1]})
    assert "list them in quotes" in warning.public


# ---- missing-value codes ----


PROVEN_CODES = [
    *((AGES, code, {}) for code in (-999, 999, 9999, -99, -9, 888, 998, 999.9, -32768)),
    ([1, 2, 3, 4, 5] * 6, 99, {}),
    ([0, 0, 0, 0, 1, 6] * 5, 999, {}),
    (range(-15, 15), -999, {}),
    (range(0, 300_000, 10_000), -999, {}),
    *((DAYS, code, DATES) for code in ("9999-12-31", "1900-01-01", "0001-01-01", "1899-12-30")),
]
SUSPECTED_CODES = [
    (AGES, -1, {}),
    ([1, 2, 3, 4, 5] * 6, 9, {}),
    (range(180, 300, 4), 0, {}),
    (range(100, 700, 20), 999, {}),
    ([0] * 27 + [2174, 5178, 15024], 99999, {}),  # an amount that is capped
    ([49, 79, 119, 149, 189] * 6, 999, {}),
    (range(-600, 600, 40), -999, {}),
    (DAYS, "1970-01-01", DATES),
    ([f"{year}-01-01" for year in range(1950, 1980)], "1900-01-01", DATES),
]


@pytest.mark.parametrize(("clean", "code", "options"), PROVEN_CODES + SUSPECTED_CODES)
def test_a_sentinel_is_refused_or_reported_until_it_is_listed(tmp_path, clean, code, options):
    path = write(tmp_path, [*clean, code, code, code])
    if (clean, code, options) in PROVEN_CODES:
        finding = refusal(path, **options)
    else:
        _, (finding,) = read(path, **options)
    assert f"holds {code} in 3 rows" in finding.message.replace('"', "")
    assert "task.missing_values" in finding.public
    assert not any(map(str.isdigit, finding.public))
    assert "t.csv" not in finding.public
    assert read(path, {"missing_values": {"x": []}}, **options)[1] == []
    for setting in ([code], {"x": [code]}):
        for values, found in (
            read(path, missing_values=setting, **options),
            read(path, {"missing_values": setting}, **options),
        ):
            assert (np.isnan(values).tolist(), found) == ([False] * 30 + [True] * 3, [])
    assert read(path, missing_values={"x": []}, **options)[1] == []


def test_one_code_can_be_missing_and_another_real(tmp_path):
    path = write(tmp_path, [*AGES, -999, 997, 999])
    assert "holds -999 or 999 or 997" in refusal(path).message
    assert "holds 999 or 997" in refusal(path, missing_values=[-999]).message
    values, found = read(path, missing_values=[-999], value_map={"x": {}})
    np.testing.assert_equal((values[-3:], found), ([np.nan, 997, 999], []))


def test_random_tables_are_never_refused(tmp_path):
    rng = np.random.default_rng(0)
    for size in (4, 8, 15, 40, 200) * 8:
        shape = (size, 10)
        kinds = (rng.lognormal(2, 2, shape), rng.poisson(0.4, shape), rng.normal(0, 50, shape), rng.pareto(1, shape))
        columns = {f"c{number}": values for number, values in enumerate(np.hstack(kinds).round().T)}
        parquet.write_table(pa.table(columns), tmp_path / "t.parquet")
        task = create("tabular", {"target": "c0", "columns": list(columns)[1:]})
        assert not task.survey(Site("west", data_dir=tmp_path)).unreadable


@pytest.mark.parametrize(
    ("values", "options"),
    [
        ([*AGES, 99, 88], {}),
        ([-1, 0, 1] * 10, {}),
        ([-1, 1] * 15, {}),
        ([*range(10)] * 3, {}),
        (range(-99, 100, 3), {}),
        (range(0, 1000, 27), {}),
        ([0] * 100 + [*range(1500, 2200, 20)], {}),
        ([0, 50, 60, 70] * 10, {}),
        ([*DAYS, "2021-01-01", "2021-12-31"], DATES),
        ([f"{year}-01-01" for year in range(1900, 2001, 10)], DATES),
        (["male"] * 30, SEX),
        (["male", "female", "diverse"] * 10, SEX),
        (["True", "False", "None"], {"yes_no": ["x"]}),
    ],
)
def test_plausible_values_give_no_warning(tmp_path, values, options):
    assert read(write(tmp_path, values), **options)[1] == []


@pytest.mark.parametrize("load", [load_breast_cancer, load_diabetes, load_wine])
def test_public_data_sets_give_no_warning(tmp_path, load):
    columns = {f"c{number}": values for number, values in enumerate(load().data.T)}
    parquet.write_table(pa.table(columns), tmp_path / "t.parquet")
    task = create("tabular", {"target": "c0", "columns": list(columns)[1:]})
    with data_warnings.collect() as found:
        assert not task.survey(Site("west", data_dir=tmp_path)).refused
    assert found == []


def test_missing_codes_are_compared_in_the_unit_and_notation_of_the_file(tmp_path):
    path = write(tmp_path, ["1,5", "-999,0", "n.k.", "-499,5"])
    values, _ = read(path, {"rename": {"x": {"factor": 2}}}, missing_values=[-999, "N.K."])
    np.testing.assert_equal(values, [3, np.nan, np.nan, -999])
    path = write(tmp_path, ["31DEC9999:23:59:59", "2.1.2021", "0000-00-00"])
    values, _ = read(path, missing_values=[datetime.date(9999, 12, 31)], **DATES)
    np.testing.assert_equal(values, [np.nan, 1, np.nan])


def test_a_code_for_all_columns_does_not_erase_a_class(tmp_path):
    path = write(tmp_path, [0, 5, 7, 9], [0, 1, 0, -9])
    assert task_of(missing_values=[0, -9], missing_target="skip").labels(path).tolist() == [0, 1, 0]


# ---- value maps ----


@pytest.mark.parametrize(
    ("listed", "cells", "num_warnings"),
    [
        (["I", "II"], ["I", "III", "IIa"] * 10, 0),
        (["A", "O"], ["AB", "O"] * 10, 0),
        (["Nigeria", "Mali"], ["Niger", "Mali"] * 10, 1),
        (["normal", "high"], ["no", "high"] * 10, 1),
        (["250.1", "401"], ["250.10", "401"] * 10, 1),
        (["sepsis"], ["other"] * 30, 1),
        (["c0", "c1"], [f"c{number}" for number in range(50)] * 2, 1),
        (["E10", "E11", "C50"], ["E11", *["I10", "J18", "K35", "M54", "N39", "R07", "S72"] * 9], 1),
        (["surgery", "medicine"], ["icu"] * 4, 1),
    ],
)
def test_values_that_may_really_be_other_are_not_refused(tmp_path, listed, cells, num_warnings):
    assert len(read(write(tmp_path, cells), categories={"x": listed})[1]) == num_warnings


@pytest.mark.parametrize("cells", [["M", "F"], ["1", "2"], ["male", "F"]])
def test_other_spellings_of_categories_are_refused_until_they_are_mapped(tmp_path, cells):
    path = write(tmp_path, cells * 10)
    fault = refusal(path, **SEX)
    assert "task.value_map.x" in fault.public
    assert repr(cells[1]) in fault.message
    assert cells[1] not in fault.public
    values, found = read(path, {"value_map": {"x": {}}}, **SEX)
    assert (values[1], found) == (2, [])
    value_map = {"x": {"male": ["m", 1], "female": ["f", 2]}}
    for values, found in (read(path, {"value_map": value_map}, **SEX), read(path, value_map=value_map, **SEX)):
        assert (values.tolist(), found) == ([0, 1] * 10, [])


def test_several_values_map_to_one_class_after_the_map_of_the_site(tmp_path):
    path = write(tmp_path, AGES[:5], [0, 1, "2.0", 3, "severe"])
    site = Site("west", data_dir=path, task=SiteTask(value_map={"ill": {"3": "severe"}}))
    assert "task.value_map" in task_of().survey(site).refused[0]
    assert task_of(value_map={"ill": {"1": [2, 3]}}).data_summary(site).classes == {"0": 1, "1": 4}


def test_words_map_to_numbers(tmp_path):
    path = write(tmp_path, ["1,5", "ND", "n/a", "2"])
    np.testing.assert_equal(read(path, value_map={"x": {"0.25": "nd"}})[0], [1.5, 0.25, np.nan, 2])


def test_shards_and_the_centre_are_recoded_exactly_once(tmp_path):
    rows = [f"<{n + 1},{n % 3 + 1 if n % 5 else ''},{n + 1:02}/03/2021 0{n % 9}:30,{n % 2 + 1}" for n in range(20)]
    source = tmp_path / "all.csv"
    source.write_text("\n".join([*rows, "-999,1,9999-12-31,1"]))
    task = task_of(
        columns=["x", "at", "fever"],
        header=["x", "ill", "at", "fever"],
        dates={"at": "2021-03-01"},
        yes_no=["fever"],
        value_map={"ill": {"0": 1, "1": [2, 3]}, "fever": {"no": 1, "yes": 2}},
        missing_values=[-999, "9999-12-31"],
        missing_target="skip",
        censored="half",
        path=str(source),
        centre=str(source),
    )
    labels = [int(n % 3 > 0) for n in range(20) if n % 5] + [0]
    assert task.labels(None).tolist() == task.centre_data().tensors[1].tolist() == labels
    indices = np.array([0, 1, 2, 3, 4, 16])  # these dates alone could begin with the month
    (tmp_path / "shard").mkdir()
    task.write_shard(None, indices, tmp_path / "shard")
    shard, shared = Site("a", data_dir=tmp_path / "shard"), Site("a", examples=indices)
    np.testing.assert_equal(task.survey(shard).values["x"], [1, 1.5, 2, 2.5, 3.5, np.nan])
    np.testing.assert_equal(dict(task.survey(shard).values), dict(task.survey(shared).values))
    assert task.train_data(shard).tensors[0].tolist() == task.train_data(shared).tensors[0].tolist()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"value_map": {"x": {"M": "male"}}, **SEX}, "maps 'male' to M, which is not a value of that column"),
        ({"value_map": {"ill": {"0": [2], "1": [2]}}}, "maps 2 to both 0 and 1"),
        ({"value_map": {"ill": [1, 2]}}, "must list the file's values"),
        ({"value_map": {"x": {"0": 1}}}, "only words can become numbers"),
        ({"missing_values": {"age": [1]}}, "task.missing_values names age"),
        ({"missing_values": [[1]]}, "must hold numbers, texts or dates"),
        ({"header": ["x", "x"]}, "task.header names x twice"),
    ],
)
def test_a_malformed_setting_is_refused_before_a_run(options, words):
    with pytest.raises(ConfigError, match=words):
        task_of(**options)


def test_a_toml_date_without_quotes_is_stored_as_text():
    stored = to_dict(task_of(missing_values={"x": [datetime.date(9999, 12, 31)]}, **DATES))
    assert stored["missing_values"] == {"x": ["9999-12-31"]}


def test_a_simulated_site_reads_the_site_file_in_its_directory(tmp_path):
    for name, cells in (("north", ["male", "female"]), ("west", ["M", "F"])):
        (tmp_path / name).mkdir()
        write(tmp_path / name, cells)
    (tmp_path / "west" / "site.toml").write_text('[task.value_map]\nx = { male = "M", female = "F" }\n')
    task = task_of(**SEX)
    population = Population(PopulationConfig(data=str(tmp_path)), None, task, 0)
    assert [task.survey(population.site(name)).values["x"].tolist() for name in population.names] == [[0, 1]] * 2


def test_unset_keys_stay_out_of_the_options_that_private_runs_digest():
    keys = {"header", "missing_values", "value_map", "missing_target", "censored", "totals_row", "year_cutoff"}
    assert not keys & to_dict(task_of()).keys()


def test_differential_privacy_refuses_only_settings_that_depend_on_other_records_or_count_values():
    def check(**options):
        task_of(scale={"x": [50, 10]}, **options).check_private()

    check(missing_values={"x": [-999]}, value_map={"ill": {"1": 2}}, missing_target="skip", censored="half")
    with pytest.raises(TaskError, match=r"task\.totals_row"):
        check(totals_row="skip")
    with pytest.raises(TaskError, match=r"task\.missing_values applies to ill"):
        check(missing_values=[9], missing_target="skip")


# ---- totals, none, time of day ----


@pytest.mark.parametrize("row", [0, 30])
def test_a_totals_row_is_refused_until_it_is_skipped_or_kept(tmp_path, row):
    values, costs = [*AGES], [round(1.37 * age, 2) for age in AGES]
    values.insert(row, sum(values))
    costs.insert(row, round(sum(costs)))
    path = write(tmp_path, values, costs)
    fault = refusal(path, classes=[])
    assert f"row {row + 1} holds the sums" in fault.message
    assert "task.totals_row" in fault.public
    for setting, expected in (("skip", AGES), ("keep", values)):
        for found, warnings in (
            read(path, classes=[], totals_row=setting),
            read(path, {"totals_row": setting}, classes=[]),
        ):
            assert (found.tolist(), warnings) == (expected, [])


def with_sums(layout, values):
    first, second, third = values[:12], values[12:13], values[13:]
    blocks = [*first, sum(first), *second, sum(second), *third, sum(third)]
    return {
        "sorted": [*first, sum(values), *second, *third],
        "subtotals": blocks,
        "subtotals and total": [*blocks, sum(values)],
    }[layout]


@pytest.mark.parametrize("layout", ["sorted", "subtotals", "subtotals and total"])
def test_sums_within_a_table_are_refused_until_they_are_skipped(tmp_path, layout):
    ages = [*AGES, 0, *AGES]
    costs = [round(1.37 * age, 2) for age in ages]
    path = write(tmp_path, with_sums(layout, ages), [round(cost, 2) for cost in with_sums(layout, costs)])
    assert refusal(path, classes=[]).key == "task.totals_row"
    found, warnings = read(path, classes=[], totals_row="skip")
    assert (found.tolist(), warnings) == (ages, [])


def test_a_totals_row_above_a_row_of_means_is_refused(tmp_path):
    values = [*AGES, sum(AGES), round(np.mean(AGES), 2)]
    assert refusal(write(tmp_path, values, values), classes=[]).key == "task.totals_row"


def test_counts_amounts_and_doubled_rows_are_not_taken_for_sums():
    rng = np.random.default_rng(0)
    draws = [
        lambda size: rng.poisson(0.7, size),
        lambda size: rng.integers(0, 2, size),
        lambda size: rng.integers(1, 4, size),
        lambda size: rng.lognormal(3, 1, size).round(),
        lambda size: np.repeat(rng.integers(1, 99, size // 2), 2),
        lambda size: np.arange(size),
    ]
    for draw in draws:
        assert not any(totals.find([draw(size).astype(float)]) for size in rng.integers(40, 200, 500))


def test_a_short_column_whose_last_value_is_its_sum_is_only_reported(tmp_path):
    _, (warning,) = read(write(tmp_path, [1, 1, 2, 4, 8, 16, 32]))
    assert "seems to have a totals row" in warning.public


def test_under_differential_privacy_no_row_is_skipped_as_totals(tmp_path):
    path, own = write(tmp_path, [*AGES, sum(AGES)]), SiteTask(totals_row="skip")
    assert task_of().survey(Site("west", path, task=own, access=DataAccess(is_private=True))).rows == len(AGES) + 1


def test_a_totals_row_without_a_target_is_skipped_with_the_other_such_rows(tmp_path):
    found, warnings = read(write(tmp_path, [*AGES, sum(AGES)], [1] * 29 + ["", ""]), missing_target="skip")
    assert (found.tolist(), warnings) == (AGES[:-1], [])


@pytest.mark.parametrize(
    ("cells", "expected", "count"),
    [
        (["yes", "none", ""], [1, 0, np.nan], 0),
        (["yes", "no", "none"], [1, 0, 0], 1),
        (["Yes", "None"], [1, np.nan], 1),
    ],
)
def test_none_in_a_yes_no_column_is_no_or_is_reported(tmp_path, cells, expected, count):
    path = write(tmp_path, cells)
    values, found = read(path, yes_no=["x"])
    np.testing.assert_equal(values, expected)
    assert len(found) == count
    values, found = read(path, yes_no=["x"], value_map={"x": {"no": "none"}})
    assert (values[1], found) == (0, [])


def test_none_in_a_workbook_is_not_lost_among_numbers(tmp_path):
    write_workbook(tmp_path / "t.xlsx", Ward=[["x", "ill"], [1, 1], ["none", 0]])
    assert read(tmp_path, yes_no=["x"])[0].tolist() == [1, 0]


def test_a_model_learns_from_the_time_of_day(tmp_path):
    minutes = range(0, 1440, 5)
    path = write(tmp_path, [f"2021-01-01 {it // 60:02}:{it % 60:02}" for it in minutes], [it // 720 for it in minutes])
    task = task_of(hidden=[], path=str(path), **DATES)
    assert centralised(task, TrainingConfig(), epochs=10, seed=1).metrics["accuracy"] > 0.9
    (column,) = task.data_summary(Site("west", data_dir=path)).columns
    assert (column.lowest, column.highest) == ("2021-01-01", "2021-01-01 23:55:00")


def test_typed_timestamps_keep_their_time_of_day(tmp_path):
    noon = datetime.datetime(2021, 1, 2, 12)
    zoned = pa.array([noon], pa.timestamp("ns")).cast(pa.timestamp("ns", "Asia/Tokyo"))
    parquet.write_table(pa.table({"x": zoned, "ill": [1]}), tmp_path / "t.parquet")
    assert read(tmp_path, **DATES)[0].tolist() == [1.5]
    assert tables.open_table(tmp_path / "t.parquet", ["x"]).days("x", datetime.date(2021, 1, 1)).tolist() == [1]


def test_a_time_of_day_that_cannot_be_parsed_is_reported(tmp_path):
    values, (warning,) = read(write(tmp_path, ["2021-01-02 around 5", "2021-01-03"]), **DATES)
    assert values.tolist() == [1, 2]
    assert "dropped" in warning.public


def test_two_digit_years_in_the_future_are_refused_until_the_cutoff_is_set(tmp_path):
    path = write(tmp_path, ["04-MAR-49", "04-MAR-75"])
    assert "task.year_cutoff" in refusal(path, **DATES).public
    values, found = read(path, year_cutoff=1925, **DATES)
    expected = [(datetime.date(year, 3, 4) - datetime.date(2021, 1, 1)).days for year in (1949, 1975)]
    assert read(path, {"year_cutoff": 1925}, **DATES)[0].tolist() == expected
    assert read(path, year_cutoff=1950, **DATES)[1] == []
    assert (values.tolist(), found) == (expected, [])


@pytest.mark.parametrize(
    "cycle", [(1, 2, 3), (0, 1, 2, 3), (1, 1, 2), (0.5, 1, 1.5), (2, 1, 3, 1, 2, 3), (5, 10, 15, 30)]
)
def test_visits_or_doses_that_add_up_are_no_subtotals(cycle):
    assert totals.find([np.tile(np.array(cycle, float), 100)]) is None
