"""Real-world table files give the same tensors as a clean one, or raise an error that names the cause."""

import datetime
import gzip
import logging
import sys
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from fl.data import tables
from fl.errors import TaskError
from fl.tasks import Site, create
from tests.support.workbooks import write_workbook

HEAD = ("age", "weight", "cells", "sepsis")
ROWS = [
    (54, 81.5, 6250, "no"),
    (61, 74.25, 11250, "yes"),
    (47, 66.75, 5125, "no"),
    (73, 90.5, 13400, "yes"),
    (39, 58.25, 4750, "no"),
    (68, 77.5, 12100, "yes"),
    (55, 84.25, 7300, "no"),
    (42, 69.5, 10875, "yes"),
]
OPTIONS = {"target": "sepsis", "columns": list(HEAD[:3]), "classes": ["no", "yes"]}


def text(separator=",", *, head=HEAD, rows=ROWS, form=str, end="\n"):
    return "".join(separator.join(line) + end for line in [head, *([form(value) for value in row] for row in rows)])


def comma(value):
    return str(value).replace(".", ",")


def grouped(thousands, decimal):
    def form(value):
        if isinstance(value, str):
            return value
        return f"{value:,.2f}".translate({ord(","): thousands, ord("."): decimal})

    return form


def with_value(value, *, row=2, column=1):
    rows = [list(each) for each in ROWS]
    rows[row][column] = value
    return rows


def sepsis(**spelling):
    return [(*row[:3], spelling[row[3]]) for row in ROWS]


def tensors(directory, **options):
    task, site = create("tabular", {**OPTIONS, **options}), Site("ward-3", data_dir=directory)
    data = [*task.train_data(site).tensors, *task.evaluation_data(site).tensors]
    return [part.numpy().tobytes() for part in data]


@pytest.fixture
def clean(tmp_path):
    (tmp_path / "clean").mkdir()
    (tmp_path / "clean" / "ward.csv").write_text(text())
    return tmp_path / "clean"


@pytest.fixture
def save(tmp_path):
    """Writes the one file of a site, and returns the site's directory."""

    def write(content, name="ward.csv"):
        (tmp_path / "site").mkdir(exist_ok=True)
        (tmp_path / "site" / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return tmp_path / "site"

    return write


GERMAN = text(";", form=comma)
BELOW = text().split("\n", 4)[4]
NOTED = ("note", *HEAD)
WRITTEN = {
    "semicolons and decimal commas": GERMAN,
    "semicolons and decimal points": text(";"),
    "tabs": text("\t", form=comma),
    "bars": text("|"),
    "commas for both, in quotes": text(form=lambda value: f'"{comma(value)}"'),
    "points between thousands": text(";", form=grouped(".", ",")),
    "commas between thousands": text(";", form=grouped(",", ".")),
    "apostrophes between thousands": text(";", form=grouped("'", ".")),
    "narrow spaces between thousands": text(";", form=grouped("\u202f", ",")),
    "a mark before utf-8": b"\xef\xbb\xbf" + GERMAN.encode(),
    "utf-16": GERMAN.encode("utf-16"),
    "utf-32": GERMAN.encode("utf-32"),
    "hard spaces between thousands": text(";", form=grouped("\xa0", ",")),
    "lines of Windows": text(end="\r\n"),
    "lines of an old Macintosh": text(end="\r"),
    "a line that names the separator": f"sep=;\r\n{GERMAN}",
    "a title above": f"Ward 3, 2024\n\n{text()}",
    "a title in as many cells": f"Ward 3;;;\n;;;\n{GERMAN}",
    "comments": f"# exported, 2024-01-01\n{text(rows=ROWS[:3])}# a break, and on\n{BELOW}",
    "empty rows at the end": f"{text()},,,\n,,,\n",
    "spaces at the end": f"{text()}   \n\t\n",
    "the sign with which DOS ended files": f"{text()}\x1a",
    "separators at the end of lines": text(end=",\n"),
    "separators at the end of rows only": text(end=",\n").replace("sepsis,", "sepsis"),
    "separators at the end of some rows": text().replace("yes\n", "yes,\n"),
    "empty cells at the end of some rows left out": text(
        head=(*HEAD, "note", "more"), rows=[(*row, "a", "b") if row[0] > 50 else row for row in ROWS]
    ),
    "decimal commas in rows of other lengths": f"{GERMAN[:-1]};;\n",
    "a header in other letters": text(head=("Age", "WEIGHT", " cells ", "Sepsis\u200b")),
    "a header in quotes after spaces": text(", ", head=[f'"{name}"' for name in HEAD]),
    "classes in other letters": text(rows=sepsis(no=" No", yes="YES ")),
    "other columns": text(head=("name", *HEAD, "note"), rows=[("Ada", *row, "-") for row in ROWS]),
    "numbers with plus and zeros": text(rows=[(f"+0{row[0]}.00", *row[1:]) for row in ROWS]),
    "numbers as formulas": text(";", rows=[(f'="{row[0]}"', *row[1:]) for row in ROWS]),
    "numbers by powers of ten": text(";", rows=[(*row[:2], f"{row[2]:.4E}", row[3]) for row in ROWS], form=comma),
    "line breaks in quotes": text(head=NOTED, rows=[(f'"a ""b"",\n{row[0]}"', *row) for row in ROWS]),
    "a lone quotation mark": text(head=NOTED, rows=[(f'{row[0]}" needle', *row) for row in ROWS]),
}


@pytest.mark.parametrize("content", WRITTEN.values(), ids=WRITTEN)
def test_a_text_gives_the_tensors_of_the_clean_one(clean, save, content):
    assert tensors(save(content)) == tensors(clean)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("ward.tsv", text("\t")),
        ("ward.txt", text("\t", form=comma).encode("utf-16")),
        ("WARD.CSV", text()),
        ("ward.csv.gz", gzip.compress(GERMAN.encode())),
        ("ward.tsv.gz", gzip.compress(text("\t").encode("utf-16"))),
    ],
)
def test_other_names_are_read(clean, save, name, content):
    assert tensors(save(content, name)) == tensors(clean)


