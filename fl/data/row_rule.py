"""The two rules by which a formula drops incomplete rows, and the columns for which they can differ.

``BY_TERM`` is R's rule, which every fit uses: a row is dropped if a term is missing, and ``FALSE & NA`` is not.
``BY_COLUMN`` is that of a model without ``TENSOR``: a row is dropped if any of its columns is missing. Only the
formula's text is read here, never a type or data, so the centre, each site and each owner's approval agree on whether
the rule matters.
"""

from __future__ import annotations

import contextlib
import functools
import types
from collections.abc import Collection, Mapping
from typing import Any, Final

from fl.config.task_specs import tables_of
from fl.data.access import DataAccess
from fl.data.expressions import Compiler
from fl.data.formula import KEY, Formula
from fl.data.grammar import Node
from fl.errors import ConfigError

BY_TERM: Final = "terms"
BY_COLUMN: Final = "columns"

TENSOR = "row_rule"
"""Marks a model that was fitted ``BY_TERM``, if the rules can differ."""


def of_access(access: DataAccess) -> str:
    """Return the rule by which a site reads."""
    return access.row_rule or BY_TERM


def describe_old_rule(columns: Collection[str]) -> str:
    return f"rows without {' or '.join(columns)} are dropped even where the terms of {KEY} are defined, unlike in R"


@functools.lru_cache(256)
def nullable_columns(text: str) -> tuple[str, ...]:
    """Return the columns of a formula that can be missing in a row whose terms are all defined."""
    formula = Formula.of(text)
    roles = [node for nodes in formula.roles.values() for node in nodes]
    whole = Node("call", (*roles, *formula.variables))
    required = _required_columns(whole)
    return tuple(name for name in whole.columns if name not in required)


def nullable_in_task(task: Mapping[str, Any]) -> list[str]:
    """Return the ``nullable_columns`` of a ``[task]`` table, which need not be valid."""
    columns: set[str] = set()
    for table in tables_of(task):
        if isinstance(text := table.get("formula"), str):
            with contextlib.suppress(ConfigError):  # the task reports the fault, or has its own notation
                columns.update(nullable_columns(text))
    return sorted(columns)


def _required_columns(node: Node) -> set[str]:
    """Return columns without which an expression is always missing."""
    if node.op == "name":
        return {str(node.value)}
    if node.op == "%in%" or node.function == "is.na":
        return set()
    if node.function == "ifelse":
        by_name = {name: _required_columns(arg) for name, arg in node.bind("test yes no").items()}
        return by_name["test"] | (by_name["yes"] & by_name["no"])
    operands = [_required_columns(arg) for arg in node.args]
    is_absorbing_power = node.op == "^" and _can_equal(node.args[0], 1) and _can_equal(node.args[1], 0)
    if node.op in ("&", "|") or is_absorbing_power:  # 1^NA and NA^0 are 1
        return operands[0] & operands[1]
    return set().union(*operands)


def _can_equal(node: Node, number: float) -> bool:
    return bool(node.columns) or Compiler(types.SimpleNamespace()).number(node) == number
