"""Loading an untrusted model file, and encoding requests."""

import dataclasses
import datetime
import hashlib
import io
import subprocess
import sys

import numpy as np
import onnx
import pytest
from onnx import helper, numpy_helper
from PIL import Image

from fl.data import tables
from fl.data.images import decoding
from fl.data.tables.features import read_feature
from fl.errors import FLError, InputError
from fl.predict import compatibility, encoding, load, selftest
from fl.predict.manifest import KEY, Input, Manifest
from tests.support.artifacts import INPUTS, ROW, expected, mean_artifact, tabular_artifact, text_artifact


@pytest.fixture
def model(tmp_path):
    return tabular_artifact(tmp_path / "model.onnx")


def test_a_request_gives_the_probabilities_and_the_label(model):
    predictor = load(model)
    result = predictor.run(predictor.encode({"age": [61, 20.5], "ward": np.array([b"medicine", b"other"], object)}))
    np.testing.assert_allclose(result["probabilities"], expected([61, 20.5], [1, 2]), rtol=1e-6)
    assert result["label"].tolist() == [1, 0]
    assert predictor.digest == hashlib.sha256(model.read_bytes()).hexdigest()


@pytest.mark.parametrize(
    ("spec", "cells"),
    [
        (INPUTS[1], ["Surgery ", "MEDICINE", "'surgery'", "S", "neurology", "", "n/a", "-999"]),
        (Input(name="ward", kind="category", values=("042", 7, "none")), ["042", "42", "7.0", "07", "None", "?"]),
        (Input(name="ward", kind="yes_no"), ["Ja", "no", "1.0", "keine", "None", "", "CHECKED", "-999"]),
        (Input(name="ward", kind="number"), ["1.5", "-999", "-999.0", "NA", "1e3", " 7 ", "<lod"]),
        (
            Input(name="ward", kind="date", origin="2020-01-01"),
            ["2024-03-01", "2019-12-31T18:00:07.5", "2024-03-01 01:00+02:00", "", "-999"],
        ),
    ],
    ids=lambda value: getattr(value, "kind", ""),
)
def test_a_request_is_parsed_exactly_as_training_parses_a_table(tmp_path, spec, cells):
    maps = {"category": {"ward": {str(spec.values and spec.values[0]): "S"}}, "number": {"ward": {"0.5": "<LOD"}}}
    settings = {"missing_values": [-999], "value_map": maps.get(spec.kind)}
    path = tmp_path / "table.csv"
    path.write_text("id,ward\n" + "".join(f"1,{cell}\n" for cell in cells))
    kinds = {"numbers": ["ward"] * (spec.kind == "number"), "yes_no": ["ward"] * (spec.kind == "yes_no")}
    table = tables.Reader(columns=["id", "ward"], listed={"ward": spec.values}, **kinds, **settings).open(path)
    optional = dataclasses.replace(spec, is_optional=True)
    predictor = load(tabular_artifact(tmp_path / "model.onnx", inputs=[optional], parser=settings))
    trained = read_feature(table, "ward", spec.kind, spec.values, spec.origin)
    np.testing.assert_array_equal(predictor.encode({"ward": cells})["ward"], trained)
    np.testing.assert_array_equal(predictor.predict(path)["label"], predictor.run({"ward": trained})["label"])


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"age": None}, "input age is missing"),
        ({"weight": [1, 2]}, "the model has no input 'weight'"),
        ({"age": [1]}, "input day has 2 rows, but input age has 1"),
        ({"age": "secret"}, "input age must be a list"),
        ({"age": np.zeros((2, 2))}, r"input age has the shape \[2, 2\]"),
        ({"age": [1, ["secret"]]}, "input age has a list or an object instead of a value in row 2"),
        ({"age": [1, "secret"]}, "input age has a value that is not a number in row 2"),
        ({"age": [1, "1,500"]}, "input age has an ambiguous number in row 2"),
        ({"age": [1, "<5"]}, "input age has a value that is not a number in row 2"),
        ({"age": [1, "\ud800secret in row 7, which could"]}, "input age has a value that is not a number in row 2"),
        ({"age": [1, "1e999"]}, "input age has a number that is not finite in row 2"),
        ({"age": ["1", "n/a"]}, "input age has a missing value, .* in row 2"),
        ({"day": ["2024-03-01", "05/03/2024"]}, "input day has an ambiguous date in row 2"),
        ({"age": [1, np.nan]}, "input age has a missing value, .* in row 2"),
        ({"age": [10**400, 1]}, "input age has a number that is not finite in row 1"),
        ({"day": ["2024-03-01", "secret"]}, "input day has a value that is not an ISO 8601 date, .* in row 2"),
        ({"day": ["2024-02-31", None]}, "input day has a value that is not an ISO 8601 date, .* in row 1"),
        ({"fever": [1, "secret"]}, "input fever has a value that is neither yes nor no in row 2"),
        ({"fever": [1, b"\xffsecret"]}, "input fever has a value that is not UTF-8 in row 2"),
        ({"age": [], "day": [], "fever": []}, "input age has no rows"),
    ],
)
def test_a_bad_request_names_the_input_and_row_but_not_the_value(tmp_path, change, message):
    inputs = [INPUTS[0], Input(name="day", kind="date", origin="2020-01-01"), Input(name="fever", kind="yes_no")]
    predictor = load(tabular_artifact(tmp_path / "model.onnx", inputs=inputs))
    request = {"age": [1, 2], "day": [datetime.date(2024, 1, 1)] * 2, "fever": [True, 0]} | change
    with pytest.raises(InputError, match=message) as raised:
        predictor.encode({name: values for name, values in request.items() if values is not None})
    assert "secret" not in raised.value.message


