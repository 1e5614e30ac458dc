"""Validates a manifest's input schema, and turns its parser settings into the readers that training uses."""

from __future__ import annotations

import dataclasses
import datetime
import math
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from fl.config import load
from fl.config.bounds import Range, check_bounds
from fl.data.images.pixels import Window
from fl.data.tables import Reader
from fl.errors import ConfigError
from fl.predict.manifest import Input, Manifest

SCALAR_KINDS = ("number", "category", "yes_no", "date")
"""The kinds of input that the graph receives as one float64 per row."""

TOKEN_INPUTS = ("input_ids", "attention_mask")
"""The graph inputs of a text."""

MAX_ELEMENTS = 1 << 26
"""The largest image or tensor of one row."""

_DTYPES = ("bool", "uint8", "int8", "uint16", "int16", "uint32", "int32", "int64", "float16", "float32", "float64")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """The keys of ``Manifest.parser``. The built-in tasks document them."""

    separator: str = ","
    decimal: Literal[".", ","] | None = None
    header: tuple[str, ...] | None = None
    missing_values: tuple[Any, ...] | Mapping[str, Any] | None = None
    value_map: Mapping[str, Any] | None = None
    censored: Literal["refuse", "limit", "half", "missing"] | None = None
    year_cutoff: int | None = None
    window: Window | None = None
    ground: Literal["black", "white"] = "black"
    frames: Literal["first", "middle", "all"] | None = None
    exclude: tuple[str, ...] | None = None
    max_tokens: Annotated[int, Range(at_least=1, at_most=1 << 20)] = 128
    truncation_side: Literal["left", "right"] = "right"

    def __post_init__(self) -> None:
        check_bounds(self, "manifest.parser.")
        if len(self.separator) != 1:
            raise ConfigError("manifest.parser.separator must be one character")
        if isinstance(self.window, tuple) and (len(self.window) != 2 or not self.window[0] < self.window[1]):
            raise ConfigError("manifest.parser.window must be a lower and a higher value")


class Schema:
    """The inputs of a model, and the settings with which they are parsed.

    Raises:
        ConfigError: If the manifest contradicts itself.
    """

    def __init__(self, manifest: Manifest) -> None:
        self.inputs, self.target, self.classes = manifest.inputs, manifest.target, manifest.classes
        self.output = manifest.output
        self.has_probabilities = manifest.has_probabilities
        self.outputs, self.is_multilabel = manifest.graph_outputs, manifest.is_multilabel
        if not _has_valid_outputs(manifest):
            raise ConfigError("the model's manifest has invalid outputs", hint="export the model again")
        self.names = [spec.name for spec in self.inputs]
        self.graph_inputs = [n for spec in self.inputs for n in (TOKEN_INPUTS if spec.kind == "text" else [spec.name])]
        if not self.inputs or any(len(set(names)) < len(names) for names in (self.names, self.graph_inputs)):
            raise ConfigError("the model's manifest has no inputs, or has one twice", hint="export the model again")
        for spec in self.inputs:
            if not _is_valid(spec):
                raise ConfigError(f"the model's manifest has an invalid input {spec.name!r}", hint="export it again")
        keys = {field.name for field in dataclasses.fields(Settings)}
        given = {key: value for key, value in manifest.parser.items() if key in keys and value is not None}
        self.settings = load(Settings, given, table="manifest.parser")
        scalars = [spec.name for spec in self.inputs if spec.kind in SCALAR_KINDS]

        def of_inputs(setting: Any) -> Any:
            """Remove the entry of the target column."""
            return {k: v for k, v in setting.items() if k in scalars} if isinstance(setting, Mapping) else setting

        self.reader = Reader(
            columns=self.names,
            verbatim=[name for name in self.names if name not in scalars],
            numbers=[spec.name for spec in self.inputs if spec.kind == "number"],
            yes_no=[spec.name for spec in self.inputs if spec.kind == "yes_no"],
            listed={spec.name: spec.values for spec in self.inputs if spec.kind == "category"},
            separator=self.settings.separator,
            decimal=self.settings.decimal,
            header=self.settings.header,
            missing_values=of_inputs(self.settings.missing_values),
            value_map=of_inputs(self.settings.value_map),
            censored=self.settings.censored,
            year_cutoff=self.settings.year_cutoff,
        )


def _is_valid(spec: Input) -> bool:
    if spec.kind == "date":
        try:
            datetime.date.fromisoformat(spec.origin)
        except ValueError:
            return False
    if (spec.is_strict and spec.kind != "category") or (spec.is_positive and spec.kind != "number"):
        return False
    if spec.kind == "image" and not (
        len(spec.shape) == 3 and spec.shape[0] in (1, 3) and spec.shape[1] == spec.shape[2]
    ):
        return False
    sizes = [size for size in spec.shape if size != -1 or spec.kind != "tensor"]
    return spec.dtype in _DTYPES and all(size > 0 for size in sizes) and math.prod(sizes) <= MAX_ELEMENTS


def _has_valid_outputs(manifest: Manifest) -> bool:
    first, *_ = outputs = manifest.graph_outputs
    if manifest.has_probabilities and (first.name, first.shape[:1]) != ("probabilities", (len(manifest.classes),)):
        return False
    if manifest.operating_point and (len(manifest.classes) != 2 or manifest.is_multilabel):
        return False
    if manifest.classes and not manifest.has_probabilities and first.shape:
        return False
    names = [spec.name for spec in outputs] + ["label"] * bool(manifest.classes)
    return len(set(names)) == len(names) and all(size > 0 or size == -1 for spec in outputs for size in spec.shape)
