"""Generated records give one prediction in training, ``fl model predict`` and the server, in every encoding.

Each value is drawn first and then spelt, so the expected prediction depends on no parser.
"""

import base64
import datetime
import json
import zipfile

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image
from pyarrow import parquet

from fl import cli
from fl.data.column_mapping import SiteTask
from fl.data.images import decoding
from fl.data.tables import padded
from fl.errors import InputError
from fl.predict import ReadOptions, load
from fl.predict.manifest import Input
from fl.serving.protocol import DTYPES
from fl.tasks import Site
from fl.tasks.builtin.tabular import Tabular
from tests.support.artifacts import mean_artifact, tabular_artifact
from tests.support.model_server import request, running
from tests.support.workbooks import write_workbook

ROWS, CODES, ORIGIN = 40, (38.9, 250.1, 995.91, 7), datetime.date(2020, 1, 1)
WEIGHTS = {"crp": 1.0, "icd": np.pi, "ward": np.e, "fever": np.sqrt(2), "day": np.sqrt(3)}
DATES = ("%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%d%b%Y", "%B %d, %Y", "%Y%m%d", "%Y-%m-%dT00:00:00Z")
TEXT_FILES = ("csv", "csv.gz", "tsv", "json", "jsonl", "xlsx", "parquet", "sav", "dta", "xpt")
INFER = "/v2/models/model/infer"


def task_of(censored):
    return Tabular(
        columns=tuple(WEIGHTS),
        target="y",
        categories={"icd": list(CODES), "ward": ["icu", "surgery"]},
        yes_no=("fever",),
        dates={"day": str(ORIGIN)},
        value_map={"ward": {"icu": ["ITS", 3], "surgery": [4]}, "crp": {"0.25": "<LOD"}, "icd": {"7": [7.7]}},
        missing_values={"crp": [-999.9, -9999, 99]},
        censored=censored,
        missing="mean",
    )


def spellings(encoding, censored, rng):
    """Return each column's possible pairs of a cell and its meaning."""
    x, day = int(rng.integers(1, 90)), datetime.date(2024, rng.integers(1, 13), rng.integers(13, 29))
    pairs = {
        "crp": [(x, x), (99, np.nan)],
        "icd": [(7, 3), (8, 4)],
        "ward": [(3, 0), (4, 1), (5, 2)],
        "fever": [(0, 0), (1, 1)],
        "day": [(day.isoformat(), (day - ORIGIN).days)],
    }
    if encoding == "BOOL":
        return pairs | {"crp": [(0, 0), (1, 1)], "icd": [(1, 4)], "ward": [(0, 2)]}
    if "INT" in encoding:
        return pairs
    pairs["crp"] += [(x + 0.125, x + 0.125), (-999.9, np.nan), (-9999, np.nan)]
    pairs["icd"] += [*((code, index) for index, code in enumerate(CODES)), (7.7, 3), (38.8, 4)]
    if encoding in DTYPES:
        return pairs
    mark, other = (",", ".") if "comma" in encoding else (".", ",")
    if "mixed" in encoding:  # a typed number with a fraction shows a decimal point, unless it has three decimals
        pairs["crp"].remove((-999.9, np.nan))
    else:
        pairs = {name: [(str(cell).replace(".", mark), it) for cell, it in found] for name, found in pairs.items()}
    below, above = {"half": (x / 2, x), "limit": (x, x), "missing": (np.nan, np.nan)}[censored]
    pairs["crp"] += [(f"{sign}{x}", below) for sign in ("<", "<= ", "≤")] + [(f">{x}", above), (f"≥ {x}", above)]
    pairs["crp"] += [(f"{x}{gap}000{mark}5", 1000 * x + 0.5) for gap in (other, " ", "'")]
    pairs["crp"] += [(f" −{x}{mark}5", -x - 0.5), (f"+{x}e2", 100 * x), ("<lod", 0.25), ("n/a", np.nan), ("", np.nan)]
    pairs["icd"] += [("38.900001525878906", 0), ("250.100006", 1), ("7.0", 3)]
    pairs["ward"] += [(" ICU", 0), ("its", 0), ("Surgery", 1), ("stroke", 2), ("?", np.nan)]
    pairs["fever"] += [("Ja", 1), ("TRUE", 1), ("non", 0), ("unknown", np.nan)]
    pairs["day"] += [(day.strftime(form), (day - ORIGIN).days) for form in DATES]
    return pairs


