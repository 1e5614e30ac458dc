"""Bodies of the Open Inference Protocol (KServe v2) over REST, with Triton's binary tensor extension.

An error names the input at fault and never quotes its data.
"""

from __future__ import annotations

import base64
import dataclasses
import itertools
import json
import math
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fl.predict.manifest import Input, Manifest, fits
from fl.system.text import counted

MAX_JSON_VALUES = 1_000_000
"""Parsed JSON takes up to 30 times the memory of its text, so the body limit alone does not bound the memory."""
MAX_MEDIA_ROWS = 256
"""The most images or texts in one request. A small compressed image can decode to a large tensor."""
MAX_TEXT_CHARS = 100_000
"""The longest string. A tokenizer holds all of a text's tokens in memory before it truncates them."""
_MAX_RESPONSE_VALUES = 1 << 24
"""The most values that one request may compute; a quarter of them in JSON. A small input can have a large output."""
MAX_RANK = 8
MAX_ID_CHARS = 256

DTYPES: Mapping[str, np.dtype[Any]] = {
    "BOOL": np.dtype("?"),
    **{f"UINT{8 * size}": np.dtype(f"<u{size}") for size in (1, 2, 4, 8)},
    **{f"INT{8 * size}": np.dtype(f"<i{size}") for size in (1, 2, 4, 8)},
    **{f"FP{8 * size}": np.dtype(f"<f{size}") for size in (2, 4, 8)},
}
_DATATYPES = {dtype: name for name, dtype in DTYPES.items()}
_SCALARS = {int, float, str, bool, type(None)}
_dumps = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode

Column = list[Any] | NDArray[Any]


class RequestError(Exception):
    """A request that gets an error response.

    Args:
        message: The response's ``error``.
        code: The HTTP status.
    """

    def __init__(self, message: str, code: int = 400) -> None:
        super().__init__(message)
        self.message, self.code = message, code


@dataclasses.dataclass(slots=True)
class InferenceRequest:
    """A parsed inference request.

    Attributes:
        id: The client's ID, which the response repeats.
        columns: The values of each input, with the rows on the first axis.
        rows: The number of rows.
        outputs: The outputs to return, and whether each is binary.
    """

    id: str | None
    columns: dict[str, Column]
    rows: int
    outputs: dict[str, bool]


@dataclasses.dataclass(slots=True)
class Response:
    """An HTTP response. ``json_bytes`` is the length of the JSON part if binary tensors follow it."""

    body: bytes
    code: int = 200
    json_bytes: int | None = None
    content_type: bytes = b"application/json"

    @classmethod
    def of(cls, document: Mapping[str, Any], code: int = 200) -> Response:
        """Return a JSON response."""
        return cls(_dumps(document).encode(), code)


