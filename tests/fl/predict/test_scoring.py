"""Batch prediction from files and columns in memory."""

import csv
import datetime
import gzip
import io
import json
import subprocess
import sys

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image
from pyarrow import parquet

from fl import cli
from fl.data import data_warnings
from fl.data.column_mapping import SiteTask
from fl.data.tables import batches
from fl.errors import FLError, InputError
from fl.predict import ReadOptions, load
from fl.predict.manifest import Input
from tests.support.artifacts import INPUTS, expected, mean_artifact, tabular_artifact, text_artifact
from tests.support.images import pages
from tests.support.workbooks import write_workbook

NUMBER = Input(name="x", kind="number", is_optional=True)
DATE = Input(name="x", kind="date", origin="2024-01-01", is_optional=True)
RECORDS = [{"id": "007", "age": 61.5, "ward": "Surgery"}, {"id": "Zoë", "age": 20, "ward": "medicine"}]
PLAIN = "id,age,ward\n007,61.5,Surgery\nZoë,20,medicine\n"


@pytest.fixture
def model(tmp_path):
    return tabular_artifact(tmp_path / "model.onnx")


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(batches, "BLOCK_BYTES", 64)
    monkeypatch.setattr(batches, "BATCH_ROWS", 3)


def identity(tmp_path, spec, **parser):
    """A model that returns its one input."""
    return load(tabular_artifact(tmp_path / "x.onnx", inputs=[spec], weights=[1], bias=0, classes=(), parser=parser))


def read_values(tmp_path, spec, cells, separator=";", parser=None, **options):
    path = tmp_path / "new.csv"
    path.write_text(f"id{separator}x\n" + "".join(f"{n}{separator}{cell}\n" for n, cell in enumerate(cells)))
    return identity(tmp_path, spec, **(parser or {})).predict(path, ReadOptions(**options))["value"].tolist()


def as_bytes(write):
    file = io.BytesIO()
    write(file)
    return file.getvalue()


FILES = {
    "plain.csv": lambda: PLAIN.encode(),
    "excel.csv": lambda: "Export;;\r\nid;Age ;ward\r\n007;61,5;Surgery\r\nZoë;20;medicine\r\n;;\r\n".encode(
        "utf-8-sig"
    ),
    "unicode.txt": lambda: PLAIN.replace(",", "\t").encode("utf-16"),
    "marked.csv": lambda: PLAIN.replace("\nZ", "\n\n# a comment\nZ").encode("utf-8-sig"),
    "packed.csv.gz": lambda: gzip.compress(PLAIN.encode()),
    "ragged.csv": lambda: "id,age,ward,note\n007,61.5,Surgery\nZoë,20,medicine,seen\n".encode(),
    "lines.jsonl": lambda: "".join(f"{json.dumps(record)}\n" for record in RECORDS).encode(),
    "array.json": lambda: json.dumps({"visits": RECORDS}, indent=1).encode(),
    "columns.parquet": lambda: as_bytes(lambda file: parquet.write_table(pa.Table.from_pylist(RECORDS), file)),
    "sheet.xlsx": lambda: as_bytes(
        lambda file: write_workbook(file, Ward=[list(RECORDS[0]), *(list(row.values()) for row in RECORDS)])
    ),
}


@pytest.mark.parametrize("name", FILES)
def test_every_format_gives_the_same_predictions_and_keeps_the_ids(model, name):
    path = model.with_name(name)
    path.write_bytes(FILES[name]())
    result = load(model).predict(path)
    assert result["id"].tolist() == ["007", "Zoë"]
    assert result["label"].tolist() == [1, 0]
    np.testing.assert_allclose(result["probability_1"], expected([61.5, 20], [0, 1])[:, 1], rtol=1e-6)


def test_a_table_in_another_encoding_is_refused_until_it_is_declared(model):
    path = model.with_name("visits.csv")
    path.write_bytes("id,age,ward\nŁódź,61.5,surgery\n".encode("cp1250"))
    with pytest.raises(InputError, match=r"visits\.csv is not UTF-8 in line 2"):
        load(model).predict(path)
    for options in (ReadOptions(encoding="cp1250"), ReadOptions(mapping=SiteTask(encoding="cp1250"))):
        assert load(model).predict(path, options)["id"].tolist() == ["Łódź"]


