"""Computes the derived columns of a formula in an ONNX graph, and draws rows on which to verify them.

Shape letters: N rows, C columns.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from fl.analyses.export_graphs import INPUT, Graph
from fl.arrays import F64
from fl.data.expressions import TESTS, WHOLE_WITHIN, Expression
from fl.predict.manifest import Input


def derive(
    graph: Graph, expressions: Sequence[Expression], inputs: Sequence[str], constants: Mapping[str, float]
) -> str:
    """Return the expressions side by side, shape ``(N, C)``. A row in which one is not finite is NaN."""
    add = graph.add

    @functools.cache
    def emit(it: Expression) -> str | float:
        if it.op == "constant" or (it.op == "column" and it.value in constants):
            return float(constants.get(it.value, it.value))
        if it.op == "column":
            return add("Gather", INPUT, [inputs.index(it.value)], axis=1)
        args = [emit(arg) for arg in it.args]
        result: str | float = math.nan
        if it.op == "find":
            for index, (lower, upper) in reversed(list(enumerate(it.value))):
                is_inside = add("And", add("LessOrEqual", float(lower), *args), add("LessOrEqual", *args, float(upper)))
                result = add("Where", is_inside, float(index), result)
            return result
        if it.op == "is.na":
            return add("Where", add("IsNaN", *args), 1.0, 0.0)
        if it.op == "whole":
            nearest = add("Floor", add("Add", *args, 0.5))
            distance, limit = add("Abs", add("Sub", *args, nearest)), add("Mul", add("Abs", *args), WHOLE_WITHIN)
            return add("Where", add("LessOrEqual", distance, limit), nearest, *args)
        if it.op == "&":
            return add("Where", add("Or", *(add("Equal", arg, 0.0) for arg in args)), 0.0, add("Mul", *args))
        if it.op == "ifelse":
            return add("Where", add("IsNaN", args[0]), math.nan, add("Where", add("Equal", args[0], 1.0), *args[1:]))
        result = add("Where", add(it.op, *args), 1.0, 0.0) if it.op in TESTS else add(it.op, *args)
        if it.op in (*TESTS, "Min", "Max"):
            return add("Where", add("Or", *(add("IsNaN", arg) for arg in args)), math.nan, result)
        return result

    values_NC = add("Concat", *map(emit, expressions), axis=1)
    return add("Add", values_NC, add("ReduceSum", add("Sub", values_NC, values_NC), [1]))


def plausible_rows(
    drawn: dict[str, F64],
    inputs: Sequence[Input],
    expressions: Sequence[Expression],
    contributions: Callable[[dict[str, F64]], F64],
    generator: np.random.Generator,
) -> dict[str, F64]:
    """Search for rows whose contributions to the linear predictor, shape ``(N, C)``, are all defined and moderate."""

    def cost(columns: dict[str, F64]) -> F64:
        with np.errstate(all="ignore"):
            return np.asarray(np.fmin(np.log(np.maximum(np.abs(contributions(columns)), 2)), 1000).sum(axis=1))

    given = [np.ravel(it.value) for whole in expressions for it in whole.walk() if it.op in ("constant", "find")]
    marks = np.unique(np.concatenate([[1.0], *given]).clip(-1e15, 1e15))  # such as cut points
    drawn |= {spec.name: drawn[spec.name].round() for spec in inputs if spec.kind == "date"}
    count = len(costs_N := cost(drawn))
    for spec in [*inputs] * 30:
        values_N = generator.permutation(drawn[spec.name])
        if spec.kind in ("number", "date"):
            steps_N = generator.normal(size=count) * 10 ** generator.uniform(-3, 6, count)
            choices = [values_N + steps_N, values_N * generator.lognormal(0, 2, count), generator.choice(marks, count)]
            values_N = np.choose(generator.integers(0, 3, count), choices).clip(-1e15, 1e15)
        if spec.kind == "date":
            span = np.array(["1901-01-01", "2099-01-01"], "datetime64[D]") - np.datetime64(spec.origin)
            values_N = values_N.round().clip(*span.astype(np.float64))
        proposed_N = cost(drawn | {spec.name: values_N})
        drawn[spec.name] = np.where(proposed_N <= costs_N, values_N, drawn[spec.name])
        costs_N = np.minimum(proposed_N, costs_N)
    best_N = np.resize(np.flatnonzero(costs_N <= costs_N.min() + 3), count)
    return {name: values_N[best_N] for name, values_N in drawn.items()}
