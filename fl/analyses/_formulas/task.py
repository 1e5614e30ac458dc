"""Adds ``task.formula`` to a regression that is written for plain columns.

The formula fills in the plain keys, which may then name derived columns. ``scale`` and ``poly`` depend on the pooled
rows, so one or two sums precede the fit. Their constants are sent with every later step, and stored with the model.

Shape letters: N rows.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import types
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses._formulas.terms import Expansion, columns_of
from fl.analyses._incomplete import Gap
from fl.analyses.base import Analysis
from fl.analyses.codec import Field, Moments, pack_float64, unpack_float64
from fl.analyses.estimates import Estimates
from fl.analyses.regression.design import Design, is_constant, read_vector
from fl.analyses.regression.linear import LinearModel
from fl.analyses.rows import Rows, TableSource, _Nullable, _WithoutTarget
from fl.analyses.steps import Fit, FitOptions, Step
from fl.arrays import F64, Arrays
from fl.data import _logarithms, _row_rule
from fl.data._expressions import CONDITION, Compiler, Expression, located
from fl.data._formula import KEY, Formula
from fl.data._grammar import parse
from fl.errors import ConfigError, RunError, TaskError
from fl.tasks.builtin._filter import built_in_option

SCALES, POWERS, CONSTANTS = "scales", "powers", "constants"

UNSET: Any = None
"""The default of a key that a formula can supply. ``_apply_formula`` replaces it, or raises."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class FormulaAnalysis(Analysis):
    """Base class of ``glm`` and ``cox``. Their ``__post_init__`` starts with ``_apply_formula``."""

    columns: tuple[str, ...] = UNSET
    """The covariates. They are numeric unless ``categories``, ``dates`` or ``yes_no`` lists them."""

    formula: str | None = None
    """The outcome and the terms in R's notation, such as ``y ~ arm * sex + log(crp)``, in place of their own keys."""

    # These are not abstract, because a subclass may override ``fields``, ``answer`` and ``workflow`` instead.
    def _fit_fields(self, step: Step) -> Mapping[str, Field]:
        raise NotImplementedError("the analysis must implement fields")

    def _fit_answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        raise NotImplementedError("the analysis must implement answer")

    def _fit(self, options: FitOptions) -> Fit[Estimates]:
        raise NotImplementedError("the analysis must implement workflow")

    def _apply_formula(self, *required: str) -> None:
        text = built_in_option(self, "formula")
        object.__setattr__(self, "columns", self.columns or ())
        for key, value in ({} if text is None else Formula.of(text).options()).items():
            if not hasattr(self, key):
                raise ConfigError(
                    f"{KEY} sets the {key}, which {self.kind} does not have",
                    hint="cox needs Surv(time, event) and allows strata(); only glm allows cbind() and offset()",
                )
            if getattr(self, key) and getattr(self, key) != value:
                raise ConfigError(f"task.{key} differs from what {KEY} says", hint=f"leave task.{key} out")
            object.__setattr__(self, key, value)
        for key in required:
            if not getattr(self, key):
                raise ConfigError(
                    f"task.{key} is missing", hint=f"set it, or {KEY}", code="missing_key", key=f"task.{key}"
                )

    @property
    def _expansion(self) -> Expansion:
        if (text := built_in_option(self, "formula")) is None:
            return Expansion(Design.of(self))
        kinds = {"categories": dict(self.categories), "dates": dict(self.dates), "yes_no": self.yes_no}
        return _expand(text, json.dumps(kinds, default=str))

    @property
    def design(self) -> Design:
        """The terms of ``columns`` or ``formula``."""
        return self._expansion.design

    def table(
        self, target: str, *, classes: Sequence[Any] = (), more: Sequence[str] = (), yes_no: Sequence[str] = ()
    ) -> TableSource:
        """See ``Analysis``. In place of a derived column, it reads the columns from which that is computed."""
        if not (roles := self._expansion.roles):
            return super().table(target, classes=classes, more=more, yes_no=yes_no)
        for name in roles.keys() & {*yes_no, *[target] * bool(classes)}:
            if roles[name].kind != CONDITION or tuple(classes) not in ((), (0, 1)):
                raise ConfigError(
                    f"the outcome {name} in {KEY} must be a condition, without task.classes",
                    hint="write it as in status == 2; for a number, glm needs another task.family",
                )
        named = [
            it for name in (target, *more, *yes_no) for it in (columns_of(roles[name]) if name in roles else [name])
        ]
        yes_no = [name for name in yes_no if name not in roles]
        more = [name for name in dict.fromkeys(named) if name not in (*self.columns, *yes_no, target)]
        if target in roles:
            return _WithoutTarget(**self._table_options(more, yes_no), target=named[0])
        return super().table(target, classes=classes, more=more, yes_no=yes_no)

    def _nullable(self) -> _Nullable:
        if (text := built_in_option(self, "formula")) is None:
            return {}
        terms = [*self._expansion.roles.values(), *(it.operand for it in self._expansion.variables)]
        required = [getattr(self, key, None) for key in ("offset", "exposure", "weights", "trials", "entry")]
        required += getattr(self, "strata", None) or ()
        columns = [name for name in _row_rule.nullable_columns(text) if name not in required]
        return {name: [term for term in terms if name in columns_of(term)] for name in columns}

    def _gaps(self) -> Sequence[Gap]:
        return [gap for column in self._nullable() if (gap := self._expansion.gap(column))]

    def _warn_of_logarithms(self) -> None:
        if text := built_in_option(self, "formula"):
            _logarithms.warn([parse(text, KEY)])

    def _derive(self, rows: Rows) -> Rows:
        self._warn_of_logarithms()
        roles = self._expansion.roles
        if twice := rows.values.keys() & {*roles, *self._expansion.columns}:
            raise TaskError(f"{min(twice)} is both a column and a term of {KEY}; rename the column", public=True)
        for name, expression in [*roles.items(), *((it.name, it.operand) for it in self._expansion.variables)]:
            if not np.isfinite(expression.evaluate(rows.values)).all():
                problem = f"{name} in {KEY} is infinite or undefined for some rows"
                hint = "change the term, as in log(x + 1) or cut(x, c(-Inf, 5, Inf)), or exclude them with task.filter"
                raise TaskError(problem, hint=hint, public=f"{problem}; {hint}")
        return self._extend(rows, roles)

    def _extend(self, rows: Rows, columns: Mapping[str, Expression], constants: Sequence[float] | F64 = ()) -> Rows:
        known = {**rows.values, **dict(zip(self._expansion.constants, map(np.asarray, constants), strict=False))}
        derived = {name: np.full(len(rows), it.evaluate(known)) for name, it in columns.items()}
        return dataclasses.replace(rows, values={**rows.values, **derived}, _derived=(*rows._derived, *derived))

    def _linear_model(self, model: Arrays) -> tuple[LinearModel, F64]:
        tensors = dict(model)
        tensors.pop(_row_rule.TENSOR, None)
        constants = tensors.pop(CONSTANTS, np.zeros((0, 4), np.float32))
        if constants.shape != (len(self._expansion.constants), 4):
            raise TaskError(f"the model's tensors do not match {KEY}", public=True)
        return LinearModel.from_arrays(tensors), unpack_float64(constants)

    def _margins(self, model: Arrays, rows: Rows) -> F64:
        linear, constants = self._linear_model(model)
        return linear.margin(self._extend(rows, self._expansion.columns, constants).matrix(self.design.columns))

    def _summands(self, step: str) -> dict[str, Expression]:
        """Return the columns whose moments a step before the fit adds up; none for any other step."""
        pooled = [it for it in self._expansion.variables if it.constants]
        found = {SCALES: [it.operand for it in pooled], POWERS: [power for it in pooled for power in it.powers()]}
        return {str(index): it for index, it in enumerate(found.get(step, ()))}

    def fields(self, step: Step) -> Mapping[str, Field]:
        """See ``Analysis``."""
        summands = self._summands(step.name)
        return {"moments": Moments(len(summands))} if summands else self._fit_fields(step)

    def answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        """See ``Analysis``."""
        count, summands = len(self._expansion.constants), self._summands(step.name)
        rows = self._extend(
            rows, summands or self._expansion.columns, read_vector(step, CONSTANTS, count) if count else ()
        )
        return {"moments": rows.matrix(list(summands))} if summands else self._fit_answer(step, rows)

    def workflow(self, options: FitOptions) -> Fit[Estimates]:
        """See ``Analysis``."""
        if not self._expansion.constants:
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
        values, notes = dict.fromkeys(self._expansion.constants, 0.0), []
        pooled = [it for it in self._expansion.variables if it.constants]
        total = yield Step(SCALES, {CONSTANTS: list(values.values())})
        for it, (_, mean, deviation) in zip(pooled, total["moments"].T.tolist(), strict=True):
            if is_constant(mean, deviation):
                raise RunError(f"{it.name} is undefined, because its values do not vary", hint="leave the term out")
            values |= zip(it.constants, (mean, deviation), strict=False)
            notes.append(f"{it.name} is based on the fitted rows: mean {mean:.6g}, standard deviation {deviation:.6g}.")
        if self._summands(POWERS):
            means = iter((yield Step(POWERS, {CONSTANTS: list(values.values())}))["moments"][1].tolist())
            for it in pooled:
                if own := [next(means) for _ in it.powers()]:
                    values |= zip(it.constants[2:], it.orthogonalise(own, total.rows), strict=True)
        return list(values.values()), notes


@functools.lru_cache(64)
def _expand(text: str, kinds: str) -> Expansion:
    formula = Formula.of(text)
    with located(KEY):
        return Expansion.of(formula, Compiler(types.SimpleNamespace(**json.loads(kinds))))
