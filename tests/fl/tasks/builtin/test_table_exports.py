"""Exports of databases, laboratories and statistics programs are read without editing."""

import datetime
import json

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fl.data import tables
from fl.data.column_mapping import SiteTask
from fl.errors import TaskError
from fl.tasks import Site, create
from tests.support.workbooks import write_workbook

NAN = np.nan


def task_of(**options):
    return create("tabular", {"target": "ill", "classes": [0, 1], "columns": ["x"], "missing": "mean", **options})


def save(directory, content, name="t.csv"):
    (directory / name).write_text(content)
    return directory


def read(directory, own=None, **options):
    survey = task_of(**options).survey(Site("west", data_dir=directory, task=SiteTask(**own or {})))
    assert not survey.unreadable
    assert survey.rows < 2 or not survey.refused
    return dict(survey.values)


def refused(directory, **options):
    with pytest.raises(TaskError) as caught:
        task_of(**options).train_data(Site("west", data_dir=directory))
    return caught.value


MIDNIGHT = (
    *("04MAR2024", "04mar2024", "04MAR24", "04-MAR-24", "04-Mar-2024", "4 Mar 2024", "4 March 2024", "March 4, 2024"),
    *("Mar 4th 2024", "Mon, 4 Mar 2024", "2024-Mar-04", "4. März 2024", "4 mars 2024", "20240304", "20240304+0100"),
)
EVENING = (
    *("04MAR2024:18:00:00", "04MAR24:18:00:00.000", "04mar2024 18:00:00", "04-MAR-24 06.00.00.000000 PM"),
    *("04-MAR-24 07.00.00.000000000 PM +01:00", "2024030418", "202403041800", "20240304180000.0000"),
    *("20240304130000-0500", "2024-03-04T18:00:00Z", "2024-03-04 23:30+05:30", "2024-03-04 18:00", "20240304T1800"),
    *("4.3.2024, 18:00 Uhr", "Mar  4 2024  6:00PM", "2024-03-04 18:00:00 UTC", "2024-03-05 00:00:00 +0600"),
)


@pytest.mark.parametrize(("text", "day"), [*((it, 3) for it in MIDNIGHT), *((it, 3.75) for it in EVENING)])
def test_dates_of_sas_oracle_hl7_and_people_are_parsed(tmp_path, text, day):
    assert read(save(tmp_path, f'x,ill\n"{text}",1\n'), dates={"x": "2024-03-01"})["x"].tolist() == [day]


@pytest.mark.parametrize("text", ["30FEB2024", "04XYZ2024", "202403", "03/04/24", "Mar 2024", "45355", "4 jui 2024"])
def test_an_incomplete_or_impossible_date_is_refused(tmp_path, text):
    assert "which is not a date" in refused(save(tmp_path, f"x,ill\n{text},1\n"), dates={"x": "2024-03-01"}).message


def test_redcap_checkboxes_are_yes_no_columns(tmp_path):
    save(tmp_path, "x___1,x___2,ill\nChecked,0,Checked\nUnchecked,1,Unchecked\n")
    boxes = ["x___1", "x___2"]
    np.testing.assert_equal(
        read(tmp_path, columns=boxes, yes_no=boxes), {"x___1": [1, 0], "x___2": [0, 1], "ill": [1, 0]}
    )
    assert "list x___1, x___2 in task.columns and task.yes_no" in refused(tmp_path).hint
    assert "task.yes_no" in refused(tmp_path, columns=boxes).hint


# ---- no header ----

HEADER = ["id", "x", "ill"]


def test_a_missing_header_is_reported_without_the_first_record(tmp_path):
    error = refused(save(tmp_path, "Ada,0.5,0\nBob,12.5,1\n"))
    assert "seems to have no header row" in error.message
    assert "task.header" in error.hint
    assert "task.header" in error.public
    assert not any(value in error.public for value in ("Ada", "0.5"))


@pytest.mark.parametrize(
    "content",
    [
        "a,0.5,0\nb,12.5,1\n",
        "\ufeffa;0,5;0\r\nb;12,5;1\r\n",
        "a 0.5 0\nb 12.5 1\n",
        "Ward 3\n\na,0.5,0\nb,12.5,1\n",
        "a,0.5,0,\nb,12.5,1,\n",
        "ill,x\n0,0.5\n1,12.5\n",
    ],
)
def test_column_names_are_given_by_the_run_file_or_the_site(tmp_path, content):
    save(tmp_path, content, "t.data")
    for found in (read(tmp_path, header=HEADER), read(tmp_path, {"header": tuple(HEADER)}, header=["ill", "x", "id"])):
        np.testing.assert_equal(found, {"x": [0.5, 12.5], "ill": [0, 1]})


def test_a_workbook_may_lack_its_header(tmp_path):
    write_workbook(tmp_path / "t.xlsx", Ward=[["a", 0.5, 0], ["b", 12.5, 1]])
    assert read(tmp_path, header=HEADER)["x"].tolist() == [0.5, 12.5]
    assert "has 3 columns, but task.header names 2" in refused(tmp_path, header=["x", "ill"]).message