class Schema:
    """A model's inputs and outputs in the protocol's terms; parses its requests and builds its responses."""

    def __init__(self, manifest: Manifest) -> None:
        self._inputs = {spec.name: spec for spec in manifest.inputs}
        self._classes = manifest.classes
        self._operating_point = manifest.operating_point
        self._has_media = any(spec.kind in ("image", "text") for spec in manifest.inputs)
        self._has_tensor_outputs = bool(manifest.outputs)
        self._outputs = {it.name: (_DATATYPES[np.dtype(it.dtype)], [-1, *it.shape]) for it in manifest.graph_outputs}
        if manifest.classes:
            types = {type(name) for name in manifest.classes}
            is_numeric = types == {bool} or types <= {int, float}
            label = _DATATYPES.get(np.array(manifest.classes).dtype, "BYTES") if is_numeric else "BYTES"
            shape = self._outputs[manifest.output_name][1]
            one_label = ("INT64" if shape[2:] else label, [-1, *shape[2:]])
            self._outputs = {"label": ("BOOL", shape) if manifest.is_multilabel else one_label, **self._outputs}

    def metadata(self) -> dict[str, Any]:
        """Return ``platform``, ``inputs`` and ``outputs`` of the model's metadata."""
        outputs: list[dict[str, Any]] = [
            {"name": name, "datatype": datatype, "shape": shape} for name, (datatype, shape) in self._outputs.items()
        ]
        if self._classes:
            outputs[1]["parameters"] = {"classes": list(self._classes)}
        if self._operating_point:
            outputs[0]["parameters"] = {"threshold": self._operating_point.threshold}
        return {"platform": "onnx_onnxv1", "inputs": list(map(_describe, self._inputs.values())), "outputs": outputs}

    def parse(self, body: bytes, json_bytes: int | None, max_rows: int) -> InferenceRequest:
        """Parse a request.

        Args:
            body: The HTTP body.
            json_bytes: The header ``Inference-Header-Content-Length``, if present.
            max_rows: The most rows.

        Raises:
            RequestError: If it is malformed, too large, or does not fit the model's inputs.
        """
        document, binary = _split(body, json_bytes)
        tensors, request_id = document.get("inputs"), document.get("id")
        if not isinstance(tensors, list) or not all(type(t) is dict and type(t.get("name")) is str for t in tensors):
            raise RequestError('"inputs" must be a list of objects with a name, shape, datatype and data')
        if request_id is not None and (type(request_id) is not str or len(request_id) > MAX_ID_CHARS):
            raise RequestError(f'"id" must be a string of at most {MAX_ID_CHARS} characters')
        self._check_names([tensor["name"] for tensor in tensors])
        max_rows = min(max_rows, MAX_MEDIA_ROWS) if self._has_media else max_rows
        columns: dict[str, Column] = {}
        rows = offset = 0
        lengths = [1]
        for tensor in tensors:
            spec = self._inputs[tensor["name"]]
            shape = _shape(tensor, spec, max_rows)
            if columns and shape[0] != rows:
                raise _invalid(spec, f"has {counted(shape[0], 'row')}, but input {tensors[0]['name']!r} has {rows}")
            rows = shape[0]
            lengths += [shape[axis] for axis, size in enumerate(spec.shape, 1) if size == -1]
            size_bytes = _parameters(tensor).get("binary_data_size")
            if size_bytes is None:
                columns[spec.name] = _from_json(tensor, spec, shape)
                continue
            if type(size_bytes) is not int or not 0 <= size_bytes <= len(binary) - offset:
                raise _invalid(spec, f"has a binary_data_size that does not fit the {len(binary)} bytes after the JSON")
            columns[spec.name] = _from_binary(binary[offset : offset + size_bytes], tensor["datatype"], spec, shape)
            offset += size_bytes
        if offset != len(binary):
            raise RequestError(f"the body has {len(binary) - offset} bytes of binary data that belong to no input")
        columns |= {name: [None] * rows for name in self._inputs if name not in columns}
        request = InferenceRequest(request_id, columns, rows, self._requested_outputs(document))
        if self._has_tensor_outputs:
            self._check_response_size(request, max(lengths))
        return request

    def _check_response_size(self, request: InferenceRequest, length: int) -> None:
        """Bound the outputs before they are computed. A variable axis counts as long as the longest of the inputs."""
        sizes = {
            name: request.rows * math.prod(length if size == -1 else size for size in shape[1:])
            for name, (_, shape) in self._outputs.items()
        }
        if sum(sizes.values()) > _MAX_RESPONSE_VALUES and request.rows * length > 1:
            raise RequestError(f"the outputs exceed {counted(_MAX_RESPONSE_VALUES, 'value')}; split the request", 413)
        limit = _MAX_RESPONSE_VALUES // 4
        if sum(sizes[name] for name, is_binary in request.outputs.items() if not is_binary) > limit:
            fix = "send fewer rows, or request fewer or binary outputs"
            raise RequestError(f"the JSON response would have over {counted(limit, 'value')}; {fix}", 413)

    def respond(
        self,
        request: InferenceRequest,
        outputs: Mapping[str, NDArray[Any]],
        name: str,
        version: int,
        *,
        unknown: Collection[str] = (),
    ) -> Response:
        """Build the response from finite outputs. ``unknown`` names the inputs that had unlisted categories."""
        tensors, parts = [], []
        for output, is_binary in request.outputs.items():
            values, datatype = outputs[output], self._outputs[output][0]
            tensor: dict[str, Any] = {"name": output, "datatype": datatype, "shape": values.shape}
            if datatype != "BYTES":
                values = values.astype(DTYPES[datatype], copy=False)
            if is_binary:
                parts.append(_join_strings(values) if datatype == "BYTES" else values.tobytes())
                tensor["parameters"] = {"binary_data_size": len(parts[-1])}
            else:
                data = values.ravel().tolist()
                tensor["data"] = list(map(str, data)) if datatype == "BYTES" else data
            tensors.append(tensor)
        document: dict[str, Any] = {"model_name": name, "model_version": str(version), "outputs": tensors}
        if request.id is not None:
            document["id"] = request.id
        if unknown:  # the protocol allows no list as a parameter
            document["parameters"] = {"unknown_categories": ", ".join(unknown)}
        head = _dumps(document).encode()
        if not parts:
            return Response(head)
        return Response(b"".join([head, *parts]), json_bytes=len(head), content_type=b"application/octet-stream")

    def _check_names(self, given: list[str]) -> None:
        unique = set(given)
        if len(given) == len(self._inputs) and unique == self._inputs.keys():
            return
        problems = []
        # A request without any input has no number of rows.
        required = (name for name, spec in self._inputs.items() if not (spec.is_optional and given))
        if missing := [name for name in required if name not in unique]:
            problems.append(f"missing input {_listed(missing)}")
        if extra := [name for name in given if name not in self._inputs]:
            problems.append(f"unknown input {_listed(extra)}")
        if not problems and len(given) == len(unique):
            return
        if not problems:
            given.sort()
            problems.append(f"input {next(a for a, b in itertools.pairwise(given) if a == b)!r} is given twice")
        raise RequestError(f"{'; '.join(problems)}; the model's inputs are {_listed(list(self._inputs), 50)}")

    def _requested_outputs(self, document: dict[str, Any]) -> dict[str, bool]:
        is_binary = _parameters(document).get("binary_data_output") is True
        wanted = document.get("outputs")
        if not wanted:
            return dict.fromkeys(self._outputs, is_binary)
        known = list(self._outputs)
        if not isinstance(wanted, list) or not all(type(o) is dict and o.get("name") in known for o in wanted):
            raise RequestError(f'"outputs" must be a list of objects named {_listed(known)}')
        if any(_parameters(output).get("classification") for output in wanted):
            raise RequestError("the classification extension is not supported; request the output 'label'")
        return {output["name"]: _parameters(output).get("binary_data", is_binary) is True for output in wanted}


