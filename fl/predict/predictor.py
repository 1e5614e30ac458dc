"""Loads an exported model, and predicts with it."""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.data.tables.words import as_text
from fl.errors import FLError, InputError
from fl.predict import onnx_file, selftest
from fl.predict.encoding import Encoder
from fl.predict.manifest import KEY, TOKENIZER_KEY, Manifest, fits
from fl.predict.options import ReadOptions
from fl.predict.runtime import Arrays, Session
from fl.predict.schema import TOKEN_INPUTS, Schema
from fl.system.files.file_errors import reading

MAX_MODEL_BYTES = 2**31 - 1
"""The limit of a protobuf message."""


def load(path: str | os.PathLike[str], *, threads: int = 1) -> Predictor:
    """Load a file of ``fl model export``, and run its self-test. It needs the extra ``serving``, but not torch.

    Args:
        path: The ONNX file. It need not be trusted: it cannot read other files or run custom operators.
        threads: The threads of one inference; 0 for one per core.

    Raises:
        InputError: If the file is unreadable, damaged or not from ``fl model export``, or fails its self-test.
    """
    with reading(f"the model {path}", InputError):
        found = Path(path).stat()
        if not stat.S_ISREG(found.st_mode) or found.st_size > MAX_MODEL_BYTES:
            raise InputError(f"{path} is not an ONNX file of at most 2 GB", hint=onnx_file.EXPORT_HINT)
        content = Path(path).read_bytes()
    try:
        return Predictor(content, threads=threads)
    except InputError as err:
        raise type(err)(f"{path}: {err.message}", hint=err.hint) from None


