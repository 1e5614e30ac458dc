"""Finds the rows that a criterion or a derived term sets apart, for the owner's review.

Shape letters: N rows.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

import numpy as np

from fl.arrays import F64
from fl.data.expressions import CATEGORY, CONDITION, Compiler
from fl.data.grammar import Node, quote
from fl.errors import ConfigError
from fl.tasks.builtin.row_filter import Mask

SHARE = 0.9
"""The rows with this share of a number's squared deviations decide its coefficient nearly alone."""

MAX_CELLS = 50

_MISSING = -np.inf
"""Differs from every level, because ``nan_to_num`` makes infinite values finite."""


def groups(term: Node, compiler: Compiler, columns: Mapping[str, F64], used_N: Mask) -> dict[str, dict[str, Mask]]:
    """Return the ``levels`` of each part of a term with their smallest combinations, and the ``extremes`` of numbers.

    Inner parts count too, because a tiny multiple of one still shows in exact sums.
    """
    discrete, extremes = dict[str, F64](), dict[str, Mask]()
    measured = set()
    for name, values_N, is_discrete in _parts(term, compiler, columns):
        if not is_discrete:
            measured.add(name)
        known_N = used_N & np.isfinite(values_N)
        if is_discrete or len(np.unique(values_N[known_N])) <= 2:
            discrete[name] = np.nan_to_num(values_N, nan=_MISSING)
            continue
        if name in map(quote, columns):  # task.columns could name it without an approval
            continue
        deviations_N = np.where(known_N, np.abs(values_N - np.median(values_N[known_N])), 0)
        ordered_N = np.sort(deviations_N)[::-1]
        totals_N = np.cumsum((ordered_N / ordered_N[0]) ** 2)
        extremes[f"dominating {name}"] = deviations_N >= ordered_N[np.searchsorted(totals_N, SHARE * totals_N[-1])]
    if len(discrete) > 1:
        cells_N = np.unique([*discrete.values()], axis=1, return_inverse=True)[1]
        discrete["the combination"] = cells_N.ravel().astype(np.float64)
    levels: dict[str, Mask] = {}
    for name, values_N in discrete.items():
        values, sizes = np.unique(values_N[used_N], return_counts=True)
        smallest = values[np.argsort(sizes)[:MAX_CELLS]]
        for value in smallest:
            level = name_of(value, values) if name in measured else f"{value:g}"
            label = f"missing {name}" if value == _MISSING else f"level {level} of {name}"
            levels[label] = used_N & (values_N == value)
    return {"levels": levels, "extremes": extremes}


def name_of(value: float, values: F64) -> str:
    """Name one of a number's few values. Any but 0 and 1 may be one person's measurement, so it is not quoted."""
    if value in (0, 1):
        return f"{value:g}"
    return "(highest)" if value == values.max() else "(lowest)"


def _parts(term: Node, compiler: Compiler, columns: Mapping[str, F64]) -> Iterator[tuple[str, F64, bool]]:
    for node in term.walk():
        if not node.columns or node.op == "(" or node.function == "I" or not columns.keys() >= set(node.columns):
            continue
        with contextlib.suppress(ConfigError):  # only a formula has this operation, so its operands stand for it
            args = [arg.args[0] if arg.op == "=" else arg for arg in node.args]
            if node.function == "poly":
                values_N = compiler.compile(next(arg for arg in args if arg.columns)).evaluate(columns)
                degree = max((compiler.number(arg) for arg in args if not arg.columns), default=1)
                yield str(node), (values_N - np.median(np.nan_to_num(values_N))) ** degree, False
            if node.function == "ns":
                inner = [arg.args[0] for arg in node.args if arg.op == "=" and arg.value == "knots"]
                values_N = compiler.compile(next(arg for arg in args if arg.columns)).evaluate(columns)
                knots = [knot for arg in inner for knot in compiler.increasing(arg)]
                yield "the intervals between knots", np.searchsorted(knots, values_N).astype(np.float64), True
            found = compiler.compile(Node("*", node.args) if node.op == ":" else node)
            yield str(node), found.evaluate(columns), found.kind in (CATEGORY, CONDITION)
