"""The design matrix of a regression: terms, their standardisation, and the coefficient table.

The first sum of a fit includes ``Design.fields``. From its total, ``Design.standardise`` chooses the terms to estimate
and their pooled means and standard deviations. That ``Basis`` is sent in the arguments of every later step, so that
the sums suit the codec's range whatever the columns' units. ``Basis.table`` transforms the solution back.

Shape letters: N rows, T terms of a basis, P parameters (the intercept, if any, and then the T terms).
"""

from __future__ import annotations

import dataclasses
import functools
import math
import sys
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Integers, Moments
from fl.analyses.controlled_cells import Cell
from fl.analyses.regression.linear import NUMERIC, LinearModel, term_values
from fl.analyses.regression.newton import Solution
from fl.analyses.rows import Rows
from fl.analyses.steps import Step, Total
from fl.arrays import F64, I64
from fl.data import tables
from fl.errors import ConfigError, RunError, TaskError
from fl.metrics import distributions
from fl.system.text import counted
from fl.tasks.builtin.tabular_data import TableOptions

MAX_TERMS = 500
"""The most coefficients besides the intercept. A sum grows with their square, to 2.5 MB."""

INTERCEPT = "(Intercept)"


@dataclasses.dataclass(frozen=True, slots=True)
class Term:
    """A number, date or yes/no column, or the indicator of one level of a categorical column."""

    name: str
    column: str
    level: int = NUMERIC
    _label: str = dataclasses.field(default="", kw_only=True)
    _contrasted: tuple[str, ...] = dataclasses.field(default=(), kw_only=True)
    """The parts of an interaction that are compared with their factor's reference."""

    @property
    def label(self) -> str:
        """The column, or the term of the formula, to which the coefficient belongs."""
        return self._label or self.column


@dataclasses.dataclass(frozen=True, slots=True)
class Design:
    """All terms of ``task.columns`` or ``task.formula`` in order, including the reference levels."""

    columns: tuple[str, ...]
    terms: tuple[Term, ...]
    cells: tuple[Cell, ...] = dataclasses.field(default=(), kw_only=True)

    @classmethod
    def of(cls, task: TableOptions) -> Design:
        """Expand the columns of a task.

        Raises:
            ConfigError: If there are more than ``MAX_TERMS`` coefficients, or two terms have the same name.
        """
        terms: list[Term] = []
        for column in task.columns:
            levels = enumerate(task.categories.get(column, ()))
            terms += [Term(f"{column}[{tables.as_text(value)}]", column, level) for level, value in levels]
            terms += [] if column in task.categories else [Term(column, column)]
        return cls(tuple(task.columns), tuple(terms)).checked()

    def checked(self) -> Design:
        if self.size > MAX_TERMS:
            raise ConfigError(
                f"the model has {self.size:,} terms, and the limit is {MAX_TERMS}",
                hint="use fewer columns, or merge levels with task.value_map",
            )
        names = [INTERCEPT, *(term.name for term in self.terms)]
        if len(set(names)) < len(names):
            twice = next(name for name in names if names.count(name) > 1)
            raise ConfigError(f"two terms are named {twice}", hint="rename the column")
        return self

    @property
    def size(self) -> int:
        """The number of coefficients, without reference levels and the intercept."""
        return sum(term.level != 0 for term in self.terms)

    def fields(self) -> dict[str, Field]:
        """Return the design's fields of the first sum: the moments of each number, and the count of each level."""
        numeric = sum(term.level == NUMERIC for term in self.terms)
        return {"moments": Moments(numeric), "levels": Integers(len(self.terms) - numeric + len(self.cells))}

    def answer(self, rows: Rows) -> dict[str, npt.ArrayLike]:
        """At a site: return the values of ``fields``."""
        levels = [np.count_nonzero(rows[term.column] == term.level) for term in self.terms if term.level != NUMERIC]
        levels += [np.count_nonzero(cell.select(rows)) for cell in self.cells]
        return {
            "moments": rows._matrix_by_column([term.column for term in self.terms if term.level == NUMERIC]),
            "levels": levels,
        }

    def standardise(self, total: Total, min_cell: int) -> Basis:
        """Return the terms that vary, without each column's first level that has rows, which is its reference.

        Raises:
            RunError: If a level, or a value of a binary column, has fewer than ``min_cell`` rows but not none.
        """
        moments, counts, rows = iter(total["moments"].T.tolist()), iter(total["levels"].tolist()), total.rows
        scaling: dict[int, tuple[float, float]] = {}
        references: dict[str, Term] = {}
        for cell, count in zip(self.cells[::-1], total["levels"][::-1], strict=False):
            check_cell(count, min_cell, cell.what, cell.fix)
        for index, term in enumerate(self.terms):
            if term.level == NUMERIC:
                _, mean, deviation = next(moments)
                if not math.isfinite(deviation):
                    raise OverflowError(term.name)
                check_binary(term.name, rows, mean, deviation, min_cell)
                if any(reference.name in term._contrasted for reference in references.values()):
                    references[term.column] = term  # its level has replaced a first level without rows
                    continue
            else:
                count = next(counts)
                check_cell(count, min_cell, f"the level {term.name}", "merge levels with task.value_map")
                if not count or references.setdefault(term.column, term) is term:
                    continue
                mean, deviation = count / rows, math.sqrt(count * (rows - count) / (rows * (rows - 1)))
            if not is_constant(mean, deviation):
                scaling[index] = mean, deviation
        centres_T, scales_T = np.array(list(scaling.values())).reshape(-1, 2).T
        return Basis(self, tuple(scaling), centres_T, scales_T, tuple(references.values()))

    def basis(self, step: Step) -> Basis:
        """At a site: read ``Basis.arguments`` from a step.

        Raises:
            TaskError: If they are invalid.
        """
        indices = step.arguments.get("terms")
        if not (
            isinstance(indices, list | tuple)
            and all(type(index) is int and 0 <= index < len(self.terms) for index in indices)
            and len(set(indices)) == len(indices) <= self.size
        ):
            raise invalid_argument("terms")
        scales_T = read_vector(step, "scales", len(indices))
        if (scales_T <= 0).any():
            raise invalid_argument("scales")
        return Basis(self, tuple(indices), read_vector(step, "centres", len(indices)), scales_T)