class Predictor:
    """An exported model with its preprocessing; see ``load``. Several threads may use it at once.

    Attributes:
        manifest: The input schema, classes and lineage.
        digest: The SHA-256 of the file, in hexadecimal.
    """

    def __init__(self, content: bytes, *, threads: int = 1) -> None:
        metadata = onnx_file.read_metadata(content)
        if KEY not in metadata:
            raise InputError("the ONNX model has no fedfleet manifest", hint=onnx_file.EXPORT_HINT)
        self.manifest = Manifest.from_json(metadata[KEY])
        self.digest = hashlib.sha256(content).hexdigest()
        self._schema = Schema(self.manifest)
        self._encoder = Encoder(self._schema, metadata.get(TOKENIZER_KEY))
        self._session = Session(content, threads)
        self._outputs = self.manifest.graph_outputs
        self._labels = _labels(self.manifest.classes)
        self._has_text = any(spec.kind == "text" for spec in self.manifest.inputs)
        if {*self._session.inputs} != {*self._schema.graph_inputs} or len(self._session.outputs) != len(self._outputs):
            raise InputError("the model's graph does not match its manifest", hint="export the model again")
        only = None if self.manifest.outputs else self.manifest.output_name  # formats 1 and 2 ignore the stored name
        selftest.check(
            metadata,
            lambda inputs: self._run_graph(inputs)[only] if only else self._run_graph(inputs),
            has_threshold=self.manifest.operating_point is not None,
        )

    def predict(self, data: Any, options: ReadOptions | None = None) -> Any:
        """Score rows in memory, or a file or folder. A row's result never depends on the other rows.

        Args:
            data: A pandas data frame, a mapping from column names to lists or arrays, or the path of a table, of a
                folder of images or ``.txt`` files, or of a NumPy file. An image in a column is a path or bytes.
            options: The columns to keep, and how to read the values.

        Returns:
            The copied columns, followed by ``label`` and one ``probability_<class>`` per class, or by ``value``: a data
            frame with the same index for a data frame, otherwise a dictionary of NumPy arrays. Other outputs have
            their own names and, in a dictionary, their shapes.

        Raises:
            InputError: If a column is missing or a value is invalid; the message names the row.
        """
        from fl.predict.scoring import Scorer

        return Scorer(self._schema, self._encoder, self.run, options or ReadOptions()).collect(data)

    def predict_file(
        self,
        source: str | os.PathLike[str],
        out: str | os.PathLike[str] | None,
        options: ReadOptions | None = None,
        *,
        progress: Callable[[int, float], None] | None = None,
    ) -> int:
        """Score a file or folder in batches, write the columns of ``predict``, and return the number of rows.

        Args:
            source: A path, as for ``predict``.
            out: A ``.csv``, ``.parquet`` or ``.npz`` file, or ``None`` for CSV on stdout. After an error, nothing is
                written.
            options: The columns to keep, and how to read the values.
            progress: Called with the number of rows scored so far and their estimated fraction of the input.

        Raises:
            InputError: As for ``predict``.
            StorageError: If the output cannot be written.
        """
        from fl.predict import writers
        from fl.predict.scoring import Scorer

        target = None if out is None else Path(out)
        writers.check_target(target, Path(source))
        scorer = Scorer(self._schema, self._encoder, self.run, options or ReadOptions())
        suffix = target.suffix.lower() if target else ".csv"
        if target and suffix == ".npz":
            return writers.write_npz(scorer.collect_path(Path(source), progress), target)
        if suffix == ".csv":
            scorer.check_fits_csv()
        return writers.write(scorer.score_path(Path(source), progress), target)

    def encode(self, columns: Mapping[str, Any]) -> Arrays:
        """Convert the values of a request to the graph's inputs.

        Args:
            columns: A list or array with one value per row for each input of the manifest, and for nothing else.
                ``None``, NaN and ``""`` are missing values, dates are ISO 8601, and an image is the bytes of its file.

        Raises:
            InputError: Naming the input and the row, but never the value.
        """
        return self._encoder.encode(columns)

    def run(self, encoded: Mapping[str, npt.NDArray[Any]]) -> Arrays:
        """Run the graph on the result of ``encode``. The caller must check that the outputs are finite.

        Returns:
            ``label`` of shape ``(N,)`` and ``probabilities`` of shape ``(N, classes)``, or ``value`` of shape ``(N,)``.
            A Cox model has ``log_hazard_ratio`` in place of ``value``. ``manifest.outputs`` has any other names and
            shapes. The ``label`` of a mask holds class indices, and that of a multi-label model a boolean per class.
            With ``manifest.operating_point``, the ``label`` follows that threshold, and not the larger probability.

        Raises:
            FLError: If the graph fails.
        """
        outputs = self._run_graph(encoded)
        if not self.manifest.classes:
            return outputs
        if self.manifest.is_multilabel:
            return {"label": outputs["probabilities"] > 0.5, **outputs}
        indices = self._class_indices(outputs[self.manifest.output_name])
        return {"label": self._labels[indices] if indices.ndim == 1 else indices, **outputs}

    def _class_indices(self, output: npt.NDArray[Any]) -> npt.NDArray[Any]:
        point = self.manifest.operating_point
        if point is None:
            return np.asarray(output.argmax(axis=1))
        scores = output.astype(np.float64)
        if self.manifest.has_probabilities:
            # From both probabilities, because one that is near 1 has lost the digits of the log odds.
            with np.errstate(divide="ignore", invalid="ignore"):
                scores = np.log(scores[:, 1]) - np.log(scores[:, 0])
        return (scores >= point.threshold).astype(np.int64)

    def _run_graph(self, encoded: Mapping[str, npt.NDArray[Any]]) -> Arrays:
        if not self._has_text:
            return self._run_batch(encoded)
        # Each text runs alone and unpadded, because padding to the longest text of a batch changes the rounding.
        outputs = []
        for row, length in enumerate(encoded["attention_mask"].sum(axis=1)):
            inputs = {name: values[row : row + 1] for name, values in encoded.items()}
            outputs.append(self._run_batch(inputs | {name: inputs[name][:, :length] for name in TOKEN_INPUTS}))
        return {spec.name: np.concatenate([row[spec.name] for row in outputs]) for spec in self._outputs}

    def _run_batch(self, encoded: Mapping[str, npt.NDArray[Any]]) -> Arrays:
        outputs = {}
        for spec, output in zip(self._outputs, self._session.run_all(encoded), strict=True):
            shape, kind = [len(encoded[self._schema.graph_inputs[0]]), *spec.shape], np.dtype(spec.dtype).kind
            if not isinstance(output, np.ndarray) or output.dtype.kind != kind or not fits(output.shape, shape):
                raise FLError(f"the model's output {spec.name} is not a {spec.dtype} tensor of the shape {shape}")
            outputs[spec.name] = output
        return outputs


def _labels(classes: tuple[Any, ...]) -> npt.NDArray[Any]:
    """Return the classes as booleans, integers or floats if all have that type, otherwise as strings."""
    if {type(name) for name in classes} in ({bool}, {int}, {float}, {int, float}):
        labels = np.array(classes)
        if labels.dtype.kind in "bif":
            return labels
    return np.array([name if isinstance(name, str) else as_text(name) for name in classes], object)
