"""Adds ``task.formula`` to a regression that is written for plain columns.

The formula fills in the plain keys, which may then name derived columns. ``scale`` and ``poly`` depend on the pooled
rows, so one or two sums precede the fit. Their constants are sent with every later step, and stored with the model.

Shape letters: N rows.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Moments, pack_float64, unpack_float64
from fl.analyses.errors import TermError
from fl.analyses.estimates import Estimates
from fl.analyses.formulas.reading import UNSET, WithFormula
from fl.analyses.regression.design import Design, is_constant, read_vector
from fl.analyses.regression.linear import LinearModel
from fl.analyses.rows import Rows
from fl.analyses.steps import Fit, FitOptions, Step
from fl.arrays import F64, Arrays
from fl.data import row_rule
from fl.data.expressions import Expression
from fl.data.formula import KEY
from fl.errors import TaskError

SCALES, POWERS, CONSTANTS = "scales", "powers", "constants"


@dataclasses.dataclass(frozen=True, kw_only=True)
class FormulaAnalysis(WithFormula):
    """Base class of ``glm`` and ``cox``."""

    columns: tuple[str, ...] = UNSET
    """The covariates. They are numeric unless ``categories``, ``dates`` or ``yes_no`` lists them."""

    # These are not abstract, because a subclass may override ``fields``, ``answer`` and ``workflow`` instead.
    def _fit_fields(self, step: Step) -> Mapping[str, Field]:
        raise NotImplementedError("the analysis must implement fields")

    def fit_answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        raise NotImplementedError("the analysis must implement answer")

    def _fit(self, options: FitOptions) -> Fit[Estimates]:
        raise NotImplementedError("the analysis must implement workflow")

    @property
    def design(self) -> Design:
        """The terms of ``columns`` or ``formula``."""
        return self.expansion.design

    def linear_model(self, model: Arrays) -> tuple[LinearModel, F64]:
        tensors = dict(model)
        tensors.pop(row_rule.TENSOR, None)
        constants = tensors.pop(CONSTANTS, np.zeros((0, 4), np.float32))
        if constants.shape != (len(self.expansion.constants), 4):
            raise TaskError(f"the model's tensors do not match {KEY}", public=True)
        return LinearModel.from_arrays(tensors), unpack_float64(constants)

    def _margins(self, model: Arrays, rows: Rows) -> F64:
        linear, constants = self.linear_model(model)
        return linear.margin(self.extend(rows, self.expansion.columns, constants).matrix(self.design.columns))

    def _summands(self, step: str) -> dict[str, Expression]:
        """Return the columns whose moments a step before the fit adds up; none for any other step."""
        pooled = [it for it in self.expansion.variables if it.constants]
        found = {SCALES: [it.operand for it in pooled], POWERS: [power for it in pooled for power in it.powers()]}
        return {str(index): it for index, it in enumerate(found.get(step, ()))}

    def fields(self, step: Step) -> Mapping[str, Field]:
        """See ``Analysis``."""
        summands = self._summands(step.name)
        return {"moments": Moments(len(summands))} if summands else self._fit_fields(step)

    def answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        """See ``Analysis``."""
        count, summands = len(self.expansion.constants), self._summands(step.name)
        rows = self.extend(
            rows, summands or self.expansion.columns, read_vector(step, CONSTANTS, count) if count else ()
        )
        return {"moments": rows.matrix(list(summands))} if summands else self.fit_answer(step, rows)

    def workflow(self, options: FitOptions) -> Fit[Estimates]:
        """See ``Analysis``."""
        if not self.expansion.constants:
            return (yield from self._fit(options))
        constants, notes = yield from self._find_constants()
        fit = self._fit(options)
        try:
            step = next(fit)
            while True:
                step = fit.send((yield dataclasses.replace(step, arguments={**step.arguments, CONSTANTS: constants})))
        except StopIteration as end:
            found: Estimates = end.value
        model = found.model and dict(sorted({**found.model, CONSTANTS: pack_float64(constants)}.items()))
        return dataclasses.replace(found, model=model, notes=[*found.notes, *notes])

    def _find_constants(self) -> Fit[tuple[list[float], list[str]]]:
        values, notes = dict.fromkeys(self.expansion.constants, 0.0), []
        pooled = [it for it in self.expansion.variables if it.constants]
        total = yield Step(SCALES, {CONSTANTS: list(values.values())})
        for it, (_, mean, deviation) in zip(pooled, total["moments"].T.tolist(), strict=True):
            if is_constant(mean, deviation):
                raise TermError(f"{it.name} is undefined, because its values do not vary", hint="leave the term out")
            values |= zip(it.constants, (mean, deviation), strict=False)
            notes.append(f"{it.name} is based on the fitted rows: mean {mean:.6g}, standard deviation {deviation:.6g}.")
        if self._summands(POWERS):
            means = iter((yield Step(POWERS, {CONSTANTS: list(values.values())}))["moments"][1].tolist())
            for it in pooled:
                if own := [next(means) for _ in it.powers()]:
                    values |= zip(it.constants[2:], it.orthogonalise(own, total.rows), strict=True)
        return list(values.values()), notes
