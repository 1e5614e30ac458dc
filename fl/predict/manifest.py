"""The manifest of an exported model: a JSON document in the metadata of its ONNX file."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from typing import Any, Literal

from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.metrics.operating_point import OperatingPoint

FORMAT = 4
"""The newest format that this release reads. A manifest has the oldest format that can express it."""

KEY = "fedfleet.manifest"
"""The manifest's key in the ONNX file's ``metadata_props``."""

TOKENIZER_KEY = "fedfleet.tokenizer"
"""The key of a text model's ``tokenizer.json`` in ``metadata_props``."""

SCORE = "score"
"""The output of a model whose threshold applies to a score of any scale."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Input:
    """One input of a model, as users provide it: a table's column, an image, a text or a tensor.

    Attributes:
        name: Its name in tables and requests, and in the graph unless it is a text.
        kind: How a value is parsed.
        values: The values of a category, in the order of their indices.
        origin: Day 0 of a date, in ISO format.
        shape: The shape of one image or tensor in the graph. In a tensor, -1 is any length, and needs format 3.
        dtype: NumPy's name of the graph input's type.
        is_optional: Whether the graph accepts a missing value.
        is_strict: Whether a category that is not among ``values`` is an error. Needs format 2.
        is_positive: Whether a number must be above 0, as an exposure must. Needs format 2.
        num_indices: If not 0, a tensor holds indices below this number, such as token IDs. Needs format 3.
    """

    name: str
    kind: Literal["number", "category", "yes_no", "date", "image", "text", "tensor"]
    values: tuple[str | int | float | bool, ...] = ()
    origin: str = ""
    shape: tuple[int, ...] = ()
    dtype: str = "float64"
    is_optional: bool = False
    is_strict: bool = False
    is_positive: bool = False
    num_indices: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Output:
    """One output of the graph. ``shape`` is that of one row, with -1 for a length that depends on the inputs."""

    name: str
    shape: tuple[int, ...] = ()
    dtype: Literal["bool", "int64", "float32", "float64"] = "float64"


def fits(shape: Sequence[int], declared: Sequence[int]) -> bool:
    """Whether a shape is the declared one, in which -1 is any length above 0."""
    pairs = zip(shape, declared, strict=True)
    return len(shape) == len(declared) and all(size == wanted or wanted < 0 < size for size, wanted in pairs)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """Everything that prediction needs besides the graph.

    Attributes:
        format: The manifest's version.
        task: The name of the task that trained the model.
        inputs: The input schema.
        target: The name of what is predicted.
        classes: The classes, in the order of the output ``probabilities``; empty if the output is a number.
        output: The name of the output if it is a number. A name other than ``value`` needs format 2.
        outputs: The graph's outputs, unless it has only one number or one probability per class for each row. With
            ``classes``, the first is ``probabilities``, or ``score`` if there is an operating point. Needs format 3.
        is_multilabel: Whether each class has an independent probability. Needs ``outputs``.
        operating_point: The threshold from which ``label`` is the second of two classes. Needs format 4.
        parser: The task's options for reading files, without paths.
        lineage: The run, round, digest of the parameters, release and ``epsilon``.
    """

    format: int = 1
    task: str
    inputs: tuple[Input, ...]
    target: str = ""
    classes: tuple[str | int | float | bool, ...] = ()
    output: Literal["value", "log_hazard_ratio"] = "value"
    outputs: tuple[Output, ...] = ()
    is_multilabel: bool = False
    operating_point: OperatingPoint | None = None
    parser: dict[str, Any] = dataclasses.field(default_factory=dict)
    lineage: dict[str, Any] = dataclasses.field(default_factory=dict)

    @property
    def output_name(self) -> str:
        """The name of the graph's first output."""
        return self.graph_outputs[0].name

    @property
    def has_probabilities(self) -> bool:
        """Whether the first output has a probability for each class."""
        return bool(self.classes) and not (self.operating_point and self.output_name == SCORE)

    @property
    def graph_outputs(self) -> tuple[Output, ...]:
        if self.classes and not self.outputs:
            return (Output(name="probabilities", shape=(len(self.classes),), dtype="float32"),)
        return self.outputs or (Output(name=self.output),)

    def to_json(self) -> str:
        """Serialise the manifest in the lowest format that can express it, which keeps an export's digest stable."""
        fields = dataclasses.asdict(self)
        del fields["operating_point"]
        if self.operating_point:
            fields |= {"format": max(4, self.format), "operating_point": to_dict(self.operating_point)}
            return json.dumps(fields, sort_keys=True, allow_nan=False)
        if self.outputs or any(spec.num_indices or -1 in spec.shape for spec in self.inputs):
            return json.dumps(fields | {"format": max(3, self.format)}, sort_keys=True, allow_nan=False)
        del fields["outputs"], fields["is_multilabel"]
        for spec in fields["inputs"]:
            del spec["num_indices"]
        if self.output != "value" or any(spec.is_strict or spec.is_positive for spec in self.inputs):
            fields["format"] = max(2, self.format)
        else:
            del fields["output"]
            for spec in fields["inputs"]:
                del spec["is_strict"], spec["is_positive"]
        return json.dumps(fields, sort_keys=True, allow_nan=False)

    @classmethod
    def from_json(cls, text: str) -> Manifest:
        """Parse a manifest.

        Raises:
            ConfigError: If it is invalid, or from a newer release.
        """
        try:
            found = json.loads(text)
            is_newer = found["format"] > FORMAT
        except (ValueError, LookupError, TypeError, RecursionError):
            raise ConfigError("the model's manifest is damaged", hint="export the model again") from None
        if is_newer:
            raise ConfigError(f"the model's manifest has format {found['format']}", hint="upgrade fedfleet")
        return load(cls, found, table="manifest")