@pytest.mark.parametrize("name", ["notes", "notes/a.txt"])
def test_a_text_in_another_encoding_is_refused_until_it_is_declared(tmp_path, name):
    predictor = load(text_artifact(tmp_path / "model.onnx"))
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes/a.txt").write_text("café", encoding="cp1252")
    with pytest.raises(InputError, match=r"a\.txt is not UTF-8"):
        predictor.predict(tmp_path / name)
    assert predictor.predict(tmp_path / name, ReadOptions(encoding="cp1252"))["value"].tolist() == [3]


def test_an_spss_file_is_read_with_its_value_labels(model):
    pyreadstat = pytest.importorskip("pyreadstat")
    frame, path = pd.DataFrame(RECORDS).assign(ward=[2.0, 1.0]), model.with_name("visits.sav")
    pyreadstat.write_sav(frame, str(path), variable_value_labels={"ward": {2.0: "surgery", 1.0: "medicine"}})
    result = load(model).predict(path)
    assert result["id"].tolist() == ["007", "Zoë"]
    np.testing.assert_allclose(result["probability_1"], expected([61.5, 20], [0, 1])[:, 1], rtol=1e-6)


def test_a_data_frame_keeps_its_index_and_other_columns(model):
    frame = pd.DataFrame(RECORDS, index=[9, 9]).astype({"ward": "category", "age": "Float64"}).assign(label=[0, 1])
    result = load(model).predict(frame)
    assert list(result) == ["id", "input_label", "label", "probability_0", "probability_1"]
    assert (result.index.tolist(), result["id"].tolist()) == ([9, 9], ["007", "Zoë"])
    np.testing.assert_allclose(result.iloc[:, 3:], expected([61.5, 20], [0, 1]), rtol=1e-6)
    assert load(model).predict(frame[:0]).shape == (0, 5)
    with pytest.raises(InputError, match="column age is empty in row 2"):
        load(model).predict(frame.assign(age=pd.array([1, pd.NA], object)))


def test_each_cell_of_a_mapping_is_read_by_its_own_type(tmp_path):
    numbers = identity(tmp_path, NUMBER, decimal=",")
    assert numbers.predict({"x": [11.251, "81,5", None, np.int64(3)]})["value"].tolist() == [11.251, 81.5, 0, 3]
    codes = identity(tmp_path, Input(name="x", kind="category", values=("007", "042")))
    assert codes.predict({"x": [42, "007"]})["value"].tolist() == [1, 0]
    dates = [datetime.date(2024, 1, 3), "4 Jan 2024", np.datetime64("2024-01-05T12", "ns")]
    assert identity(tmp_path, DATE).predict({"x": dates})["value"].tolist() == [2, 3, 4.5]
    for data, message in (({"x": 1}, "must be a list"), ({"x": [1], "id": [1, 2]}, "2 rows"), ({"x": [[1]]}, "list")):
        with pytest.raises(InputError, match=message):
            numbers.predict(data)


def test_the_models_codes_and_a_sites_mapping_apply(tmp_path):
    mapping = SiteTask(rename={"x": {"column": "own", "factor": 10}}, missing_values=(77,))
    predictor = identity(tmp_path, NUMBER, missing_values={"x": [-9], "ill": [9]}, censored="half")
    result = predictor.predict({"own": ["1,5", "-9", "77", "<1"]}, ReadOptions(mapping=mapping))
    assert result["value"].tolist() == [15, 0, 0, 5]


@pytest.mark.parametrize("content", ["1,7\n2,8\n", "1,7,0\n2,8,1\n"])
def test_a_file_without_a_header_may_lack_the_target(tmp_path, content):
    (tmp_path / "new.csv").write_text(content)
    assert identity(tmp_path, NUMBER, header=["id", "x", "ill"]).predict(tmp_path / "new.csv")["value"].tolist() == [
        7,
        8,
    ]