def test_a_failing_graph_neither_raises_nor_logs_its_inputs(tmp_path, capfd):
    predictor = load(tabular_artifact(tmp_path / "model.onnx", broken="error"))
    with pytest.raises(FLError, match=r"^the model failed in onnxruntime \(\w+\)$"):
        predictor.run(predictor.encode(ROW))
    assert capfd.readouterr() == ("", "")


def external(tensor):
    onnx.external_data_helper.set_external_data(tensor, "weights.bin")
    tensor.ClearField("raw_data")
    return tensor


def external_in_a_branch(model):
    branch = helper.make_graph([], "branch", [], [], [external(numpy_helper.from_array(np.ones(2), "w"))])
    model.graph.node.append(helper.make_node("If", ["_is_missing"], ["_w"], then_branch=branch, else_branch=branch))


def set_metadata(model, key, change):
    found = {entry.key: entry.value for entry in model.metadata_props}
    helper.set_model_props(model, found | {key: change(found[key])})


def mix_rows(model):
    """Replace each row's sum by the mean over the batch, and store the matching self-test."""
    model.graph.initializer.append(numpy_helper.from_array(np.array([0]), "_rows"))
    nodes = list(model.graph.node)
    at = next(index for index, node in enumerate(nodes) if node.op_type == "ReduceSum")
    nodes[at].output[0] = "_own"
    model.graph.node.insert(at + 1, helper.make_node("ReduceMean", ["_own", "_rows"], ["_mean"]))
    model.graph.node.insert(at + 2, helper.make_node("Sub", ["_own", "_mean"], ["_sum"]))
    inputs = {"age": np.array([0.0, 40.0]), "ward": np.zeros(2)}
    stored = selftest.encode(inputs, {"probabilities": expected([-20, 20], [0, 0])})
    set_metadata(model, selftest.KEY, lambda _: stored[selftest.KEY])


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda model: external(model.graph.initializer[2]), "refers to data in another file"),
        (external_in_a_branch, "refers to data in another file"),
        (lambda model: setattr(model.graph.node[0], "domain", "com.microsoft"), "not part of the ONNX standard"),
        (lambda model: model.functions.add(name="f", domain="own"), "not part of the ONNX standard"),
        (lambda model: setattr(model.graph.node[0], "op_type", "Unknown"), "onnxruntime cannot load the model"),
        (lambda model: model.ClearField("metadata_props"), "has no fedfleet manifest"),
        (lambda model: set_metadata(model, KEY, lambda text: text[:-9]), "manifest is damaged"),
        (lambda model: set_metadata(model, KEY, lambda text: text.replace('"format": 1', '"format": 5')), "format 5"),
        (lambda model: set_metadata(model, KEY, lambda text: text.replace("age", "size", 1)), "does not match"),
        (lambda model: set_metadata(model, KEY, lambda text: text.replace("number", "date")), "invalid input 'age'"),
        (lambda model: set_metadata(model, KEY, lambda text: text.replace("[0, 1]", "[0, 1, 2]")), "of the shape"),
        (lambda model: set_metadata(model, selftest.KEY, lambda _: "[]"), "self-test is missing or damaged"),
        (lambda model: setattr(model.graph.initializer[2], "raw_data", np.ones(2).tobytes()), "outputs differ"),
        (mix_rows, "depends on the other rows"),
    ],
)
def test_a_foreign_or_changed_model_is_refused_in_one_line(model, change, message):
    changed = onnx.load(model)
    change(changed)
    model.write_bytes(changed.SerializeToString())
    with pytest.raises(InputError, match=message) as raised:
        load(model)
    assert raised.value.message.startswith(f"{model}: ")
    assert "\n" not in raised.value.message


