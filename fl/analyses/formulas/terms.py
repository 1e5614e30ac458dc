"""Expands a formula into a ``Design`` over derived columns, and finds the sets of rows that its terms distinguish."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from fl.analyses.controlled_cells import Cell, binary
from fl.analyses.formulas.variables import Variable
from fl.analyses.incomplete import Gap
from fl.analyses.regression.design import MAX_TERMS, Design, Term
from fl.analyses.regression.linear import NUMERIC
from fl.analyses.rows import Rows
from fl.data.expressions import CATEGORY, CONDITION, NUMBER, Compiler, Expression, apply
from fl.data.formula import Formula, name_of
from fl.errors import ConfigError

MAX_CELLS = 5000


@dataclasses.dataclass(frozen=True, slots=True)
class Expansion:
    """A compiled formula. ``roles`` has the derived outcomes, offset and strata, and ``columns`` the derived terms."""

    design: Design
    variables: Sequence[Variable] = ()
    roles: Mapping[str, Expression] = dataclasses.field(default_factory=dict)
    columns: Mapping[str, Expression] = dataclasses.field(default_factory=dict)
    products: Sequence[Sequence[Variable]] = ()

    @classmethod
    def of(cls, formula: Formula, compiler: Compiler) -> Expansion:
        variables = {node: Variable.of(node, compiler) for node in formula.variables}
        roles = {
            name_of(node): compiler.typed(node, *((CATEGORY, CONDITION) if key in ("strata", "by") else (NUMBER,)))
            for key, nodes in formula.roles.items()
            for node in nodes
            if node.op != "name"
        }
        terms: list[Term] = []
        columns = {}
        for index, nodes in enumerate(formula.terms):
            # As in R, a factor loses its first level if an earlier term contains the rest of the interaction.
            has_margin = [any(set(nodes) - {node} <= set(it) for it in formula.terms[:index]) for node in nodes]
            for term, expression in _terms([variables[node] for node in nodes], has_margin):
                terms.append(term)
                if len(nodes) > 1 or nodes[0].op != "name":
                    columns[term.column] = expression
                if len(terms) > 2 * MAX_TERMS:
                    raise ConfigError(f"the model has more than {MAX_TERMS} terms", hint="use fewer interactions")
        products = [[variables[node] for node in nodes] for nodes in formula.terms]
        event = formula.options().get("event")  # cox checks its events, and few of them may be at a limit of follow-up
        products += [[Variable(name, expression, {})] for name, expression in roles.items() if name != event]
        if len(cells := tuple(itertools.islice(_cells(products), MAX_CELLS + 1))) > MAX_CELLS:
            raise ConfigError(f"the terms form more than {MAX_CELLS:,} groups of rows", hint="use fewer conditions")
        design = Design((*formula.options()["columns"], *columns), tuple(terms), cells=cells)
        return cls(design.checked(), list(variables.values()), roles, columns, products)

    def gap(self, column: str) -> Gap | None:
        """Return what to count for a column that may be missing; nothing if the cells of its one term suffice."""
        terms: dict[Expression, None] = {}
        crossings: dict[tuple[Expression, ...], None] = {(): None}
        for variables in self.products:
            own = [variable.operand for variable in variables if column in columns_of(variable.operand)]
            if not own:
                continue
            terms |= dict.fromkeys(own)
            parts = dict.fromkeys(part for variable in variables for part in _partitions(variable))
            others = tuple(part for part in parts if column not in columns_of(part))
            crossings[others] = None
            for operand in own:
                crossings |= {(*others, test): None for test in _conditions_without(column, operand)}
        if len(terms) < 2:
            return None
        groups = [functools.partial(_select, parts, levels) for parts in crossings for levels in _levels(parts)]
        return Gap(column, list(terms), groups)

    @property
    def constants(self) -> list[str]:
        return [name for variable in self.variables for name in variable.constants]


def columns_of(expression: Expression) -> list[str]:
    return list(dict.fromkeys(it.value for it in expression.walk() if it.op == "column"))


def cells_of_outcome(name: str, outcome: Expression) -> list[Cell]:
    """Return the rows without and with a derived event."""
    parts = [dataclasses.replace(outcome, kind=CONDITION)]
    return [Cell(name, "add rows", functools.partial(_select, parts, it), is_derived=True) for it in _levels(parts)]


def _terms(variables: Sequence[Variable], has_margin: Sequence[bool]) -> Iterator[tuple[Term, Expression]]:
    label, first = ":".join(it.name for it in variables), variables[0]
    if len(variables) == 1 and first.is_factor:
        yield from ((Term(label + suffix, label, level), first.operand) for level, suffix in enumerate(first.columns))
        return
    choices = [
        [(it.name + suffix, column, margin) for suffix, column in it.columns.items()][it.is_factor and margin :]
        for it, margin in zip(variables, has_margin, strict=True)
    ]
    for choice in itertools.product(*choices[::-1]):  # the first variable changes fastest
        names, columns, margins = zip(*choice[::-1], strict=True)
        name, contrasted = ":".join(names), tuple(itertools.compress(names, margins))
        term = Term(name, name, NUMERIC, _label=label, _contrasted=contrasted)
        yield term, functools.reduce(functools.partial(apply, "Mul"), columns)


def _partitions(variable: Variable) -> Iterator[Expression]:
    """Yield what divides a variable's rows: its levels, or its conditions, kinks, knots and binary columns."""
    operand, edges = variable.operand, [-math.inf, *variable.knots, math.inf]
    if variable.knots:
        yield Expression("find", (operand,), tuple(itertools.pairwise(edges)), CATEGORY, ("",) * len(edges[1:]))
    pending = [operand]
    while pending:
        if (it := pending.pop()).kind in (CATEGORY, CONDITION) or it.op == "column":
            if it.op != "column" or len(columns_of(operand)) <= 2:  # a score does not distinguish its items
                yield it
            continue
        if it.op in ("Min", "Max", "Abs"):
            pair: list[Expression | float] = [*it.args, 0]
            yield apply("LessOrEqual" if it.op == "Max" else "Less", *pair[:2], kind=CONDITION)
        pending += it.args