def generate(encoding, censored):
    """Return columns with every spelling at least once, and their meanings."""
    rng = np.random.default_rng(list(f"{encoding}{censored}".encode()))
    cells, meanings = {}, {}
    for name in WEIGHTS:
        options = [spellings(encoding, censored, rng)[name] for _ in range(ROWS)]
        drawn = [pairs[n % len(pairs)] for n, pairs in zip(rng.permutation(ROWS), options, strict=True)]
        cells[name], meanings[name] = map(list, zip(*drawn, strict=True))
        if encoding in DTYPES and name != "day":
            cells[name] = np.array(cells[name], DTYPES[encoding])
    return cells, meanings


def write_table(path, cells):
    cells = cells | {"y": [1] * ROWS}
    frame, suffix = pd.DataFrame(cells), path.suffix[1:]
    records = frame.to_dict("records")
    if suffix == "parquet":
        parquet.write_table(pa.table(cells), path)
    elif suffix == "xlsx":
        write_workbook(path, data=[list(cells), *(record.values() for record in records)])
    elif suffix in ("json", "jsonl"):
        path.write_text(json.dumps(records) if suffix == "json" else "\n".join(map(json.dumps, records)))
    elif suffix == "dta":
        frame.to_stata(path, version=118, write_index=False)
    elif suffix in ("sav", "xpt"):
        getattr(pytest.importorskip("pyreadstat"), "write_sav" if suffix == "sav" else "write_xport")(frame, path)
    else:
        frame.to_csv(path, index=False, sep={"tsv": "\t", "gz": ";"}.get(suffix, ","))


def post(server, cells, encoding, *, is_binary):
    inputs, tail = [], b""
    for name, values in cells.items():
        is_typed = isinstance(values, np.ndarray)
        tensor = {"name": name, "shape": [ROWS], "datatype": encoding if is_typed else "BYTES"}
        if is_binary:
            texts = [str(value).encode() for value in values]
            data = values.tobytes() if is_typed else b"".join(len(text).to_bytes(4, "little") + text for text in texts)
            tensor["parameters"], tail = {"binary_data_size": len(data)}, tail + data
        else:
            tensor["data"] = values.tolist() if is_typed else values
        inputs.append(tensor)
    head = json.dumps({"inputs": inputs}).encode()
    response = server.http.post(INFER, content=head + tail, headers={"Inference-Header-Content-Length": str(len(head))})
    assert response.status_code == 200, response.text
    return response.json()["outputs"][0]["data"]


@pytest.fixture(scope="module", params=["half", "limit", "missing"])
def served(request, tmp_path_factory):
    task, path = task_of(request.param), tmp_path_factory.mktemp("served") / "model.onnx"
    features = {name: task.feature(name) for name in WEIGHTS}
    inputs = [Input(name=name, kind=k, values=v, origin=o, is_optional=True) for name, (k, v, o) in features.items()]
    tabular_artifact(path, inputs=inputs, weights=[*WEIGHTS.values()], bias=0, classes=(), parser=task.parser_options())
    with running(file=path) as server:
        yield task, path, server