@dataclasses.dataclass(frozen=True, slots=True)
class Basis:
    """The standardised terms that a fit estimates. A solution with one more parameter has the intercept first."""

    design: Design
    indices: tuple[int, ...]
    centres_T: F64
    scales_T: F64
    references: tuple[Term, ...] = ()
    """Known only at the centre."""

    def __len__(self) -> int:
        return len(self.indices)

    @property
    def terms(self) -> list[Term]:
        """The T terms."""
        return [self.design.terms[index] for index in self.indices]

    @property
    def names(self) -> list[str]:
        """The names of the T terms."""
        return [term.name for term in self.terms]

    def arguments(self) -> dict[str, Any]:
        """Return the step arguments that ``Design.basis`` reads."""
        return {"terms": list(self.indices), "centres": self.centres_T.tolist(), "scales": self.scales_T.tolist()}

    def matrix(self, rows: Rows, selected: slice | I64 = slice(None)) -> F64:
        """Return the standardised terms of all or some rows, shape ``(N, T)``."""
        columns = {name: rows[name][selected] for name in self.design.columns}
        count = len(next(iter(rows.values.values()))[selected])  # the design may have no column
        matrix_TN = np.empty((len(self), count))
        for index, term in enumerate(self.terms):
            matrix_TN[index] = term_values(columns[term.column], term.level)
        matrix_TN -= self.centres_T[:, None]
        matrix_TN /= self.scales_T[:, None]
        return matrix_TN.T

    def model(self, coefficients_P: F64) -> LinearModel:
        """Return the linear predictor with these standardised coefficients."""
        intercepts = len(coefficients_P) - len(self)
        return LinearModel(
            columns_T=np.array([self.design.columns.index(term.column) for term in self.terms], np.int64),
            levels_T=np.array([term.level for term in self.terms], np.int64),
            centres_T=self.centres_T,
            slopes_T=coefficients_P[intercepts:] / self.scales_T,
            intercept=float(coefficients_P[:intercepts].sum()),
        )

    def contrasts(self, parameters: int) -> F64:
        """Return the matrix that moves the intercept, if any, from the centres to where all terms are 0."""
        contrasts_PP = np.eye(parameters)
        if parameters > len(self):
            contrasts_PP[0, 1:] = -self.centres_T / self.scales_T
        return contrasts_PP

    def variances(self, covariance_PP: F64) -> F64:
        """Return the variance of each of the ``contrasts``."""
        contrasts_PP = self.contrasts(len(covariance_PP))
        variances_P: F64 = (contrasts_PP @ covariance_PP * contrasts_PP).sum(axis=1)
        return variances_P

    def table(
        self,
        solution: Solution,
        variances_P: F64 | None,
        confidence: float,
        *,
        has_ratio: bool = True,
        df: float = math.inf,
        unit: float = 1.0,
    ) -> list[dict[str, Any]]:
        """Return the table ``coefficients`` in the columns' own units, with Wald tests and intervals.

        Args:
            solution: The standardised estimates.
            variances_P: Usually ``variances(solution.covariance_PP)``; ``None`` or NaN leaves out the inference.
            confidence: The level of the intervals.
            has_ratio: Whether to add the exponentiated coefficients.
            df: The degrees of freedom of the t distribution; infinite for the normal distribution.
            unit: The factor by which the target was divided.
        """
        count = len(solution.coefficients_P)
        intercept = [INTERCEPT] * (count - len(self))
        scales_P = np.concatenate([np.ones(len(intercept)), self.scales_T]) / unit
        estimates_P = self.contrasts(count) @ solution.coefficients_P / scales_P
        errors_P = np.full(count, np.nan) if variances_P is None else np.sqrt(variances_P) / scales_P
        places = {name: place for place, name in enumerate(intercept + self.names) if not solution.is_aliased_P[place]}
        references, table = {term.name for term in self.references}, []
        for name in intercept + [term.name for term in self.design.terms]:
            estimate, error = (estimates_P[places[name]], errors_P[places[name]]) if name in places else (np.nan,) * 2
            note = "" if name in places else "reference" if name in references else "aliased"
            table.append(estimate_row(name, estimate, error, confidence, df, has_ratio) | {"note": note})
        return table

    def notes(self, solution: Solution) -> list[str]:
        """Return notes on dropped terms, replaced reference levels and numerical accuracy."""
        intercepts = len(solution.is_aliased_P) - len(self)
        is_near_T = solution.nearly_aliased()[intercepts:]
        is_aliased_T = solution.is_aliased_P[intercepts:] & ~is_near_T
        within = "" if intercepts else ", or constant, within sites"
        present = {*self.terms, *self.references}
        absent = [term for term in self.design.terms if term not in present]
        dropped = {
            "constant": [term.name for term in absent if term.level == NUMERIC],
            "without rows": [term.name for term in absent if term.level != NUMERIC],
            f"collinear with earlier terms{within}": [
                name for name, is_aliased in zip(self.names, is_aliased_T, strict=True) if is_aliased
            ],
        }
        notes = [f"Dropped as aliased, {reason}: {', '.join(names)}." for reason, names in dropped.items() if names]
        if near := [name for name, is_near in zip(self.names, is_near_T, strict=True) if is_near]:
            notes.append(
                f"Dropped as nearly, but not exactly, collinear with earlier terms{within}: {', '.join(near)}. The "
                "full model may fit better. Centring a column before taking its powers or products, as in year - 2015, "
                "lets such terms be estimated."
            )
        notes += [
            f"The first level of {term.column} has no rows, so {term.name} is the reference."
            for term in self.references
            if term.level > 0
        ]
        if solution.condition > 1e9:
            notes.append(
                f"The information matrix is ill-conditioned (condition number {solution.condition:.0e}), so standard "
                f"errors have only about {int(15 - math.log10(solution.condition))} correct digits. Look for nearly "
                "collinear columns and extreme values."
            )
        return notes