NUMBERS = {"81,5": 81.5, "81.5": 81.5, "1.234,5": 1234.5, "1,234.5": 1234.5, "0,123": 0.123, "1.234.567": 1234567}
NUMBERS |= {"−2": -2, "1 250": 1250, " 7 ": 7, "n/a": 0, "": 0, "1e3": 1000, "+3": 3}


@pytest.mark.parametrize("cell", NUMBERS)
def test_a_number_has_the_same_value_alone_and_among_other_notations(tmp_path, cell):
    together = dict(zip(NUMBERS, read_values(tmp_path, NUMBER, NUMBERS), strict=True))
    assert read_values(tmp_path, NUMBER, [cell]) == [together[cell]] == [NUMBERS[cell]]


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize(
    ("spec", "cell", "value", "confirms", "contradicts", "option", "other_value"),
    [
        (NUMBER, "11,250", 11.25, "81,5", "81.5", {"decimal": "."}, 11250),
        (NUMBER, "-1.001", -1.001, "81.5", "81,5", {"decimal": ","}, -1001),
        (DATE, "02/01/2024", 1, "25/01/2024", "01/25/2024", {"date_order": "month-first"}, 31),
    ],
)
def test_other_rows_can_refuse_an_ambiguous_value_but_never_change_it(
    tmp_path, spec, cell, value, confirms, contradicts, option, other_value
):
    gap = [""] * 40  # the evidence is in another batch
    assert read_values(tmp_path, spec, [cell, *gap, confirms])[0] == value
    assert read_values(tmp_path, spec, [confirms, *gap, cell])[-1] == value
    for others in ([], [contradicts], [confirms, *gap, contradicts]):
        with pytest.raises(InputError, match="in row 42, which could"):
            read_values(tmp_path, spec, ["", *gap, cell, *gap, *others])
    assert read_values(tmp_path, spec, [cell, *gap, contradicts], **option)[0] == other_value


def test_the_format_or_the_model_settles_an_ambiguous_number(tmp_path):
    assert read_values(tmp_path, NUMBER, ["11.250"], separator=",") == [11.25]
    assert read_values(tmp_path, NUMBER, ["11.250"], parser={"decimal": ","}) == [11250]
    with pytest.raises(InputError, match=r"could be 11250 or 11\.25"):
        read_values(tmp_path, NUMBER, ["11.250", "3.5"], parser={"decimal": ","})


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("odd", ["17,17", f'17,17,"{"long, " * 40}\nnote"', "17,17,,"])
def test_no_row_is_lost_or_repeated_when_a_late_row_needs_the_slower_parser(tmp_path, odd):
    lines = ["id,x,note", *(f"{n},{n},a" for n in range(17)), odd, *(f"{n},{n},a" for n in range(18, 30))]
    lines[5:5] = ["", ",,", "# comment"]
    (tmp_path / "new.csv").write_text("\n".join(lines))
    result = identity(tmp_path, NUMBER).predict(tmp_path / "new.csv")
    assert result["value"].tolist() == [int(text) for text in result["id"]] == list(range(30))


@pytest.mark.usefixtures("small_batches")
def test_a_json_key_may_first_appear_in_a_later_batch(tmp_path):
    (tmp_path / "new.jsonl").write_text('{"id": 1}\n' * 7 + '{"id": "b", "x": 5}\n')
    result = identity(tmp_path, NUMBER).predict(tmp_path / "new.jsonl")
    assert (result["id"].tolist(), result["value"].tolist()) == (["1"] * 7 + ["b"], [0] * 7 + [5])


def test_without_other_columns_the_result_has_row_numbers(tmp_path):
    (tmp_path / "new.csv").write_text("x\n1,5\n\n3\n")
    result = identity(tmp_path, NUMBER).predict(tmp_path / "new.csv", ReadOptions(decimal=","))
    assert {name: values.tolist() for name, values in result.items()} == {"row": [1, 3], "value": [1.5, 3]}


def test_unknown_categories_are_counted_in_a_warning(model):
    with data_warnings.collect() as warnings:
        load(model).predict({"age": [1, 2, 3], "ward": ["icu", "surgery", "icu"]})
    assert "not among the model's categories in 2 rows" in warnings[0].message