CODED = [
    ([False, True], {"no": "False", "yes": "True"}),
    ([False, True], {"no": "FALSCH", "yes": "WAHR"}),
    ([False, True], {"no": "non", "yes": "oui"}),
    ([False, True], {"no": "0", "yes": "1"}),
    ([0, 1], {"no": "0.0", "yes": "1.0"}),
    ([0, 1], {"no": "false", "yes": "true"}),
    (["gut", "böse"], {"no": "GUT", "yes": "Bo\u0308se"}),
]


@pytest.mark.parametrize(("classes", "spelling"), CODED)
def test_classes_are_known_in_the_spellings_of_programs(clean, save, classes, spelling):
    assert tensors(save(text(rows=sepsis(**spelling))), classes=classes) == tensors(clean)


SPELLINGS = ["", " ", "NA", "n/a", "-", "?", "None", "<NA>", "#N/A", "#NV", "#DIV/0!", "k. A.", "keine Angabe", "n.d."]


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_missing_value_is_known_in_any_spelling(clean, save, spelling):
    (clean / "ward.csv").write_text(text(rows=with_value("NaN")))
    assert tensors(save(text(rows=with_value(spelling))), missing="mean") == tensors(clean, missing="mean")
    with pytest.raises(TaskError, match="column weight is empty in row 3"):
        tensors(save(text(rows=with_value(spelling))))


def test_a_parquet_file_and_a_workbook_give_the_same_tensors(clean, tmp_path):
    columns = dict(zip(HEAD, zip(*ROWS, strict=True), strict=True))
    (tmp_path / "parquet").mkdir()
    parquet.write_table(pa.table(columns), tmp_path / "parquet" / "ward.parquet")
    (tmp_path / "texts").mkdir()
    texts = {name: [comma(value) for value in values] for name, values in columns.items()}
    parquet.write_table(pa.table(texts), tmp_path / "texts" / "ward.parquet")
    (tmp_path / "book").mkdir()
    write_workbook(tmp_path / "book" / "ward.xlsx", Notes=[["age"], ["of the patient"]], Ward=[["Ward 3"], HEAD, *ROWS])
    for kind in ("parquet", "texts", "book"):
        assert tensors(tmp_path / kind) == tensors(clean), kind