def _describe(spec: Input) -> dict[str, Any]:
    if spec.kind == "tensor":
        return {"name": spec.name, "datatype": _DATATYPES[np.dtype(spec.dtype)], "shape": [-1, *spec.shape]}
    parameters = {"kind": spec.kind, "optional": spec.is_optional} | ({"values": spec.values} if spec.values else {})
    datatype = "FP64" if spec.kind == "number" else "BYTES"
    return {"name": spec.name, "datatype": datatype, "shape": [-1], "parameters": parameters}


def _split(body: bytes, json_bytes: int | None) -> tuple[dict[str, Any], memoryview]:
    """Return a body's JSON document and the binary data after it."""
    if json_bytes is not None and json_bytes > len(body):
        raise RequestError(f"Inference-Header-Content-Length is {json_bytes}, but the body has {len(body)} bytes")
    text = body if json_bytes is None else body[:json_bytes]
    if len(text) > MAX_JSON_VALUES and sum(map(text.count, (b",", b"[", b"{"))) > MAX_JSON_VALUES:
        raise RequestError(f"the JSON has over {MAX_JSON_VALUES:,} values; send fewer rows or binary tensors", 413)
    try:
        document = json.loads(text)
    except json.JSONDecodeError as err:
        raise RequestError(f"the body is not valid JSON at line {err.lineno}, column {err.colno}") from None
    except (ValueError, RecursionError):
        raise RequestError("the body is not UTF-8 JSON, is nested too deeply, or has an overlong number") from None
    if not isinstance(document, dict):
        raise RequestError('the body must be a JSON object with "inputs"')
    return document, memoryview(body)[len(text) :]


def _parameters(owner: dict[str, Any]) -> dict[str, Any]:
    found = owner.get("parameters") or {}
    if not isinstance(found, dict):
        raise RequestError('"parameters" must be an object')
    return found


def _shape(tensor: dict[str, Any], spec: Input, max_rows: int) -> list[int]:
    """Validate an input's datatype and shape, and return the shape."""
    shape, datatype = tensor.get("shape"), tensor.get("datatype")
    if type(datatype) is not str or (datatype not in DTYPES and datatype != "BYTES"):
        raise _invalid(spec, f"needs a datatype: one of BYTES, {', '.join(DTYPES)}")
    if type(shape) is not list or not 0 < len(shape) <= MAX_RANK or set(map(type, shape)) != {int} or min(shape) < 1:
        raise _invalid(spec, "needs a shape of positive integers, the first of which is the number of rows")
    expected = list(spec.shape) if spec.kind == "tensor" else []
    if spec.kind == "tensor" and datatype == "BYTES":
        raise _invalid(spec, "needs a numeric datatype")
    if spec.kind in ("image", "text") and datatype != "BYTES":
        raise _invalid(spec, f"needs the datatype BYTES, with one {'text' if spec.kind == 'text' else 'file'} per row")
    if not fits(shape[1:], expected) and (expected or shape[1:] != [1]):
        raise _invalid(spec, f"has shape {str(shape)[:80]}, but the model needs {[-1, *expected]}")
    if shape[0] > max_rows:
        raise RequestError(f"input {spec.name!r} has more than {counted(max_rows, 'row')}; split the request", 413)
    return shape[: 1 + len(expected)]