_t_quantile = functools.lru_cache(distributions.t_isf)


def estimate_row(
    name: str, estimate: float, error: float, confidence: float, df: float, has_ratio: bool
) -> dict[str, Any]:
    """Return an estimate with its Wald test and interval."""
    with np.errstate(all="ignore"):
        margin = _t_quantile((1 - confidence) / 2, df) * error
        statistic, lower, upper = np.divide(estimate, error), estimate - margin, estimate + margin
        ratios = {"ratio": np.exp(estimate), "ratio_lower": np.exp(lower), "ratio_upper": np.exp(upper)}
    numbers = {"coefficient": estimate, "std_error": error, "statistic": statistic}
    numbers |= {"p_value": 2 * distributions.t_sf(abs(float(statistic)), df), "lower": lower, "upper": upper}
    numbers |= ratios if has_ratio else {}
    return {"term": name, **{key: float(value) if math.isfinite(value) else None for key, value in numbers.items()}}


def check_cell(count: float, min_cell: int, what: str, fix: str) -> None:
    """Apply output control to a count of rows. The error does not give the count.

    Raises:
        RunError: If the count is above 0 and below ``min_cell``.
    """
    if 0 < count < min_cell:
        raise RunError(
            f"{what} occurs in fewer than {counted(min_cell, 'row')}, and estimates could disclose them",
            hint=fix,
        )


def check_binary(column: str, rows: int, mean: float, deviation: float, min_cell: int) -> None:
    """Apply ``check_cell`` to the rarer value of a column of two consecutive integers, such as 0 and 1.

    The moments identify such a column, because no other integer column with its mean has so small a variance.
    """
    count = round(rows * abs(mean - round(mean)))
    if math.isclose(deviation * deviation * (rows - 1), count * (rows - count) / rows, rel_tol=1e-9):
        check_cell(count, min_cell, f"one of the two values of {column}", "remove the column")


def is_constant(mean: float, deviation: float) -> bool:
    """Whether a column varies at most by rounding errors."""
    return deviation <= 1e-14 * abs(mean)


def read_vector(step: Step, name: str, length: int) -> F64:
    """At a site: return an argument that must be a list of this many finite floats.

    Raises:
        TaskError: If it is not.
    """
    values = step.arguments.get(name)
    if not isinstance(values, list | tuple) or len(values) != length:
        raise invalid_argument(name)
    if not all(isinstance(value, int | float) and abs(value) <= sys.float_info.max for value in values):
        raise invalid_argument(name)
    return np.array(values, np.float64)


def invalid_argument(name: str) -> TaskError:
    """Return a site's refusal of a step."""
    return TaskError(f"the step's argument {name} is missing or invalid", public=True)
