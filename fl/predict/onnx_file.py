"""Inspects an untrusted ONNX file before onnxruntime sees it, without the onnx package.

An ONNX file can name other files, from which onnxruntime would read weights, and operators outside the standard, some
of which load native code. This module walks the protobuf wire format and refuses both. The field numbers are those of
``onnx.proto``.
"""

from __future__ import annotations

from collections.abc import Iterator

from fl.errors import InputError

EXPORT_HINT = "create the file with fl model export"

_DOMAINS = (b"", b"ai.onnx", b"ai.onnx.ml")

_CHILDREN = {
    "model": {7: "graph"},
    "graph": {1: "node", 5: "tensor", 15: "sparse"},
    "node": {5: "attribute"},
    "attribute": {5: "tensor", 6: "graph", 10: "tensor", 11: "graph", 22: "sparse", 23: "sparse"},
    "sparse": {1: "tensor", 2: "tensor"},
    "tensor": {},
}
"""For each type of message, its fields that can lead to a tensor or a node."""

_METADATA, _TRAINING_INFO, _FUNCTIONS = 14, 20, 25  # of a model
_DOMAIN = 7  # of a node
_EXTERNAL_DATA, _DATA_LOCATION = 13, 14  # of a tensor

_MAX_DEPTH = 64


def read_metadata(content: bytes) -> dict[str, str]:
    """Check that a model is self-contained, and return its ``metadata_props``.

    Raises:
        InputError: If it is not ONNX, or has external data, functions or custom operators.
    """
    metadata = {}
    try:
        _check(memoryview(content), "model", 0)
        fields = list(_fields(memoryview(content)))
        if not any(number in _CHILDREN["model"] for number, _ in fields):
            raise ValueError("no graph")
        for number, value in fields:
            if number == _METADATA and isinstance(value, memoryview):
                entry = {key: str(text, "utf-8") for key, text in _fields(value) if isinstance(text, memoryview)}
                metadata[entry.get(1, "")] = entry.get(2, "")
    except (ValueError, IndexError):
        raise InputError("the file is damaged, or is not an ONNX model", hint=EXPORT_HINT) from None
    return metadata


def _check(message: memoryview, kind: str, depth: int) -> None:
    if depth > _MAX_DEPTH:
        raise ValueError("nested too deeply")
    for number, value in _fields(message):
        if kind == "tensor" and (number == _EXTERNAL_DATA or (number == _DATA_LOCATION and value != 0)):
            raise InputError("the model refers to data in another file", hint=EXPORT_HINT)
        if (kind == "model" and number in (_TRAINING_INFO, _FUNCTIONS)) or (
            kind == "node" and number == _DOMAIN and (isinstance(value, int) or bytes(value) not in _DOMAINS)
        ):
            raise InputError("the model uses operators that are not part of the ONNX standard", hint=EXPORT_HINT)
        if number in _CHILDREN[kind] and isinstance(value, memoryview):
            _check(value, _CHILDREN[kind][number], depth + 1)


def _fields(message: memoryview) -> Iterator[tuple[int, int | memoryview]]:
    """Yield the number and value of each field: an integer for a varint, otherwise its bytes."""
    position = 0
    while position < len(message):
        tag, position = _varint(message, position)
        number, wire_type = tag >> 3, tag & 7
        # Protobuf truncates a longer tag to 32 bits, and would then see another field than this check does.
        if not 0 < number < 1 << 29 or wire_type not in (0, 1, 2, 5):
            raise ValueError("invalid tag")
        if wire_type == 0:
            value, position = _varint(message, position)
            yield number, value
            continue
        size, position = _varint(message, position) if wire_type == 2 else (8 if wire_type == 1 else 4, position)
        if position + size > len(message):
            raise ValueError("truncated")
        yield number, message[position : position + size]
        position += size


def _varint(message: memoryview, position: int) -> tuple[int, int]:
    value = 0
    for shift in range(0, 70, 7):
        byte = message[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
    raise ValueError("invalid varint")