def test_a_workbook_may_hold_dates_booleans_and_missing_values(tmp_path):
    day = datetime.date(2024, 3, 1)
    rows = [[number, day + datetime.timedelta(number), number % 2 == 0] for number in range(10)]
    write_workbook(tmp_path / "a.xlsx", Ward=[["age", "since", "ill"], *rows, ["#N/A", day, True], [None] * 3])
    table = tables.open_table(tmp_path / "a.xlsx", ["age", "since", "ill"], numbers=["age"])
    assert table.num_rows == 11
    assert table.days("since", day)[:10].tolist() == list(range(10))
    assert table.booleans("ill")[:2].tolist() == [1, 0]
    assert np.isnan(table.numbers("age")[10])


def test_line_breaks_in_quotes_are_read_wherever_blocks_end(tmp_path):
    path = tmp_path / "large.csv"
    with path.open("w") as file:
        file.write("note,age\n")
        note = '"' + "line\n" * 40 + '"'
        file.writelines(f"{note},{number}\n" for number in range(60_000))
    assert path.stat().st_size > 10_000_000
    assert (tables.open_table(path, ["age"], numbers=["age"]).numbers("age") == np.arange(60_000)).all()


def refused(directory, **options):
    with pytest.raises(TaskError) as caught:
        tensors(directory, **options)
    return caught.value


def test_an_ambiguous_number_is_refused_with_both_readings(save):
    content = text(";", rows=[(row[0], int(row[1]), f"{row[2]:,}".replace(",", "."), row[3]) for row in ROWS])
    error = refused(save(content))
    assert "column cells holds '6.250' in row 1, which could be 6250 or 6.25" in error.message
    assert "6" not in error.public
    whole = text(rows=[(row[0], int(row[1]), *row[2:]) for row in ROWS])
    assert tensors(save(content), decimal=",") == tensors(save(whole))
    small = text(rows=[(row[0], int(row[1]), row[2] / 1000, row[3]) for row in ROWS])
    assert tensors(save(content), decimal=".") == tensors(save(small))


REFUSED = {
    "a unit": (text(rows=with_value("66.75 kg")), "column weight holds '66.75 kg' in row 3, which is not a number"),
    "a limit": (text(rows=with_value("<5")), "column weight holds '<5' in row 3, which is not a number"),
    "a comma among points": (text(";", rows=with_value("66,75")), "column weight holds '66,75' in row 3"),
    "another class": (text(rows=sepsis(no="0", yes="1")), "column sepsis holds '0' in row 1, which is not one of"),
    "a total": (f"{text()}603,602,71050,\n", "row 9 holds the sums of the other rows"),
    "a field too many": (text().replace("47,", "47,1,"), "row 3 has 5 fields, but the header has 4"),
    "a field too few": (text().replace("47,", ""), "row 3 has 3 fields, but the header has 4"),
    "no rows": (text(rows=[]), "site ward-3 has no examples"),
    "only a mark": (b"\xef\xbb\xbf", "is empty"),
    "only zeros": (bytes(5000), "is empty"),
    "no header": (text().split("\n", 1)[1], "has no column age"),
    "a doubled column": (text(head=("age", "Age ", "cells", "sepsis"), rows=ROWS), "has no column weight"),
}


@pytest.mark.parametrize(("content", "words"), REFUSED.values(), ids=REFUSED)
def test_an_invalid_table_is_refused_with_the_cause(save, content, words):
    error = refused(save(content))
    assert words in error.message
    assert "\n" not in error.message
    assert error.public
    assert not any(value in error.public for value in ("66", "<", "603", "ward.csv"))


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("ward.parquet", text(), "is a text file, despite its suffix"),
        ("ward.csv", b"PAR1 and so on", "is a Parquet file, despite its suffix"),
        ("ward.xls", text("\t"), "is a text file, despite its suffix"),
        ("ward.xls", "<html><table>", "is a web page, despite its suffix"),
        ("ward.xlsx", b"PK\x03\x04 and so on", "cannot read"),
    ],
)
def test_a_file_of_another_kind_than_its_name_is_refused(save, name, content, words):
    assert words in refused(save(content, name)).message


def test_whole_numbers_beyond_what_a_float_holds_are_refused(tmp_path):
    columns = dict(zip(HEAD, zip(*ROWS, strict=True), strict=True))
    parquet.write_table(pa.table({**columns, "cells": [2**53 + 1, *range(7)]}), tmp_path / "a.parquet")
    assert "column cells holds 9007199254740993 in row 1, which has too many digits" in refused(tmp_path).message