@pytest.mark.parametrize("header", [["x", "ill"], [*HEADER, "more"]])
def test_a_header_of_another_width_is_refused(tmp_path, header):
    error = refused(save(tmp_path, "1,1,0\n2,0,1\n"), header=header)
    assert f"has 3 columns, but task.header names {len(header)}" in error.message


def test_files_in_the_style_of_the_uci_repository_are_read(tmp_path):
    save(tmp_path, "63.0,1.0,233.0,0\n32,4,0,3\n.7,?,?,1\n", "processed.ward.data")
    save(tmp_path, "Donated in 1988", "README.txt")
    options = {"header": ["x", "cp", "chol", "ill"], "columns": ["x", "cp", "chol"], "categories": {"cp": [1, 4]}}
    found = read(tmp_path, missing_values={"chol": [0]}, value_map={"ill": {"1": [1, 2, 3, 4]}}, **options)
    np.testing.assert_equal(found, {"x": [63, 32, 0.7], "cp": [0, 1, NAN], "chol": [233, NAN, NAN], "ill": [0, 1, 1]})


# ---- censored values and open outcomes ----


@pytest.mark.parametrize(
    ("censored", "expected"),
    [("limit", [0.5, 12.5, 300, 2, -2]), ("half", [0.25, 12.5, 300, 1, -2]), ("missing", [NAN, 12.5, NAN, NAN, NAN])],
)
def test_censored_values_are_read_as_the_run_file_says(tmp_path, censored, expected):
    save(tmp_path, "x;ill\n<0,5;0\n12,5;1\n>= 300;1\n≤2;0\n<-2;0\n")
    np.testing.assert_equal(read(tmp_path, censored=censored)["x"], expected)
    error = refused(tmp_path)
    assert "task.censored" in error.hint
    assert "task.censored" in error.public


@pytest.mark.parametrize("classes", [[0, 1], []])
def test_rows_without_a_target_are_skipped_and_counted(tmp_path, classes):
    save(tmp_path, "x,ill\n1,0\n2,\n,\n3,n/a\n4,1\n")
    assert 'task.missing_target = "skip"' in refused(tmp_path, classes=classes).public
    options = {"classes": classes, "missing_target": "skip"}
    assert read(tmp_path, **options)["x"].tolist() == [1, 4]
    summary = task_of(**options).data_summary(Site("west", data_dir=tmp_path))
    assert "2 rows without a target left out" in summary.notes[0]
    save(tmp_path, "x,ill\n1,0\n2,\n,\nabc,1\n")
    assert "in row 4" in refused(tmp_path, **options).message


def test_the_text_task_takes_the_same_settings(tmp_path):
    save(tmp_path, "fine,0\nunclear,-1\nbad,2\nopen,\n")
    options = {"header": ["text", "label"], "value_map": {"label": {"1": 2}}, "missing_values": [-1]}
    task = create("text", {"base": "unused", "classes": [0, 1], "missing_target": "skip", **options})
    assert task.labels(tmp_path / "t.csv").tolist() == [0, 1]
    task.write_shard(tmp_path / "t.csv", np.array([1]), tmp_path)
    assert task.labels(tmp_path / "shard.parquet").tolist() == [1]
    with pytest.raises(TaskError, match=r"task\.missing_values applies to label"):
        task.check_private()


# ---- JSON ----

RECORDS = [{"x": "<0.5", "ill": 0, "tags": ["a"]}, {"ill": 1, "x": 12.5}, {"ill": 1}, {"x": None, "ill": 0}]


@pytest.mark.parametrize(
    "content",
    [
        json.dumps(RECORDS),
        "\ufeff" + json.dumps(RECORDS, indent=2),
        json.dumps({"count": 4, "data": RECORDS}),
        "\n".join(map(json.dumps, RECORDS)),
    ],
)
def test_json_records_are_read_in_each_layout(tmp_path, content):
    found = read(save(tmp_path, content, "t.json"), censored="limit")
    np.testing.assert_equal(found, {"x": [0.5, 12.5, NAN, NAN], "ill": [0, 1, 1, 0]})


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("[[1, 0], [2, 1]]", "not a JSON array of objects"),
        ('[{"x": 1, "ill": 0}, {"x"', "not valid JSON"),
        ('{"x": [1, 2], "ill": [0, 1]}', "column x holds a list or an object in row 1"),
        ("[]", "is empty"),
    ],
)
def test_other_json_is_refused(tmp_path, content, words):
    assert words in refused(save(tmp_path, content, "t.json")).public


@pytest.mark.parametrize("name", ["meta.json", "original.sav", "old.data"])
def test_a_newer_format_does_not_displace_the_table_of_a_site(tmp_path, name):
    save(save(tmp_path, "x,ill\n1,0\n", "t.txt"), "{}", name)
    assert tables.find(tmp_path, "site west").name == "t.txt"


# ---- SPSS, Stata, SAS ----

