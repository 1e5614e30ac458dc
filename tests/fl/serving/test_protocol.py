"""The Open Inference Protocol, against a real server, with tritonclient and KServe's client as independent clients."""

import base64
import io
import json
import logging
import subprocess

import numpy as np
import pytest
import tritonclient.http as triton
from PIL import Image
from prometheus_client.parser import text_string_to_metric_families
from tritonclient.utils import InferenceServerException, np_to_triton_dtype

from fl.predict.manifest import Input
from tests.support import peers
from tests.support.artifacts import BIAS, ROW, expected, mean_artifact, tabular_artifact, text_artifact
from tests.support.model_server import request, running

INFER = "/v2/models/ward/infer"
AGES, WARDS = [61.0, 18.5, 90.0], ["surgery", "medicine", "neurología"]
SECRET = "4711"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    with running(file=tabular_artifact(folder / "ward.onnx"), max_rows=100, max_body_mib=4) as found:
        optional = (Input(name="crp", kind="number", is_optional=True),)
        for path in (
            tabular_artifact(folder / "named.onnx", classes=("well", "très mal")),
            tabular_artifact(folder / "optional.onnx", inputs=optional, classes=()),
            mean_artifact(folder / "tensor.onnx", Input(name="x", kind="tensor", shape=(2, 3), dtype="float32")),
            mean_artifact(folder / "image.onnx", Input(name="image", kind="image", shape=(3, 4, 4), dtype="uint8")),
            text_artifact(folder / "text.onnx"),
        ):
            found.repository.add_file(path.stem, path)
        yield found


@pytest.fixture
def client(server):
    with triton.InferenceServerClient(server.url.removeprefix("http://")) as found:
        yield found


def tensors(binary, **arrays):
    return [
        triton.InferInput(name, array.shape, np_to_triton_dtype(array.dtype)).set_data_from_numpy(array, binary)
        for name, array in arrays.items()
    ]


def png(level):
    file = io.BytesIO()
    Image.new("RGB", (9, 9), (level,) * 3).save(file, "PNG")
    return file.getvalue()


def changed(**fields):
    document = request()
    document["inputs"][0] |= fields
    return document


@pytest.mark.parametrize("binary", [True, False])
def test_tritonclient_gets_the_probabilities_that_numpy_computes(client, binary):
    inputs = tensors(binary, age=np.array(AGES), ward=np.array(WARDS, object))
    outputs = None if binary else [triton.InferRequestedOutput(name, False) for name in ("label", "probabilities")]
    result = client.infer("ward", inputs, model_version="1", outputs=outputs, request_id="visit-7")
    wanted = expected(AGES, [0, 1, 2])
    np.testing.assert_allclose(result.as_numpy("probabilities"), wanted, atol=1e-6)
    assert result.as_numpy("label").tolist() == wanted.argmax(axis=1).tolist()
    assert result.get_response()["id"] == "visit-7"
    assert ("data" in result.get_output("label")) is not binary


def test_binary_and_json_tensors_can_be_mixed_and_outputs_selected(client):
    inputs = tensors(False, ward=np.array(WARDS, object)) + tensors(True, age=np.array(AGES, np.float32)[:, None])
    result = client.infer("named", inputs, outputs=[triton.InferRequestedOutput("label")])
    assert [label.decode() for label in result.as_numpy("label")] == ["très mal", "well", "très mal"]
    assert result.as_numpy("probabilities") is None


def test_tritonclient_reads_health_metadata_and_errors(client):
    assert client.is_server_live()
    assert client.is_server_ready()
    assert client.is_model_ready("ward", "1")
    assert not client.is_model_ready("ward", "2")
    assert client.get_server_metadata()["extensions"] == ["binary_tensor_data"]
    metadata = client.get_model_metadata("named")
    assert [(t["name"], t["datatype"], t["shape"]) for t in metadata["inputs"] + metadata["outputs"]] == [
        ("age", "FP64", [-1]),
        ("ward", "BYTES", [-1]),
        ("label", "BYTES", [-1]),
        ("probabilities", "FP32", [-1, 2]),
    ]
    with pytest.raises(InferenceServerException, match="missing input 'ward'"):
        client.infer("ward", tensors(True, age=np.array(AGES)))