def test_csv_output_keeps_ids_as_written_and_escapes_formulas(tmp_path):
    same = ["007", "1e5", " a ", "-5", "-", 'a,"b"\nc', "NA", "", "12345678901234567890", "a;b"]
    escaped = {"=1+1": "'=1+1", "@a": "'@a", " -a": "' -a", "+1+a": "'+1+a", "a;=1": "a;'=1"}
    with (tmp_path / "new.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["=id", "x"], *([name, -1] for name in (*same, *escaped))])
    predictor = identity(tmp_path, NUMBER)
    assert predictor.predict_file(tmp_path / "new.csv", tmp_path / "out.csv") == 15
    with (tmp_path / "out.csv").open(newline="") as file:
        assert list(csv.reader(file)) == [["'=id", "value"], *([name, "-1"] for name in (*same, *escaped.values()))]
    predictor.predict_file(tmp_path / "new.csv", tmp_path / "out.parquet")
    assert parquet.read_table(tmp_path / "out.parquet")["=id"].to_pylist() == [*same, *escaped]


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("out", ["out.csv", "out.parquet", None])
@pytest.mark.parametrize(
    ("last", "message"),
    [
        ("old,surgery", "column age holds 'old' in row 31, which is not a number"),
        (",surgery", "column age is empty in row 31"),
        ("inf,surgery", "in row 31, which is not finite"),
        ("1,surgery,more", "row 31 has 3 fields"),
        ("61,surgery", "the model's output is not finite in row 31"),
    ],
)
def test_an_error_in_the_last_row_leaves_the_output_unchanged(tmp_path, capsys, out, last, message):
    predictor = load(tabular_artifact(tmp_path / "model.onnx", broken="nonfinite"))
    (tmp_path / "new.csv").write_text("age,ward\n" + "1,surgery\n" * 30 + last)
    (tmp_path / (out or "out.csv")).write_text("earlier")
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(FLError, match=message):
        predictor.predict_file(tmp_path / "new.csv", out and tmp_path / out)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
    assert capsys.readouterr().out == ""


@pytest.mark.usefixtures("small_batches")
def test_progress_rises_to_the_whole_input(model):
    model.with_name("new.csv").write_text("age,ward\n" + "1,surgery\n" * 30)
    seen = []
    load(model).predict_file(
        model.with_name("new.csv"), model.with_name("out.csv"), progress=lambda *at: seen.append(at)
    )
    assert len(seen) > 3
    assert seen == sorted(seen)
    assert seen[-1] == (30, pytest.approx(1))


def test_a_folder_of_images_is_scored_by_each_images_own_range(tmp_path):
    spec = Input(name="image", kind="image", shape=(1, 8, 8), dtype="float32")
    predictor = load(mean_artifact(tmp_path / "model.onnx", spec, parser={"exclude": ["*_mask*"], "frames": "all"}))
    folder = tmp_path / "scans"
    (folder / "p1").mkdir(parents=True)
    dark, light = Image.new("L", (9, 9), 10), Image.new("L", (9, 9), 200)
    for name in ("p1/a.png", "p1/a_mask.png", ".hidden.png"):
        dark.save(folder / name)
    dark.save(folder / "b.tif", save_all=True, append_images=[light])
    Image.fromarray(np.full((9, 9), 1000, np.uint16)).save(folder / "c.png")
    result = predictor.predict(folder)
    assert (result["file"].tolist(), result["frame"].tolist()) == (
        ["b.tif", "b.tif", "c.png", "p1/a.png"],
        list("0100"),
    )
    np.testing.assert_allclose(result["value"], [10, 200, 1000 / 257, 10], rtol=1e-6)
    assert predictor.predict(folder / "c.png")["value"] == result["value"][2]
    column = [folder / "c.png", (folder / "p1/a.png").read_bytes()]
    assert predictor.predict({"image": column})["value"].tolist() == result["value"][2:].tolist()
    (folder / "d.png").write_text("damaged")
    with pytest.raises(InputError, match=r"cannot read the image .*d\.png"):
        predictor.predict(folder)


def test_an_image_with_several_pages_is_refused_until_some_are_chosen(tmp_path):
    spec = Input(name="image", kind="image", shape=(1, 8, 8), dtype="uint8")
    predictor, path = load(mean_artifact(tmp_path / "model.onnx", spec)), pages(tmp_path / "a.tif", [10, 20, 30])
    for source in (path, {"image": [path]}, {"image": [path.read_bytes()]}):
        with pytest.raises(InputError, match="has several"):
            predictor.predict(source)
    assert predictor.predict(path, ReadOptions(frames="middle"))["value"].tolist() == [20]
    assert predictor.predict(path, ReadOptions(frames="all"))["value"].tolist() == [10, 20, 30]


def test_texts_come_from_a_table_a_folder_or_lines(tmp_path):
    predictor = load(text_artifact(tmp_path / "model.onnx"))
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes/a.txt").write_text("good\nbad", encoding="utf-8-sig")
    (tmp_path / "notes/b.txt").write_text("café", encoding="utf-16")
    (tmp_path / "notes.csv").write_text('label,text\nx,"good\nbad"\ny,café\n')
    (tmp_path / "notes.txt").write_bytes("good bad\r\n\r\ncafé\r\n".encode())
    for name, key, ids in (
        ("notes", "file", ["a.txt", "b.txt"]),
        ("notes.csv", "label", ["x", "y"]),
        ("notes.txt", "row", [1, 3]),
    ):
        result = predictor.predict(tmp_path / name)
        assert (result[key].tolist(), result["value"].tolist()) == (ids, [1.5, 3])


def test_tensors_come_from_numpy_files_without_pickles(tmp_path):
    predictor = load(mean_artifact(tmp_path / "model.onnx", Input(name="x", kind="tensor", shape=(2,))))
    np.save(tmp_path / "a.npy", [[1, 2], [3, 4]])
    np.savez(tmp_path / "a.npz", x=[[1, 2], [3, 4]], labels=[0, 1])
    for data in (tmp_path / "a.npy", tmp_path / "a.npz", {"x": [[1, 2], [3, 4]]}):
        assert predictor.predict(data)["value"].tolist() == [1.5, 3.5]
    np.savez(tmp_path / "a.npz", x=np.array([{}]))
    with pytest.raises(InputError, match="not a NumPy file of numbers"):
        predictor.predict(tmp_path / "a.npz")


@pytest.mark.parametrize(
    ("content", "arguments", "message"),
    [
        ("age\n1\n", [], "new.csv has no column ward"),
        ("age,ward\n", [], "new.csv has no rows"),
        ("", [], "new.csv is empty"),
        (PLAIN, ["--keep", "name"], "new.csv has no column name"),
        (PLAIN, ["--out", "new.csv"], "would replace the input"),
        (PLAIN, ["--out", "out.xlsx"], "is not a .csv or .parquet file"),
        (PLAIN, ["--out", "absent/out.csv"], "there is no directory absent"),
        (PLAIN, ["--decimal", ";"], "the decimal separator is ';'"),
    ],
)
def test_the_command_refuses_bad_input(model, monkeypatch, capsys, content, arguments, message):
    monkeypatch.chdir(model.parent)
    model.with_name("new.csv").write_text(content)
    assert cli.run(["model", "predict", "model.onnx", "new.csv", *arguments]) == 2
    assert message in capsys.readouterr().err


def test_the_command_works_without_torch_pandas_or_a_centre(tmp_path):
    tabular_artifact(tmp_path / "model.onnx", inputs=INPUTS, weights=[1, 100], bias=0, classes=())
    (tmp_path / "new.csv").write_text("id;Alter;ward;note\n007;61,5;M;seen\n")
    (tmp_path / "site.toml").write_text('[task]\nrename = { age = "Alter" }\nvalue_map = { ward = { medicine = "M" } }')
    program = """
import sys
class Absent:
    def find_spec(self, name, *_):
        if name in ("torch", "pandas", "onnx", "flwr", "sklearn"):
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, Absent())
from fl import cli
sys.exit(cli.run("model predict model.onnx new.csv --mapping site.toml --keep id".split()))
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "id,value\n007,161.5\n"), done.stderr