FRAME = pd.DataFrame(
    {
        "x": [0.5, NAN, 12.5],
        "day": [datetime.date(2020, 1, 1), datetime.date(2020, 3, 15), None],
        "seen": pd.to_datetime(["2020-01-01 06:00", "2020-01-02 12:00", None]),
        "icd": ["042", "0042", ""],
        "ill": [0.0, 1.0, 1.0],
    }
)
KINDS = {
    "columns": ["x", "day", "seen", "icd"],
    "dates": {"day": "2020-01-01", "seen": "2020-01-01"},
    "categories": {"icd": ["042"]},
}
WRITERS = {"t.sav": pyreadstat.write_sav, "t.dta": pyreadstat.write_dta, "t.xpt": pyreadstat.write_xport}


@pytest.mark.parametrize("name", WRITERS)
def test_statistics_files_give_numbers_dates_and_codes(tmp_path, name):
    WRITERS[name](FRAME, tmp_path / name)
    expected = {"x": FRAME.x, "day": [0, 74, NAN], "seen": [0.25, 1.5, NAN], "icd": [0, 1, NAN], "ill": FRAME.ill}
    np.testing.assert_equal(read(tmp_path, **KINDS), {key: list(values) for key, values in expected.items()})
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:100])
    assert "cannot be read" in refused(tmp_path).public


@pytest.mark.parametrize("name", ["t.sav", "t.dta"])
def test_the_run_file_may_list_value_labels_or_codes(tmp_path, name):
    frame = pd.DataFrame({"x": [1, 2, 9], "fever": [1, 0, 1], "ill": [1, 2, 2]})
    labels = {"x": {1: "Male", 2: "Female", 9: "Refused"}, "fever": {1: "No", 0: "Yes"}, "ill": {1: "well", 2: "ill"}}
    WRITERS[name](frame, tmp_path / name, variable_value_labels=labels)
    options = {"columns": ["x", "fever"], "yes_no": ["fever"]}
    expected = {"x": [1, 0, NAN], "fever": [0, 1, 0], "ill": [0, 1, 1]}
    for categories, classes in ((["female", "male"], ["well", "ill"]), ([2, 1], [1, 2])):
        for code in (9, "refused"):
            found = read(tmp_path, categories={"x": categories}, classes=classes, missing_values=[code], **options)
            np.testing.assert_equal(found, expected)


def polish_file(path, encoding, **options):
    """Write the towns Łódź and Kiel into a statistics file."""
    town = "Łódź".encode(encoding)
    frame = pd.DataFrame({"x": ["Q" * len(town), "Kiel"], "ill": [0, 1]})
    WRITERS[path.name](frame, path, **options)
    path.write_bytes(path.read_bytes().replace(b"Q" * len(town), town))
    return path


@pytest.mark.parametrize(("name", "options"), [("t.xpt", {}), ("t.dta", {"version": 12}), ("t.dta", {"version": 13})])
def test_a_statistics_file_that_states_no_encoding_needs_a_declared_one(tmp_path, name, options):
    towns = {"x": ["Kiel", "Łódź"]}
    path = polish_file(tmp_path / name, "cp1250", **options)
    assert read(path, categories=towns, encoding="cp1250")["x"].tolist() == [1, 0]
    assert "neither UTF-8 nor in a declared encoding" in refused(tmp_path, categories=towns).public
    assert tables.open_table(path, ["x"], is_lenient=True).is_missing("x").tolist() == [True, False]
    assert read(polish_file(path, "utf-8", **options), categories=towns)["x"].tolist() == [1, 0]


@pytest.mark.parametrize("name", ["t.sav", "t.dta"])
def test_the_encoding_that_a_statistics_file_states_overrides_the_declared_one(tmp_path, name):
    path = polish_file(tmp_path / name, "utf-8")
    assert read(path, categories={"x": ["Kiel", "Łódź"]}, encoding="cp1250")["x"].tolist() == [1, 0]


def test_user_defined_missing_values_are_missing(tmp_path):
    frame = pd.DataFrame({"x": [50.0, -9, 998], "ward": ["a", "zz", "a"], "ill": [0, 1, 1]})
    pyreadstat.write_sav(frame, tmp_path / "t.sav", missing_ranges={"x": [{"lo": 990, "hi": 999}, -9], "ward": ["zz"]})
    found = read(tmp_path / "t.sav", columns=["x", "ward"], categories={"ward": ["a"]})
    np.testing.assert_equal([found["x"], found["ward"]], [[50, NAN, NAN], [0, NAN, 0]])
    frame["x"] = [50.0, "a", "b"]
    pyreadstat.write_dta(frame, tmp_path / "t.dta", missing_user_values={"x": ["a", "b"]})
    np.testing.assert_equal(read(tmp_path / "t.dta")["x"], [50, NAN, NAN])


def test_a_stata_date_is_known_in_any_display_format(tmp_path):
    frame = pd.DataFrame({"x": [21915.0], "ill": [1]})  # Stata counts days from 1960-01-01
    pyreadstat.write_dta(frame, tmp_path / "t.dta", variable_format={"x": "%tdDD/NN/CCYY"})
    assert read(tmp_path, dates={"x": "2019-12-31"})["x"].tolist() == [1]