KSERVE = """
import asyncio, json, sys
import numpy as np
from kserve import InferenceRESTClient, InferInput, InferRequest, RESTConfig

async def main(url):
    client = InferenceRESTClient(RESTConfig(protocol="v2"))
    found = [await client.is_server_live(url), await client.is_server_ready(url)]
    found.append(await client.is_model_ready(url, "ward"))
    for binary in (False, True):
        age, ward = InferInput("age", [2], "FP64"), InferInput("ward", [2], "BYTES")
        age.set_data_from_numpy(np.array([61.0, 18.5]), binary)
        ward.set_data_from_numpy(np.array(["surgery", "medicine"], object), binary)
        request = InferRequest("ward", [age, ward], parameters={"binary_data_output": binary})
        response = await client.infer(url, request, model_name="ward")
        found.append(response.get_output_by_name("probabilities").as_numpy().tolist())
    print(json.dumps(found))

asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.extended
@pytest.mark.timeout(1000)  # the first run installs the client
@pytest.mark.download
def test_the_kserve_client_gets_the_probabilities_that_numpy_computes(server):
    argv = [peers.python("kserve"), "-c", KSERVE, server.url]
    done = subprocess.run(argv, env=peers.ENVIRONMENT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    *health, from_json, from_binary = json.loads(done.stdout.splitlines()[-1])
    assert health == [True, True, True]
    np.testing.assert_allclose([from_json, from_binary], [expected([61.0, 18.5], [0, 1])] * 2, atol=1e-6)


@pytest.mark.parametrize("binary", [True, False])
def test_nan_is_a_missing_value(client, binary):
    result = client.infer("optional", tensors(binary, crp=np.array([np.nan, 20.0])))
    np.testing.assert_allclose(result.as_numpy("value"), [BIAS, BIAS + 1])


def test_null_and_an_empty_string_are_missing_values(server):
    response = server.http.post("/v2/models/optional/infer", json=request({"crp": [None, ""]}))
    assert response.json()["outputs"][0]["data"] == [BIAS, BIAS]


def test_a_tensor_may_be_flat_nested_or_binary(server, client):
    x = np.arange(12, dtype=np.float32).reshape(2, 2, 3)
    assert client.infer("tensor", tensors(True, x=x)).as_numpy("value").tolist() == [2.5, 8.5]

    def post(data):
        tensor = {"name": "x", "shape": [2, 2, 3], "datatype": "FP32", "data": data.tolist()}
        return server.http.post("/v2/models/tensor/infer", json={"inputs": [tensor]}).json()

    assert post(x)["outputs"][0]["data"] == post(x.ravel())["outputs"][0]["data"] == [2.5, 8.5]
    assert "does not have the shape [2, 2, 3]" in post(x.reshape(2, 3, 2))["error"]


def test_an_image_file_is_sent_as_binary_or_as_base64(server, client):
    files = [png(10), png(200)]
    assert client.infer("image", tensors(True, image=np.array(files, object))).as_numpy("value").tolist() == [10, 200]
    encoded = [base64.b64encode(file).decode() for file in files]
    response = server.http.post("/v2/models/image/infer", json=request({"image": encoded}))
    assert response.json()["outputs"][0]["data"] == [10, 200]
    for wrong, message in (("no base64!", "not a base64-encoded image file in row 2"), ("AAAA", "cannot be decoded")):
        response = server.http.post("/v2/models/image/infer", json=request({"image": [encoded[0], wrong]}))
        assert (response.status_code, message in response.json()["error"]) == (400, True)
    with pytest.raises(InferenceServerException, match="needs the datatype BYTES"):
        client.infer("image", tensors(True, image=np.zeros((1, 3, 4, 4), np.uint8)))


def test_texts_are_scored_up_to_a_length_limit(server, client):
    texts = np.array(["good bad", "café"], object)
    assert client.infer("text", tensors(True, text=texts)).as_numpy("value").tolist() == [1.5, 3]
    assert server.http.post("/v2/models/text/infer", json=request({"text": ["a" * 100_001]})).status_code == 413


BAD_JSON = {
    "missing column": (request({"age": [1.0]}), 400, "missing input 'ward'"),
    "extra column": (request({**ROW, "bed": [SECRET]}), 400, "unknown input 'bed'"),
    "repeated column": ({"inputs": request()["inputs"] * 2}, 400, "'age' is given twice"),
    "unequal columns": (request({**ROW, "age": [1.0, 2.0]}), 400, "'ward' has 1 row, but input 'age' has 2"),
    "too few values": (changed(shape=[2]), 400, "'age' has 1 value, but its shape needs 2"),
    "matrix": (changed(shape=[1, 2], data=[1, 2]), 400, "'age' has shape [1, 2], but the model needs [-1]"),
    "no rows": (changed(shape=[0], data=[]), 400, "'age' needs a shape"),
    "negative shape": (changed(shape=[-1]), 400, "'age' needs a shape"),
    "fractional shape": (changed(shape=[1.0]), 400, "'age' needs a shape"),
    "huge shape": (changed(shape=[10**30]), 413, "more than 100 rows"),
    "unknown datatype": (changed(datatype=["FP64"]), 400, "'age' needs a datatype"),
    "no data": (changed(data=None), 400, "'age' needs \"data\""),
    "object": (changed(data=[{"a": SECRET}]), 400, "'age' has a list or an object"),
    "word": (changed(data=[f"{SECRET} years"]), 400, "age has a value that is not a number in row 1"),
    "NaN where required": (changed(data=[float("nan")]), 400, "age has a missing value"),
    "infinity": (changed(data=[float("inf")]), 400, "age has a number that is not finite"),
    "huge integer": (changed(data=[10**400]), 400, "age has a number that is not finite"),
    "unknown output": (request(outputs=[{"name": "logits"}]), 400, "named 'label', 'probabilities'"),
    "numeric id": (request(id=7), 400, '"id" must be a string'),
    "wrong parameters": (request(parameters=[1]), 400, '"parameters" must be an object'),
    "version 1 of the protocol": ({"instances": [[SECRET]]}, 400, '"inputs" must be a list'),
    "list": ([SECRET], 400, "must be a JSON object"),
    "truncated": (b'{"inputs": [' + SECRET.encode(), 400, "not valid JSON at line 1, column 17"),
    "empty": (b"", 400, "not valid JSON"),
    "not UTF-8": (b'{"\xff' + SECRET.encode(), 400, "not UTF-8"),
    "deep": (b"[" * 100_000, 400, "nested too deeply"),
    "too many values": (b"[" + b"[]," * 600_000, 413, "binary tensors"),
    "oversized": (b" " * (4 * 1024**2 + 1), 413, "more than 4,194,304 bytes"),
}


@pytest.mark.parametrize(("body", "code", "message"), BAD_JSON.values(), ids=BAD_JSON)
def test_a_bad_request_gets_a_clear_error_without_its_values_and_is_not_counted(server, caplog, body, code, message):
    caplog.set_level(logging.DEBUG)
    before = server.repository.status()
    response = server.http.post(INFER, content=body if isinstance(body, bytes) else json.dumps(body))
    assert response.status_code == code
    assert message in response.json()["error"]
    assert SECRET not in response.text
    assert not [record for record in caplog.records if record.name.startswith(("fl", "uvicorn"))]
    assert server.repository.status() == before
    assert server.http.post(INFER, json=request()).status_code == 200


AGE, WARD = np.float64(61).tobytes(), b"\7\0\0\0surgery"


@pytest.mark.parametrize(
    ("sizes", "data", "message"),
    [
        ((4, 11), AGE[:4] + WARD, "'age' has 4 bytes, but its shape and datatype need 8"),
        ((8, 11), AGE + WARD[:-1], "'ward' has a binary_data_size that does not fit"),
        ((-8, 11), AGE + WARD, "'age' has a binary_data_size that does not fit"),
        ((8, 11), AGE + WARD + b"x", "1 bytes of binary data that belong to no input"),
        ((8, 11), AGE + b"\xff\xff\xff\xffsurgery", "'ward' does not consist of 1 elements"),
        ((8, 22), AGE + WARD * 2, "'ward' does not consist of 1 elements"),
        ((8, 5), AGE + b"\1\0\0\0\xff", "'ward' has an element that is not UTF-8"),
    ],
)
def test_binary_sizes_are_checked_against_the_shapes(server, sizes, data, message):
    document = request()
    for tensor, size in zip(document["inputs"], sizes, strict=True):
        del tensor["data"]
        tensor["parameters"] = {"binary_data_size": size}
    head = json.dumps(document).encode()
    response = server.http.post(INFER, content=head + data, headers={"Inference-Header-Content-Length": str(len(head))})
    assert response.status_code == 400
    assert message in response.json()["error"]


@pytest.mark.parametrize(
    ("method", "path", "headers", "code"),
    [
        ("POST", "/v2/models/other/infer", {}, 404),
        ("POST", "/v2/models/ward/versions/2/infer", {}, 404),
        ("POST", "/v1/models/ward:predict", {}, 404),
        ("GET", "/status", {}, 404),
        ("GET", INFER, {}, 405),
        ("POST", "/v2/models/ward", {}, 405),
        ("POST", INFER, {"Content-Encoding": "gzip"}, 415),
        ("POST", INFER, {"Inference-Header-Content-Length": "-1"}, 400),
        ("POST", INFER, {"Inference-Header-Content-Length": "99999"}, 400),
        ("POST", INFER, {"Cookie": "x" * 600_000}, 431),
    ],
    ids=lambda value: str(value)[:40],
)
def test_a_wrong_route_or_header_gets_a_json_error(server, method, path, headers, code):
    response = server.http.request(method, path, headers=headers, json=request())
    assert (response.status_code, list(response.json())) == (code, ["error"])


def test_json_with_a_byte_order_mark_is_accepted(server):
    assert server.http.post(INFER, content=json.dumps(request(), indent=1).encode("utf-8-sig")).status_code == 200


def test_a_chunked_body_has_the_same_limit(server):
    assert server.http.post(INFER, content=iter([b" " * 1024**2] * 5)).status_code == 413
    assert server.http.post(INFER, content=iter([b" ", json.dumps(request()).encode()])).status_code == 200


def test_metrics_count_requests_and_rows_but_no_names_that_clients_invent(server):
    def scrape():
        families = text_string_to_metric_families(server.http.get("/metrics").text)
        samples = (sample for family in families for sample in family.samples)
        return {(s.name.removeprefix("fedfleet_serving_"), *sorted(s.labels.values())): s.value for s in samples}

    before = scrape()
    server.http.post(INFER, json=request({"age": AGES, "ward": WARDS}))
    server.http.post(INFER, json={})
    server.http.post("/v2/models/invented/infer", json={})
    added = {key: value - before.get(key, 0) for key, value in scrape().items()}
    assert added["requests_total", "1", "200", "ward"] == added["requests_total", "1", "400", "ward"] == 1
    assert added["requests_total", "", "", "404"] == added["request_duration_seconds_count", "1", "ward"] == 1
    assert added["rows_total", "1", "ward"] == 3
    assert "invented" not in str(added)
