"""Which differences between two versions of a table count as a change of only a few people."""

import csv
import gzip
import json
import random

import pyarrow as pa
import pytest
from pyarrow import parquet

from fl.data.column_mapping import SiteTask
from fl.data.versions import comparison, digests, hashing
from fl.tasks.interface.site import Site
from fl.worker import data_version
from fl.worker.state_store import DirectoryStore
from fl.worker.version_slot import DIGESTS, Order, Report
from tests.support.workbooks import write_workbook

KEY = bytes(range(32))
with_and_without_ids = pytest.mark.parametrize("id_column", ["pid", None])


def cohort(count=60, *, seed=0, first=0, visits=1):
    draw = random.Random(seed)
    return [
        {
            "pid": f"P{number}",
            "age": draw.randrange(20, 90),
            "crp": draw.random() * 40,
            "hiv": draw.choice([0, 1, None]),
            "ward": draw.choice(["Süd", "north, 2", "none"]),
        }
        for number in range(first, first + count)
        for _ in range(visits)
    ]


ROWS = cohort()


def as_csv(folder, rows, *, name="t.csv", encoding="utf-8", title="", header=True, cell=lambda value: value, **dialect):
    with (gzip.open if name.endswith("gz") else open)(folder / name, "wt", encoding=encoding, newline="") as file:
        file.write(title)
        writer = csv.writer(file, **{"lineterminator": "\n"} | dialect)
        if header:
            writer.writerow(rows[0])
        writer.writerows(map(cell, row.values()) for row in rows)


def numbers_as(text):
    return lambda value: text(value) if isinstance(value, int | float) else value


def corrected(rows, count):
    return [row | {"crp": row["crp"] + 0.01} for row in rows[:count]] + rows[count:]


def report_on(folder, id_column="pid", known_stamp="", key=KEY, during=lambda: None, **mapping):
    store = DirectoryStore(folder.with_suffix(".store"), durable=False)
    order = Order(key=key.hex(), id_column=id_column, columns=[], known_stamp=known_stamp)
    with data_version.reporting(store, order, Site("oslo", folder, task=SiteTask(**mapping)), "hash"):
        during()
    return Report.read(store), digests.load(store.path / DIGESTS, key)


