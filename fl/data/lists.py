"""The lists of constants in formulas and filters: ``c(1, 2)``, the range ``1:3``, and both together.

Between two numbers, ``:`` is a range. Between terms it is an interaction, which ``formula`` expands.
"""

from __future__ import annotations

import math

from fl.data.grammar import Node
from fl.errors import ConfigError

MAX_RANGE_VALUES = 1000
"""The limit for all ranges of a formula or criterion together, because each value costs a pass over the rows."""

_TOLERANCE = 2.0**-23
"""R includes a last value that exceeds the end by less than this, so that ``0.1:4.1`` has five values."""


def items_of(node: Node) -> list[Node]:
    """Return the elements of a list. Any other node is a list of one."""
    inner = node
    while inner.op == "(":
        inner = inner.args[0]
    if inner.function == "c":
        return [item for arg in inner.args for item in items_of(arg)]
    if inner.op != ":":
        return [node]
    if not 0 < (length := _length(inner)) <= MAX_RANGE_VALUES:
        raise ConfigError(f"{inner} is not a range between two plain numbers", hint="write it as in 1:3 or -2:2")
    first, last = map(_literal, inner.args)
    step = 1 if first <= last else -1
    return [Node("number", value=first + step * index) for index in range(length)]


def check_ranges(tree: Node, key: str) -> None:
    """Raise ``ConfigError`` if the ranges have too many values, without listing them."""
    if sum(_length(node) for node in tree.walk() if node.op == ":") > MAX_RANGE_VALUES:
        raise ConfigError(
            f"{key} has ranges of more than {MAX_RANGE_VALUES:,} values in all",
            hint="compare with the ends instead, as in x >= 1 & x <= 5000",
        )


def _length(node: Node) -> int:
    """Return a range's number of values, up to one more than the limit; 0 if an end is not a number."""
    first, last = map(_literal, node.args)
    distance = abs(last - first)
    return 0 if math.isnan(distance) else int(min(distance, MAX_RANGE_VALUES) + 1 + _TOLERANCE)


def _literal(node: Node) -> float:
    """Return a number that may have signs and parentheses, or else NaN."""
    if node.op in ("(", "+", "-") and len(node.args) == 1:
        value = _literal(node.args[0])
        return 0 - value if node.op == "-" else value  # -0 would be another label than 0
    return float(node.value) if node.op == "number" else math.nan