def _cells(products: Sequence[Sequence[Variable]]) -> Iterator[Cell]:
    """Cross the partitions of each term, and any two of one column, because ``x > 50`` and ``x > 51`` isolate 51."""
    crossings: dict[tuple[Expression, ...], str] = {}
    for variables in products:
        label = ":".join(it.name for it in variables)
        crossings.setdefault(tuple(dict.fromkeys(part for it in variables for part in _partitions(it))), label)
        for it in variables:
            crossings.setdefault((it.operand,), it.name)
    labels = {it: label for parts, label in reversed(crossings.items()) for it in parts if it.kind != NUMBER}
    derived = [(it, set(columns_of(it))) for it in labels if it.op != "column"]
    for (first, own), (second, others) in itertools.combinations(derived, 2):
        if own & others:
            crossings.setdefault((first, second), f"{labels[second]} with {labels[first]}")
    for parts, label in crossings.items():
        if len(parts) > 1 or any(it.op != "column" for it in parts):
            for levels in _levels(parts):
                fix = "merge levels, move cut points or knots, or leave the term out of task.formula"
                yield Cell(f"a group of {label}", fix, functools.partial(_select, parts, levels), is_derived=True)


def _conditions_without(column: str, expression: Expression) -> Iterator[Expression]:
    """Yield the outermost conditions on other columns, because ``a & b`` is an interaction too."""
    if column in columns_of(expression):
        for operand in expression.args:
            yield from _conditions_without(column, operand)
    elif expression.kind == CONDITION:
        yield expression


def _levels(parts: Sequence[Expression]) -> Iterator[tuple[int, ...]]:
    return itertools.product(*(range(len(part.levels) or 2) for part in parts))


def _select(parts: Sequence[Expression], levels: Sequence[int], rows: Rows) -> npt.NDArray[np.bool_]:
    is_selected_N = np.ones(len(rows), np.bool_)
    for part, level in zip(parts, levels, strict=True):
        values_N = np.broadcast_to(part.evaluate(rows.values), len(rows))
        # A term can be defined without this part. Such rows join the lowest level, so that each row is in a cell.
        values_N = np.nan_to_num(values_N, nan=0 if part.kind != NUMBER else _lowest(values_N))
        is_selected_N &= values_N == level if part.kind in (CATEGORY, CONDITION) else binary(level, values_N)
    return is_selected_N


def _lowest(values_N: npt.NDArray[np.float64]) -> float:
    known = values_N[~np.isnan(values_N)]
    return float(known.min()) if len(known) else 0.0