def test_a_file_that_is_not_a_model_is_refused(model):
    content = model.read_bytes()
    for damaged in (b"", b"age,ward\n1,2\n", b"PK\x03\x04" + bytes(40), content[:200], content[:-1]):
        model.write_bytes(damaged)
        with pytest.raises(InputError, match="damaged, or is not an ONNX model"):
            load(model)
    with pytest.raises(InputError, match="is not an ONNX file"):
        load(model.parent)
    with pytest.raises(InputError, match="cannot read the model"):
        load(model.with_name("absent.onnx"))


@pytest.mark.extended
def test_a_changed_byte_never_causes_another_kind_of_error(model):
    content, refused = model.read_bytes(), 0
    for position in range(len(content)):
        model.write_bytes(content[:position] + bytes([content[position] ^ 0x21]) + content[position + 1 :])
        try:
            load(model)
        except InputError:
            refused += 1
    assert refused > len(content) / 2


def image_file(values, form):
    file = io.BytesIO()
    Image.fromarray(values).save(file, form)
    return file.getvalue()


@pytest.mark.parametrize(("dtype", "form"), [("uint8", "jpeg"), ("uint16", "png"), ("uint16", "tiff")])
def test_an_image_in_a_request_is_decoded_as_training_decodes_its_file(tmp_path, dtype, form):
    spec = Input(name="image", kind="image", shape=(3, 8, 8), dtype="float32")
    predictor = load(mean_artifact(tmp_path / "model.onnx", spec, parser={"window": [0, 300]}))
    path = tmp_path / f"scan.{form}"
    path.write_bytes(image_file(np.arange(240, dtype=dtype).reshape(12, 20), form))
    encoded = predictor.encode({"image": [path.read_bytes()]})["image"]
    np.testing.assert_array_equal(encoded[0], decoding.load(path, 8, 3, window=(0, 300)))


def test_a_dicom_file_in_a_request_is_recognised_by_its_content(tmp_path):
    pydicom, path = pytest.importorskip("pydicom"), tmp_path / "scan.dcm"
    scan = pydicom.Dataset()
    scan.SOPClassUID = pydicom.uid.CTImageStorage
    scan.set_pixel_data(np.arange(240, dtype=np.uint16).reshape(12, 20), "MONOCHROME2", 12)
    scan.save_as(path, enforce_file_format=True)
    spec = Input(name="image", kind="image", shape=(1, 8, 8), dtype="float32")
    encoded = load(mean_artifact(tmp_path / "model.onnx", spec)).encode({"image": [path.read_bytes()]})
    np.testing.assert_array_equal(encoded["image"][0], decoding.load(path, 8, 1))