def _from_json(tensor: dict[str, Any], spec: Input, shape: list[int]) -> Column:
    data = tensor.get("data")
    if type(data) is not list:
        raise _invalid(spec, 'needs "data", a list')
    types = set(map(type, data))
    if list in types:
        for size in tensor["shape"][1:]:
            if not all(type(part) is list and len(part) == size for part in data):
                raise _invalid(spec, f"has nested data that does not have the shape {tensor['shape']}")
            data = list(itertools.chain.from_iterable(data))
        types = set(map(type, data))
    if not types <= _SCALARS:
        raise _invalid(spec, "has a list or an object in place of a value")
    if len(data) != math.prod(shape):
        raise _invalid(spec, f"has {counted(len(data), 'value')}, but its shape needs {math.prod(shape)}")
    if spec.kind == "image":
        return [_from_base64(value, spec, row) for row, value in enumerate(data, 1)]
    if spec.kind != "tensor":
        return _check_strings(data, spec) if str in types else _as_declared(data, tensor["datatype"], types)
    if str in types:
        raise _invalid(spec, "has a string in place of a number")
    return np.array(data, dtype=None if types in ({int}, {bool}) else np.float64).reshape(shape)


def _as_declared(data: list[Any], datatype: str, types: set[type]) -> Column:
    """Return numbers that the client has rounded to FP16 or FP32 in that type, so that rounded codes are recognised."""
    if datatype not in ("FP16", "FP32") or bool in types:
        return data
    wide = np.array(data, np.float64)
    with np.errstate(over="ignore"):
        narrow = wide.astype(DTYPES[datatype])
    # Value by value, so that a row's reading does not depend on the other rows.
    return [
        rounded if is_exact else given for given, rounded, is_exact in zip(data, narrow, narrow == wide, strict=True)
    ]


def _from_base64(value: Any, spec: Input, row: int) -> bytes:
    try:
        return base64.b64decode(value.replace("\r", "").replace("\n", ""), validate=True)
    except (ValueError, AttributeError):
        raise _invalid(spec, f"is not a base64-encoded image file in row {row}") from None


def _from_binary(data: memoryview, datatype: str, spec: Input, shape: list[int]) -> Column:
    if datatype != "BYTES":
        needed_bytes = math.prod(shape) * DTYPES[datatype].itemsize
        if len(data) != needed_bytes:
            raise _invalid(spec, f"has {len(data)} bytes, but its shape and datatype need {needed_bytes}")
        if datatype == "BOOL":  # any non-zero byte is true
            return np.frombuffer(data, np.uint8).astype(bool).reshape(shape)
        return np.frombuffer(data, DTYPES[datatype]).reshape(shape).copy()  # the copy is aligned
    values: list[bytes] = []
    offset = 0
    while len(values) < shape[0] and offset + 4 <= len(data):
        start = offset + 4
        offset = start + int.from_bytes(data[start - 4 : start], "little")
        values.append(bytes(data[start:offset]))
    if len(values) != shape[0] or offset != len(data):
        raise _invalid(spec, f"does not consist of {shape[0]} elements, each after its 4-byte length")
    try:
        return values if spec.kind == "image" else _check_strings([value.decode() for value in values], spec)
    except UnicodeDecodeError:
        raise _invalid(spec, "has an element that is not UTF-8") from None


def _check_strings(values: list[Any], spec: Input) -> list[Any]:
    for value in values:
        if type(value) is str and len(value) > MAX_TEXT_CHARS:
            raise RequestError(f"input {spec.name!r} has a string of more than {MAX_TEXT_CHARS:,} characters", 413)
    return values


def _join_strings(values: NDArray[Any]) -> bytes:
    encoded = (str(value).encode() for value in values.tolist())
    return b"".join(len(value).to_bytes(4, "little") + value for value in encoded)


def _invalid(spec: Input, problem: str) -> RequestError:
    return RequestError(f"input {spec.name!r} {problem}")


def _listed(names: list[str], limit: int = 10) -> str:
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(repr(name[:80]) for name in names[:limit]) + more
