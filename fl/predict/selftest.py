"""The self-test of an exported model: synthetic inputs, and the outputs that torch computed from them."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.errors import FLError, InputError
from fl.predict.manifest import SCORE
from fl.system.error_details import OnnxRuntimeFailure, detail_of, with_detail

KEY = "fedfleet.selftest"
"""The self-test's key in the ONNX file's ``metadata_props``."""

TOLERANCE = 1e-4
"""The allowed error, relative to the largest output or to 1. CPUs round differently, so export's limit is lower."""

_Arrays = Mapping[str, npt.NDArray[Any]]


def encode(inputs: _Arrays, outputs: _Arrays) -> dict[str, str]:
    """Return the metadata that stores graph inputs and their expected outputs. Never pass real records."""
    document = {
        part: {name: _pack(np.asarray(array)) for name, array in arrays.items()}
        for part, arrays in (("inputs", inputs), ("outputs", outputs))
    }
    return {KEY: json.dumps(document, sort_keys=True)}


def check(
    metadata: Mapping[str, str], run: Callable[[_Arrays], npt.NDArray[Any] | _Arrays], *, has_threshold: bool = False
) -> None:
    """Run the stored inputs as a batch, and the first of them alone, and compare the outputs with the stored ones.

    Raises:
        InputError: If the self-test is missing or damaged, or fails.
    """
    hint = "export the model again"
    try:
        document = json.loads(metadata[KEY])
        inputs = {name: _unpack(packed) for name, packed in document["inputs"].items()}
        expected = {name: _unpack(packed).astype(np.float64) for name, packed in document["outputs"].items()}
        first = {name: array[:1] for name, array in inputs.items()}
        if not min(map(len, expected.values())):
            raise ValueError("no rows")
        limits = {name: TOLERANCE * max(1.0, float(np.abs(array).max())) for name, array in expected.items()}
        if has_threshold and SCORE in expected:  # all of its values may be far below 1
            limits[SCORE] = TOLERANCE * float(np.abs(expected[SCORE]).max())
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        raise InputError("the model's self-test is missing or damaged", hint=hint) from None
    for batch, rows, problem in (
        (inputs, None, "its outputs differ from those at export"),
        (first, 1, "a row's output depends on the other rows"),
    ):
        try:
            found = run(batch)
        except FLError as err:
            error = InputError(f"the model fails its self-test: {err.message}", hint=hint)
            raise with_detail(error, detail_of(err, OnnxRuntimeFailure)) from None
        named = found if isinstance(found, Mapping) else dict.fromkeys(expected, found)
        if named.keys() != expected.keys() or not all(
            _agrees(named[name], expected[name][:rows], limit) for name, limit in limits.items()
        ):
            raise InputError(f"the model fails its self-test: {problem}", hint=hint)


def _agrees(found: npt.NDArray[Any], wanted: npt.NDArray[Any], limit: float) -> bool:
    return bool(found.shape == wanted.shape and np.isfinite(limit) and (np.abs(found - wanted) <= limit).all())


def _pack(array: npt.NDArray[Any]) -> dict[str, Any]:
    return {"dtype": array.dtype.str, "shape": array.shape, "data": base64.b64encode(array.tobytes()).decode()}


def _unpack(packed: Mapping[str, Any]) -> npt.NDArray[Any]:
    return np.frombuffer(base64.b64decode(packed["data"]), np.dtype(str(packed["dtype"]))).reshape(packed["shape"])