def test_a_request_cannot_send_a_damaged_huge_or_unusual_image(tmp_path, monkeypatch):
    predictor = load(mean_artifact(tmp_path / "model.onnx", Input(name="x", kind="image", shape=(1, 8, 8))))
    pixels = np.random.default_rng(0).integers(0, 255, (16, 16), np.uint8)
    for content in (image_file(pixels, "png")[:80], image_file(pixels, "eps"), b"secret"):
        with pytest.raises(InputError, match=r"^input x has an image that cannot be decoded in row 1$"):
            predictor.encode({"x": [content]})
    with pytest.raises(InputError, match="not the content of an image file"):
        predictor.encode({"x": [str(tmp_path / "scan.png")]})
    monkeypatch.setattr(encoding, "MAX_REQUEST_PIXELS", 255)
    with pytest.raises(InputError, match="million pixels"):
        predictor.encode({"x": [image_file(pixels, "png")]})


def test_a_tensor_must_have_the_shape_and_fit_the_type(tmp_path):
    predictor = load(mean_artifact(tmp_path / "model.onnx", Input(name="x", kind="tensor", shape=(2,), dtype="uint8")))
    assert predictor.run(predictor.encode({"x": [[1, 2.0]]}))["value"].tolist() == [1.5]
    for values, message in (([1, 2], "has the shape"), ([[1, 2], [3]], "must be"), ([[1, 2], [3, 256]], "in row 2")):
        with pytest.raises(InputError, match=message):
            predictor.encode({"x": values})


def test_texts_are_normalised_and_truncated_and_never_padded(tmp_path):
    predictor = load(text_artifact(tmp_path / "model.onnx", max_tokens=4))
    texts = ["bad", b"good good good good bad", "cafe\u0301"]
    assert predictor.run(predictor.encode({"text": texts}))["value"].tolist() == [2, 1, 3]
    for text in (" ", "\ud800"):
        with pytest.raises(InputError, match=r"input text has .* in row 1"):
            predictor.encode({"text": [text]})


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"inputs": INPUTS[::-1], "lineage": {"round": 9}}, ""),
        ({"inputs": (dataclasses.replace(INPUTS[0], is_optional=True), INPUTS[1])}, ""),
        ({"inputs": INPUTS[:1]}, "the new model lacks the input ward"),
        ({"inputs": (*INPUTS, Input(name="crp", kind="number"))}, "the new model has the additional input crp"),
        ({"inputs": (INPUTS[0], Input(name="ward", kind="number"))}, "input ward changes from category to number"),
        (
            {"inputs": (INPUTS[0], Input(name="ward", kind="category", values=("surgery", "icu")))},
            "input ward loses the category medicine",
        ),
        ({"classes": (1, 0)}, "the output changes from the classes [0, 1] to the classes [1, 0]"),
        ({"classes": ()}, "the output changes from the classes [0, 1] to a number"),
    ],
)
def test_a_schema_change_that_breaks_clients_is_named(change, reason):
    old = Manifest(task="tabular", inputs=INPUTS, classes=(0, 1))
    assert compatibility.difference(old, dataclasses.replace(old, **change)) == reason


def test_a_request_needs_no_heavy_library_and_telemetry_is_off_before_the_import(model):
    program = f"""
import os, sys
del os.environ["ORT_DISABLE_TELEMETRY"]
seen = []
def audit(event, arguments):
    if event == "import" and arguments[0].startswith("onnxruntime"):
        seen.append(os.environ.get("ORT_DISABLE_TELEMETRY"))
sys.addaudithook(audit)
import fl.predict
predictor = fl.predict.load({str(model)!r})
predictor.run(predictor.encode({ROW!r}))
heavy = {{"torch", "flwr", "pyarrow", "pandas", "onnx", "cryptography", "grpc", "sqlalchemy", "rich"}}
print(set(seen), heavy & set(sys.modules))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "{'1'} set()\n"
