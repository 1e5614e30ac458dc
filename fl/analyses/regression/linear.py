"""The model of ``glm`` and ``cox``: a linear function of a table's columns.

Shape letters: N rows, C columns, T terms.
"""

from __future__ import annotations

import dataclasses

import numpy as np

from fl.analyses.codec import pack_float64, unpack_float64
from fl.arrays import F64, I64, Arrays
from fl.errors import TaskError

NUMERIC = -1
"""The level of a term that is the column's value itself."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LinearModel:
    """The linear predictor ``intercept + sum((term - centre) * slope)``, without an offset or an inverse link.

    Terms are centred before they are multiplied, in float64, so a column far from 0 loses no accuracy. Reference levels
    and aliased terms are left out or have the slope 0.

    Attributes:
        columns_T: The index in ``task.columns`` of each term's column; tensor ``columns``, shape ``(T,)``.
        levels_T: The index in ``task.categories`` of the level that a 0/1 term indicates, or ``NUMERIC`` for a number,
            date or yes/no column; tensor ``levels``, shape ``(T,)``.
        centres_T: Tensor ``centres``, shape ``(T, 4)``, as written by ``pack_float64``.
        slopes_T: The coefficients, in the columns' own units; tensor ``slopes``, shape ``(T, 4)``.
        intercept: The linear predictor at the centres; tensor ``intercept``, shape ``(1, 4)``.
    """

    columns_T: I64
    levels_T: I64
    centres_T: F64
    slopes_T: F64
    intercept: float = 0.0

    def margin(self, values_NC: F64) -> F64:
        """Return the linear predictor of ``Rows.matrix(task.columns)``, shape ``(N,)``."""
        margin_N = np.full(len(values_NC), self.intercept)
        terms = zip(self.columns_T, self.levels_T, self.centres_T, self.slopes_T, strict=True)
        for column, level, centre, slope in terms:
            margin_N += (term_values(values_NC[:, column], level) - centre) * slope
        return margin_N

    def to_arrays(self) -> Arrays:
        """Return the float32 tensors of the model file, which keep every value exactly."""
        return {
            "centres": pack_float64(self.centres_T),
            "columns": self.columns_T.astype(np.float32),
            "intercept": pack_float64([self.intercept]),
            "levels": self.levels_T.astype(np.float32),
            "slopes": pack_float64(self.slopes_T),
        }

    @classmethod
    def from_arrays(cls, arrays: Arrays) -> LinearModel:
        """The inverse of ``to_arrays``.

        Raises:
            TaskError: If the tensors are not those of a linear model.
        """
        count = np.size(arrays.get("columns", ()))
        shapes = {"columns": (count,), "levels": (count,), "centres": (count, 4), "slopes": (count, 4)}
        if {name: tensor.shape for name, tensor in arrays.items()} != shapes | {"intercept": (1, 4)}:
            raise TaskError("the model's tensors are not those of a linear model", public=True)
        return cls(
            columns_T=arrays["columns"].astype(np.int64),
            levels_T=arrays["levels"].astype(np.int64),
            centres_T=unpack_float64(arrays["centres"]),
            slopes_T=unpack_float64(arrays["slopes"]),
            intercept=float(unpack_float64(arrays["intercept"])[0]),
        )


def term_values(column_N: F64, level: int) -> F64:
    """Return a column itself, or the indicator of one of its levels. Missing values stay NaN."""
    return column_N if level == NUMERIC else np.where(np.isnan(column_N), np.nan, column_N == level)