def test_a_million_columns_are_refused(save):
    names = ",".join(f"c{number}" for number in range(1_000_000))
    assert "columns, but the limit is 100,000" in refused(save(f"{names}\n{names}\n")).message


def test_two_sheets_with_these_columns_are_refused(tmp_path):
    write_workbook(tmp_path / "a.xlsx", East=[HEAD, *ROWS], West=[HEAD, *ROWS])
    assert refused(tmp_path).message == f"{tmp_path / 'a.xlsx'} has 2 sheets with these columns: East, West"


@pytest.mark.parametrize("name", ["._ward.csv", ".~lock.ward.csv#", "~$ward.xlsx", "readme.txt", "ward.csv.bak"])
def test_lock_backup_and_readme_files_are_ignored(clean, save, name):
    save(text())
    assert tensors(save(b"\0\5\26\7", name)) == tensors(clean)


def test_the_site_log_says_how_its_table_was_read(save, caplog):
    directory = save(f"Ward 3;;;\nMarch;;;\n{GERMAN}".replace("no", "nö").encode("cp1252"))
    (directory / "last_year.xlsx").touch()
    with caplog.at_level(logging.INFO, "fl.data"):
        tensors(directory, classes=["nö", "yes"], encoding="windows-1252")
    assert f"{directory / 'ward.csv'}: read as semicolon, decimal comma, cp1252; 2 title rows left out" in caplog.text
    assert "last_year.xlsx" in caplog.text


@pytest.mark.parametrize(("encoding", "end"), [("utf-8-sig", "\r\n"), ("cp1252", "\n"), ("utf-8", "\r")])
def test_chunked_parsing_loses_no_row(tmp_path, monkeypatch, encoding, end):
    """The first rows are long, so the row count that is estimated from them is too low."""
    monkeypatch.setattr("fl.data.tables.text.CHUNK_BYTES", 200)
    chunked = mock.Mock(wraps=sys.modules["fl.data.tables.text"].parse)
    monkeypatch.setattr("fl.data.tables.text.parse", chunked)
    rows = [f"{n},5;{'ä' * (60 if n < 3 else 1)}" for n in range(400)]
    lines = ["Ward 7", "weight;note", *rows[:200], "# a remark", *[""] * 500, ";", "n/a;ä", *rows[200:]]
    (tmp_path / "t.csv").write_bytes(end.join(lines).encode(encoding))
    table = tables.open_table(tmp_path / "t.csv", ["weight", "note"], numbers=["weight"], encoding=encoding)
    np.testing.assert_equal(table.numbers("weight"), np.insert(np.arange(400) + 0.5, 200, np.nan))
    assert table.texts("note").to_pylist()[3:] == ["ä"] * 398
    assert chunked.called or encoding != "utf-8-sig"
    assert table.format_description.endswith("1 title row left out; 1 comment line left out; 1 empty row left out")


@pytest.mark.parametrize(("text", "number"), [("7,5", 7.5), ("5000000000", 5e9), ("n/a", np.nan), ("-3", -3)])
@pytest.mark.parametrize("piece_bytes", [200, 1 << 20])
def test_a_column_that_starts_with_integers_may_hold_other_values_later(
    tmp_path, monkeypatch, text, number, piece_bytes
):
    monkeypatch.setattr("fl.data.tables.text.CHUNK_BYTES", piece_bytes)
    (tmp_path / "t.csv").write_text("age;crp\n" + "53;85,2\n" * 500 + f"# a remark\n{text};1,5\n")
    table = tables.open_table(tmp_path / "t.csv", ["age", "crp"], numbers=["age", "crp"])
    np.testing.assert_equal(table.numbers("age"), [53] * 500 + [number])
    assert table.format_description == "semicolon, decimal comma, utf-8; 1 comment line left out"


def test_columns_may_differ_in_their_decimal_mark_where_no_number_is_in_doubt(tmp_path):
    (tmp_path / "t.csv").write_text("age;crp;cells\n53.0;85,2;11.250\n6.1e1;7;9.5\n")
    names = ["age", "crp", "cells"]
    table = tables.open_table(tmp_path / "t.csv", names, numbers=names)
    assert [table.numbers(name).tolist() for name in names[:2]] == [[53, 61], [85.2, 7]]
    assert table.format_description == "semicolon, decimal point or comma by column, utf-8"
    with pytest.raises(TaskError, match=r"which could be 11250 or 11\.25"):
        table.numbers("cells")
