"""The result of an analysis. docs/reference/analyses.md describes the tables of the built-in ones."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import Arrays
from fl.system.json_types import to_json_types


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Estimates:
    """The result of a fit.

    Attributes:
        title: What was fitted, such as ``Logistic regression of ill``.
        tables: Tables by name, the main one first. A table is a list of rows that map column names to numbers or texts.
        summary: Single figures, such as ``events`` and ``deviance``. The runner adds the numbers of rows and sites.
        ratio: The name of the exponentiated coefficients, such as ``odds ratio``; empty if there are none.
        notes: Sentences that a reader needs to interpret the result.
        model: Float32 tensors for ``Analysis.predict``; ``None`` if the result does not predict.
    """

    title: str
    tables: Mapping[str, Sequence[Mapping[str, Any]]]
    summary: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    ratio: str = ""
    notes: Sequence[str] = ()
    model: Arrays | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return all but the model as plain data for JSON, with ``None`` for a number that is not finite."""
        return {
            key: to_json_types(getattr(self, key), _unpack) for key in ("title", "tables", "summary", "ratio", "notes")
        }


def _unpack(value: Any) -> Any:
    return value.tolist() if isinstance(value, np.generic | np.ndarray) else value
