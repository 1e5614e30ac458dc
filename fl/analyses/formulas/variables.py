"""The columns that one variable of a formula adds to the design matrix, equal to those of R's function of that name.

Shape letters: I intervals between knots, B B-splines, D powers from 0.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Sequence

import numpy as np

from fl.analyses.errors import TermError
from fl.arrays import F64
from fl.data.expressions import CATEGORY, CONDITION, DATE, NUMBER, Compiler, Expression, apply
from fl.data.formula import name_of
from fl.data.grammar import Node
from fl.errors import ConfigError

MAX_DEGREE, MAX_KNOTS = 5, 10


@dataclasses.dataclass(frozen=True, slots=True)
class Variable:
    """A factor, or a number with its basis.

    Attributes:
        operand: The index of the level, or the number from which the basis is computed.
        columns: The indicators or the basis, by the suffixes of their names.
        knots: The interior knots of a spline.
        constants: What the columns need from the pooled rows, by the names under which they look it up: the mean, the
            standard deviation, and then the coefficients of orthogonal polynomials.
    """

    name: str
    operand: Expression
    columns: dict[str, Expression]
    is_factor: bool = False
    knots: Sequence[float] = ()
    constants: Sequence[str] = ()

    @classmethod
    def of(cls, node: Node, compiler: Compiler) -> Variable:
        if not node.columns:
            raise ConfigError(f"{node} names no column", hint="leave it out")
        if basis := {"scale": _scale, "poly": _poly, "ns": _natural_spline}.get(node.function):
            return basis(node, compiler)
        operand = compiler.typed(node, NUMBER, CATEGORY, DATE)
        if node.op == "name" and not operand.levels:  # as in task.columns: yes is 1, and a date counts from its day 0
            operand = Expression("column", value=node.value)
        levels = ("FALSE", "TRUE") if operand.kind == CONDITION else operand.levels
        indicators = {f"[{level}]": apply("Equal", operand, index) for index, level in enumerate(levels)}
        if len(indicators) < len(levels):
            raise ConfigError(f"{node} has a level twice", hint="leave one out")
        return cls(name_of(node), operand, indicators or {"": operand}, is_factor=bool(levels))

    def powers(self) -> list[Expression]:
        """Return the powers of the standardised operand whose means determine orthogonal polynomials."""
        count = 2 * len(self.columns) if len(self.constants) > 2 else 0
        return [apply("Pow", _standardised(self.operand, self.constants), power + 1) for power in range(count)]

    def orthogonalise(self, means: Sequence[float], rows: int) -> list[float]:
        """Return the coefficients of the orthonormal polynomials, from the means of ``powers``."""
        powers_D = np.arange(len(self.columns) + 1)
        gram_DD = np.array([1, *means])[powers_D[:, None] + powers_D] * rows
        if np.linalg.eigvalsh(gram_DD / np.sqrt(np.outer(gram_DD.diagonal(), gram_DD.diagonal())))[0] < 1e-9:
            raise TermError(f"{self.name} has too few different values, or extreme ones", hint="lower the degree")
        return [float(value) for value in np.linalg.inv(np.linalg.cholesky(gram_DD))[1:].flat]


def _constants(node: Node, count: int) -> list[str]:
    return [f"{node}`{index}" for index in range(count)]  # no column of a formula has a backtick


def _standardised(operand: Expression, constants: Sequence[str]) -> Expression:
    mean, deviation = (Expression("column", value=name) for name in constants[:2])
    return apply("Div", apply("Sub", operand, mean), deviation)


def _polynomial(operand: Expression, coefficients: Sequence[Expression | float]) -> Expression:
    first, *others = coefficients
    return apply("Add", first, apply("Mul", operand, _polynomial(operand, others) if others[1:] else others[0]))


def _scale(node: Node, compiler: Compiler) -> Variable:
    args, names = node.bind("x", "center scale"), _constants(node, 2)
    column = operand = compiler.typed(args["x"], NUMBER)
    is_pooled = [key not in args or args[key].value is True for key in ("center", "scale")]
    if is_pooled == [False, True]:
        raise ConfigError(f"{node} sets center but not scale", hint="add scale = FALSE, or a number")
    for index, (key, op) in enumerate([("center", "Sub"), ("scale", "Div")]):
        if is_pooled[index]:
            column = apply(op, column, Expression("column", value=names[index]))
        elif args[key].value is not False:
            if not math.isfinite(number := compiler.number(args[key])) or (op == "Div" and not number):
                raise ConfigError(f"{node} has the {key} {number:g}", hint="write another number, or FALSE")
            column = apply(op, column, number)
    return Variable(str(node), operand, {"": column}, constants=names * any(is_pooled))


def _poly(node: Node, compiler: Compiler) -> Variable:
    args = node.bind("x degree", "* raw")
    operand, degree = compiler.typed(args["x"], NUMBER), compiler.number(args["degree"])
    if degree not in range(1, MAX_DEGREE + 1):
        raise ConfigError(f"the degree of {node} must be 1 to {MAX_DEGREE}", hint="for more flexibility, use ns()")
    size = int(degree) + 1
    if "raw" in args and compiler.number(args["raw"]):
        return Variable(str(node), operand, {str(power): apply("Pow", operand, power) for power in range(1, size)})
    names = _constants(node, 2 + size * (size - 1))
    standard, weights = _standardised(operand, names), [Expression("column", value=name) for name in names[2:]]
    columns = {str(k): _polynomial(standard, weights[(k - 1) * size : k * size]) for k in range(1, size)}
    return Variable(str(node), operand, columns, constants=names)


def _natural_spline(node: Node, compiler: Compiler) -> Variable:
    args = node.bind("x * knots Boundary.knots")
    operand = compiler.typed(args["x"], NUMBER)
    inner, ends = compiler.increasing(args["knots"]), compiler.increasing(args["Boundary.knots"])
    knots = [ends[0], *inner, ends[-1]]
    if len(ends) != 2 or len(inner) > MAX_KNOTS or not all(1e-30 < b - a < 1e30 for a, b in itertools.pairwise(knots)):
        raise ConfigError(
            f"{node} needs at most {MAX_KNOTS} knots between two finite boundary knots",
            hint="write ns(age, knots = c(50, 65), Boundary.knots = c(30, 85))",
        )
    columns, width = {}, knots[-1] - knots[-2]
    for index, cubics_ID in enumerate(_natural_cubics(knots), start=1):
        # The spline is 0 at the first knot. Each interval adds its increase up to x, and both tails are linear.
        last_slope = float(cubics_ID[-1] @ [0, 1, 2 * width, 3 * width**2])
        pieces = [apply("Mul", apply("Min", apply("Sub", operand, knots[0]), 0), cubics_ID[0, 1])]
        pieces += [apply("Mul", apply("Max", apply("Sub", operand, knots[-1]), 0), last_slope)]
        for (lower, upper), cubic_D in zip(itertools.pairwise(knots), cubics_ID, strict=True):
            within = apply("Sub", apply("Min", apply("Max", operand, lower), upper), lower)
            pieces.append(_polynomial(within, [0, *cubic_D[1:]]))
        columns[str(index)] = functools.reduce(functools.partial(apply, "Add"), pieces)
    return Variable(str(node), operand, columns, knots=inner)


def _natural_cubics(knots: Sequence[float]) -> F64:
    """Return the basis of ``splines::ns`` as cubics in the distance from each interval's start, ``(I, I, 4)``."""
    padded, starts_I1 = np.pad(knots, 3, mode="edge"), np.array(knots[:-1])[:, None]
    splines_BID = np.eye(len(padded) - 1, len(starts_I1), -3)[:, :, None] * np.eye(4)[0]
    for degree in (1, 2, 3):  # the recursion of Cox and de Boor
        spans_B11 = (padded[degree:] - padded[:-degree])[:, None, None]
        rising_BID = np.roll(splines_BID, 1, axis=2) + (starts_I1 - padded[:-degree, None, None]) * splines_BID
        rising_BID /= np.where(spans_B11 > 0, spans_B11, 1)
        splines_BID = rising_BID[:-1] + (splines_BID - rising_BID)[1:]
    splines_BID = splines_BID[1:]
    curvatures_B2 = np.zeros((len(splines_BID), 2))
    curvatures_B2[:2, 0] = splines_BID[:2, 0, 2]
    curvatures_B2[-3:, 1] = splines_BID[-3:, -1] @ [0, 0, 1, 3 * (knots[-1] - knots[-2])]
    for end in (0, 1):  # the reflections of R's QR decomposition, whose signs determine the basis
        normal_B = curvatures_B2[:, end] / np.linalg.norm(curvatures_B2[:, end])
        normal_B[0] += -1 if normal_B[0] < 0 else 1
        reflection = (np.eye(len(normal_B)) - np.outer(normal_B, normal_B) / abs(normal_B[0]))[1:]
        curvatures_B2, splines_BID = reflection @ curvatures_B2, np.tensordot(reflection, splines_BID, 1)
    return np.asarray(splines_BID, np.float64)
