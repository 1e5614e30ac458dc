"""Runs a graph on the CPU. This is the only module that imports onnxruntime, and it switches its telemetry off."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

import numpy.typing as npt

from fl.errors import FLError, InputError
from fl.predict.onnx_file import EXPORT_HINT
from fl.system.error_details import (
    OnnxRuntimeFailure,
    with_detail,
)
from fl.system.installation.extras import require
from fl.system.text import one_line

Arrays = dict[str, npt.NDArray[Any]]

_FATAL = 4
"""The log level. onnxruntime's error messages can quote input values, such as an index that is out of range."""


def import_onnxruntime() -> Any:
    """Import onnxruntime without its telemetry, which is on by default and starts during the import.

    Raises:
        TaskError: If it is not installed.
    """
    require("onnxruntime", extra="serving")
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import onnxruntime  # type: ignore[import-untyped, unused-ignore]

    onnxruntime.disable_telemetry_events()  # in case the program has imported it before
    return onnxruntime


class Session:
    """A loaded graph.

    Args:
        content: An ONNX file that has passed ``onnx_file.read_metadata``.
        threads: The threads of one inference; 0 for one per core.

    Raises:
        InputError: If onnxruntime cannot load the graph.
    """

    def __init__(self, content: bytes, threads: int) -> None:
        onnxruntime = import_onnxruntime()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads, options.inter_op_num_threads = threads, 1
        options.log_severity_level = _FATAL
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")  # idle threads must use no CPU
        options.add_session_config_entry("session.load_model_format", "ONNX")
        try:
            self._session = onnxruntime.InferenceSession(
                content, options, providers=["CPUExecutionProvider"], enable_fallback=False
            )
        except Exception as err:  # its exceptions have no common base class
            reason = one_line(str(err).rpartition(" : ")[2], 200)
            error = InputError(f"onnxruntime cannot load the model: {reason!r}", hint=EXPORT_HINT)
            raise with_detail(error, OnnxRuntimeFailure()) from None
        self._session._model_bytes = None  # a second copy of the weights, needed only to change providers
        self.inputs: list[str] = [node.name for node in self._session.get_inputs()]
        self.outputs: list[str] = [node.name for node in self._session.get_outputs()]

    def run(self, inputs: Mapping[str, npt.NDArray[Any]]) -> npt.NDArray[Any]:
        """Compute the first output.

        Raises:
            FLError: If the graph fails. The message has no input value.
        """
        return self.run_all(inputs)[0]

    def run_all(self, inputs: Mapping[str, npt.NDArray[Any]]) -> Sequence[npt.NDArray[Any]]:
        try:
            results: Sequence[npt.NDArray[Any]] = self._session.run(self.outputs, inputs)
        except Exception as err:
            error = FLError(f"the model failed in onnxruntime ({type(err).__name__})")
            raise with_detail(error, OnnxRuntimeFailure()) from None
        return results