@pytest.mark.parametrize("encoding", [*DTYPES, "point", "comma", "mixed point", "mixed comma"])
def test_the_same_records_give_one_prediction_on_every_path(served, tmp_path, encoding):
    task, model, server = served
    cells, meanings = generate(encoding, task.censored)
    expected = pytest.approx(sum(weight * np.nan_to_num(meanings[name]) for name, weight in WEIGHTS.items()), rel=1e-12)
    suffixes = ["json", "jsonl", "xlsx"] if "mixed" in encoding else TEXT_FILES
    if encoding in DTYPES and encoding not in ("FP32", "FP64"):
        suffixes = ["parquet"]
    for suffix in suffixes:
        (tmp_path / suffix).mkdir()
        write_table(path := tmp_path / suffix / f"rows.{suffix}", cells)
        table, _ = task.read_table(Site("a", path.parent, task=SiteTask(value_map={"icd": {}, "ward": {}})))
        for name in WEIGHTS:
            np.testing.assert_array_equal(task.read_column(table, name), meanings[name], f"{name} in {suffix}")
        out = tmp_path / f"{suffix}.parquet"
        assert cli.run(["model", "predict", str(model), str(path), "--out", str(out)]) == 0
        assert parquet.read_table(out)["value"].to_numpy() == expected, suffix
    assert load(model).predict(cells)["value"] == expected
    assert load(model).predict({name: list(values) for name, values in cells.items()})["value"] == expected
    assert post(server, cells, encoding, is_binary=False) == expected
    if "mixed" not in encoding:
        assert post(server, cells, encoding, is_binary=True) == expected


def test_a_code_that_float32_cannot_tell_from_another_is_refused(tmp_path):
    inputs = [Input(name="code", kind="category", values=(22298006, 233604007, 195967001, 195967002))]
    model = load(tabular_artifact(tmp_path / "model.onnx", inputs=inputs))
    assert model.encode({"code": np.float32([233604007, 22298006])})["code"].tolist() == [1, 0]
    for read in (model.encode, model.predict):
        with pytest.raises(InputError, match=r"a rounded code.* in row 2"):
            read({"code": np.float32([22298006, 195967002])})


def test_a_date_that_float32_has_rounded_is_refused_on_every_path(tmp_path):
    task = Tabular(columns=("day",), target="y", dates={"day": "2024-03-01"}, missing_values=[99999999], missing="mean")
    inputs = [Input(name="day", kind="date", origin="2024-03-01", is_optional=True)]
    model = load(tabular_artifact(tmp_path / "model.onnx", inputs=inputs, parser=task.parser_options()))
    exact = np.array([np.nan, 99999999, 20240325])
    np.testing.assert_array_equal(model.encode({"day": exact})["day"], [np.nan, np.nan, 24])
    rounded = exact.astype(np.float32)
    for read in (model.encode, model.predict):
        for values in (rounded, list(rounded)):
            with pytest.raises(InputError, match=r"(ambiguous date|date as float32) in row 3"):
                read({"day": values})
    (folder := tmp_path / "site").mkdir()
    parquet.write_table(pa.table({"day": rounded, "y": [1, 2, 3]}), folder / "rows.parquet")
    with pytest.raises(InputError, match="date as float32 in row 3"):
        task.read_column(task.read_table(Site("a", folder))[0], "day")


def test_the_response_a_counter_and_the_log_name_an_input_with_an_unknown_category(tmp_path, caplog):
    with running(file=tabular_artifact(tmp_path / "model.onnx")) as server:
        assert "parameters" not in server.http.post(INFER, json=request()).json()
        for _ in range(2):
            response = server.http.post(INFER, json=request({"age": [1, 2, 3], "ward": ["ITS", "surgery", "ITS"]}))
            assert response.json()["parameters"] == {"unknown_categories": "ward"}
        metrics = server.http.get("/metrics").text
    assert 'unknown_categories_total{input="ward",model="model",version="1"} 4.0' in metrics
    assert caplog.text.count("input 'ward'") == 1
    assert "ITS" not in response.text + metrics + caplog.text


STORED = {
    1: np.asarray,
    2: np.fliplr,
    3: lambda pixels: np.rot90(pixels, 2),
    4: np.flipud,
    5: lambda pixels: pixels.swapaxes(0, 1),
    6: np.rot90,
    7: lambda pixels: np.rot90(pixels, 2).swapaxes(0, 1),
    8: lambda pixels: np.rot90(pixels, 3),
}
"""How a file with each EXIF orientation stores an upright image."""