@pytest.fixture
def digest(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(data_version, "TICK_S", 0)

    def digest(rows, id_column="pid", write=as_csv, **options):
        folder = tmp_path_factory.mktemp("version")
        write(folder, rows)
        report, tables = report_on(folder, id_column, **options)
        assert tables
        assert set(report.used) <= set(report.digested)
        return tables

    return digest


def is_small(old, new, **options):
    return comparison.is_small_change(old, new, 5, **options)


SAVED_AGAIN = {
    "row order": lambda to, rows: as_csv(to, rows[::-1]),
    "column order": lambda to, rows: as_csv(to, [dict(reversed(row.items())) for row in rows]),
    "CRLF and BOM": lambda to, rows: as_csv(to, rows, encoding="utf-8-sig", lineterminator="\r\n"),
    "quotes": lambda to, rows: as_csv(to, rows, quoting=csv.QUOTE_ALL),
    "1.0": lambda to, rows: as_csv(to, rows, cell=numbers_as(float)),
    "15 digits": lambda to, rows: as_csv(to, rows, cell=numbers_as("{:+.14E}".format)),
    "NA": lambda to, rows: as_csv(to, rows, cell=lambda value: "NA" if value is None else value),
    "German": lambda to, rows: as_csv(
        to, rows, encoding="utf-16", delimiter=";", cell=numbers_as(lambda value: str(value).replace(".", ","))
    ),
    "title and padding": lambda to, rows: as_csv(to, [*rows, dict.fromkeys(rows[0])], title="Export\n\n"),
    "gzip": lambda to, rows: as_csv(to, rows, name="other.tsv.gz", delimiter="\t"),
    "Parquet": lambda to, rows: parquet.write_table(pa.Table.from_pylist(rows), to / "t.parquet"),
    "JSON": lambda to, rows: (to / "t.jsonl").write_text("\n".join(map(json.dumps, rows))),
    "workbook": lambda to, rows: write_workbook(
        to / "t.xlsx", data=[["Export"], list(rows[0]), *(row.values() for row in rows)]
    ),
}


@with_and_without_ids
@pytest.mark.parametrize("form", SAVED_AGAIN)
def test_saving_a_file_again_is_no_change_and_hides_none(digest, form, id_column):
    old = digest(ROWS, id_column)
    assert digests.version_of(digest(ROWS, id_column, SAVED_AGAIN[form])) == digests.version_of(old)
    assert is_small(old, digest(ROWS[1:], id_column, SAVED_AGAIN[form]))


RESHAPED = {
    "added column": lambda row: row | {"bmi": row["age"] / 3},
    "dropped column": lambda row: {name: value for name, value in row.items() if name != "age"},
    "replaced column": lambda row: {"old": row["age"] > 50} | {name: row[name] for name in row if name != "hiv"},
    "renamed columns": lambda row: {name if name == "pid" else name[::-1]: value for name, value in row.items()},
    "other unit": lambda row: row | {"age": row["age"] * 12},
    "new pseudonyms": lambda row: row | {"pid": f"X{row['pid']}"},
}


@with_and_without_ids
@pytest.mark.parametrize("form", RESHAPED)
def test_a_change_to_whole_columns_is_not_small_and_hides_no_small_one(digest, form, id_column):
    old = digest(ROWS, id_column)
    versions = ROWS, ROWS[1:], corrected(ROWS, 4), corrected(ROWS, 5)
    found = [is_small(old, digest(list(map(RESHAPED[form], rows)), id_column)) for rows in versions]
    assert found == [False, True, True, False]


@with_and_without_ids
@pytest.mark.parametrize("column", ["pid", ""])
@pytest.mark.parametrize("deleted", [0, 45])
def test_row_numbers_that_shift_hide_no_deletion(digest, id_column, column, deleted):
    def numbered(rows):
        return digest([row | {column: number} for number, row in enumerate(rows)], id_column)

    assert is_small(numbered(ROWS), numbered(ROWS[:deleted] + ROWS[deleted + 1 :]))


@pytest.mark.parametrize("seed", range(25))
def test_people_count_once_however_many_rows_they_have(digest, seed):
    draw = random.Random(seed)
    removed, added, edited, shortened = (draw.randrange(3) for _ in range(4))
    old = cohort(40, visits=7)
    new = corrected(old[7 * removed :], 7 * edited)
    for person in range(shortened):
        del new[-1 - 7 * person]
    new += cohort(added, seed=1, first=100, visits=6)
    draw.shuffle(new)
    assert is_small(digest(old), digest(new)) == (0 < removed + added + edited + shortened < 5)


@with_and_without_ids
@pytest.mark.parametrize(("removed", "expected"), [(0, False), (1, True), (5, False)])
def test_rewritten_columns_with_the_same_values_hide_no_deletion_without_stable_ids(
    digest, id_column, removed, expected
):
    old = [row | {"sex": number % 2, "kg": number % 47, "stage": number % 3} for number, row in enumerate(cohort(300))]
    new = [row | {"pid": f"X{row['pid']}", "age": row["age"] + 1, "sex": 1 - row["sex"]} for row in old[removed:]]
    assert is_small(digest(old, id_column), digest(new, id_column)) == expected


@pytest.mark.parametrize("codes", [("250.1", "250.10"), ("042", "42"), ("", "NA")])
@pytest.mark.parametrize(("before", "after"), [(0, 1), (4, 0), (30, 31), (20, 25), (0, 5)])
def test_a_code_that_is_corrected_to_another_spelling_of_its_number_counts(digest, codes, before, after):
    def version(count):
        return digest([row | {"icd": codes[number < 6 * count]} for number, row in enumerate(cohort(visits=6))])

    old, new = version(before), version(after)
    assert digests.version_of(old) != digests.version_of(new)
    assert is_small(old, new) == (abs(before - after) < 5)


def test_declaring_an_id_column_later_still_counts_people(digest):
    rows = cohort(visits=7)
    assert is_small(digest(rows, None), digest(rows[7:]))
    assert not is_small(digest(rows, None), digest(rows))


def test_identical_rows_count_separately_across_batches_and_chunks(digest):
    rows = [{"ward": "intensive care", "ill": number % 2} for number in range(70_000)]
    old = digest(rows, None)
    for count, expected in ((4, True), (5, False)):
        assert is_small(old, digest([rows[0]] * 2 * count + rows[2 * count :], None)) == expected


@with_and_without_ids
def test_other_people_with_the_same_ids_are_no_small_change(digest, id_column):
    assert not is_small(digest(ROWS, id_column), digest(cohort(61, seed=1), id_column))


def test_many_corrections_of_a_column_that_is_not_offered_hide_nothing(digest):
    old, new = digest(ROWS), digest(corrected(ROWS[1:], 20))
    assert not is_small(old, new)
    assert is_small(old, new, offered={"age", "hiv"})


@pytest.mark.parametrize("values", [("none", "unknown"), (1234567.01, 1234567.02), (10**17, 10**17 + 1), (None, 0)])
def test_a_slight_correction_is_noticed(digest, values):
    assert is_small(*(digest([ROWS[0] | {"ward": value}, *ROWS[1:]]) for value in values))


@pytest.mark.parametrize("options", [{"id_column": None}, {"header": tuple(ROWS[0])}])
def test_the_first_row_of_a_table_without_a_header_counts(digest, options):
    def write(folder, rows):
        as_csv(folder, rows, header=False)

    assert is_small(digest(ROWS, write=write, **options), digest(corrected(ROWS, 1), write=write, **options))


def test_a_test_folder_counts_and_an_unreadable_file_beside_it_does_not_matter(digest):
    def write(folder, rows):
        (folder / "broken.xlsx").write_bytes(b"PK\x03\x04")
        for name, part in (("train", rows[:40]), ("test", rows[40:])):
            (folder / name).mkdir()
            as_csv(folder / name, part)
        as_csv(folder, cohort(seed=2, first=100))

    assert is_small(digest(ROWS, write=write), digest(ROWS[:-1], write=write))


def test_the_digests_depend_on_the_key(digest):
    (one,), (other,) = digest(ROWS), digest(ROWS, key=bytes(32))
    assert all((one.columns[name] != other.columns[name]).all() for name in ROWS[0])


def test_unchanged_files_are_not_hashed_again_and_a_write_during_the_task_is_reported(tmp_path, monkeypatch):
    as_csv(tmp_path, ROWS)
    first, _ = report_on(tmp_path)
    monkeypatch.delattr(hashing, "digest_table")
    assert report_on(tmp_path, known_stamp=first.stamp)[0].is_stable
    assert not report_on(tmp_path, known_stamp=first.stamp, during=lambda: as_csv(tmp_path, ROWS[::-1]))[0].is_stable