@pytest.mark.parametrize(("dtype", "channels"), [("uint8", ()), ("uint16", ()), ("uint8", (3,)), ("uint8", (4,))])
def test_an_image_in_any_orientation_is_the_upright_one_on_every_path(tmp_path, dtype, channels):
    pixels = np.random.default_rng(0).integers(0, np.iinfo(dtype).max, (12, 20, *channels), dtype)
    Image.fromarray(pixels).save(tmp_path / "upright.png")
    upright = decoding.load(tmp_path / "upright.png", 8, 1)
    path = mean_artifact(tmp_path / "model.onnx", Input(name="image", kind="image", shape=(1, 8, 8), dtype="float32"))
    model, expected = load(path), pytest.approx([upright.mean(dtype=np.float64)], rel=1e-12)
    with running(file=path) as server:
        for orientation, store in STORED.items():
            for name, options in (("a.tif", {}), ("b.tif", {"compression": "tiff_lzw"}), ("c.png", {})):
                exif, file = Image.Exif(), tmp_path / name
                exif[0x0112] = orientation
                Image.fromarray(store(pixels)).save(file, exif=exif, **options)
                np.testing.assert_array_equal(decoding.load(file, 8, 1), upright, f"{name} {orientation}")
                np.testing.assert_array_equal(model.encode({"image": [file.read_bytes()]})["image"][0], upright)
                assert model.predict(file)["value"] == expected
                body = request({"image": [base64.b64encode(file.read_bytes()).decode()]})
                assert server.http.post(INFER, json=body).json()["outputs"][0]["data"] == expected


@pytest.mark.parametrize(
    ("form", "shown"),
    [
        ("00000", ["00007", "123456"]),
        ('"P-"0000;@', ["P-0007", "P-123456"]),
        (r"000\-00", ["000-07", "1234-56"]),
        ("#,##0.00", ["7", "123456"]),
    ],
)
def test_ids_in_a_workbook_are_copied_as_shown_and_inputs_are_read_by_value(tmp_path, form, shown):
    rows = [[], [None, "Title"], [None, "id", "age", "ward"], *([None, (n,), (61,), "surgery"] for n in (7, 123456))]
    path = write_workbook(tmp_path / "rows.xlsx", number_format=form, notes=[[(1,)]], visits=rows)
    model = load(tabular_artifact(tmp_path / "model.onnx", classes=(), weights=[1, 0], bias=0))
    found = model.predict(path, ReadOptions(keep=["id", "age"]))
    assert (found["id"].tolist(), found["value"].tolist()) == (shown, [61, 61])


def test_ids_keep_their_zeros_in_opendocument_and_statistics_files(tmp_path):
    spaces = " ".join(f'xmlns:{n}="urn:oasis:names:tc:opendocument:xmlns:{n}:1.0"' for n in ("office", "table", "text"))
    with zipfile.ZipFile(tmp_path / "rows.ods", "w") as file:
        file.writestr(
            "content.xml",
            f'<office:body {spaces}><table:table table:name="a"><table:table-row table:number-rows-repeated="2"/>'
            '<table:table-row><table:table-cell table:number-columns-repeated="3"/>'
            '<table:table-cell office:value-type="float" office:value="7"><text:p>00007</text:p></table:table-cell>'
            "</table:table-row></table:table></office:body>",
        )
    assert padded.read(tmp_path / "rows.ods", "a") == {(2, 3): "00007"}
    pyreadstat, model = pytest.importorskip("pyreadstat"), load(tabular_artifact(tmp_path / "model.onnx"))
    frame = pd.DataFrame({"id": [7.0], "age": [61.0], "ward": ["surgery"]})
    for writer, name, form in (("sav", "a.sav", "N5"), ("dta", "a.dta", "%05.0f"), ("xport", "a.xpt", "Z5.")):
        getattr(pyreadstat, f"write_{writer}")(frame, tmp_path / name, variable_format={"id": form})
        assert model.predict(tmp_path / name)["id"].tolist() == ["00007"], name
