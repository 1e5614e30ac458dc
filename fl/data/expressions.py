"""Checks the types of a parsed expression, and reduces it to a few operations on columns of float64.

The columns are those of ``read_feature``. A condition is 1, 0 or NaN, with R's logic for missing values. Operations
with a capital letter are the ONNX operators that exported models use. No operand is repeated, so the work is linear in
the length of the text.

Shape letters: N rows.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from fl.arrays import F64
from fl.config import unknown
from fl.data.grammar import COMPARISONS, Node
from fl.data.lists import check_ranges, items_of
from fl.data.tables.words import as_text
from fl.errors import ConfigError

NUMBER, CONDITION, CATEGORY, DATE, TEXT = "number", "condition", "category", "date", "text"
TESTS: Mapping[str, Callable[..., Any]] = {"Equal": np.equal, "Less": np.less, "LessOrEqual": np.less_equal}
WHOLE_WITHIN = 2e-15
"""The relative distance within which ``whole`` rounds: a few times the error of a quotient of two logarithms."""
_OPERATIONS: dict[str, Callable[..., Any]] = {
    "whole": lambda x: np.where(np.abs(x - np.rint(x)) <= WHOLE_WITHIN * np.abs(x), np.rint(x), x),
    "is.na": np.isnan,
    "&": lambda a, b: np.where((a == 0) | (b == 0), 0, a * b),
    "ifelse": lambda test, yes, no: np.where(test == 1, yes, np.where(test == 0, no, np.nan)),
}
_OPERATIONS |= {"Add": np.add, "Sub": np.subtract, "Mul": np.multiply, "Div": np.divide, "Pow": np.power, "Log": np.log}
_OPERATIONS |= {"Exp": np.exp, "Sqrt": np.sqrt, "Abs": np.abs, "Floor": np.floor, "Min": np.minimum, "Max": np.maximum}
_ARITHMETIC = {"+": "Add", "-": "Sub", "*": "Mul", "/": "Div", "^": "Pow"}
_FUNCTIONS = "I log log2 log10 log1p exp sqrt abs floor pmin pmax ifelse is.na cut factor relevel as.numeric as.Date"
_FUNCTIONS += " as.factor as.integer"


class Types(Protocol):
    """The options of a task that give columns a type other than number."""

    @property
    def categories(self) -> Mapping[str, Any]: ...
    @property
    def dates(self) -> Mapping[str, Any]: ...
    @property
    def yes_no(self) -> Sequence[str]: ...


@dataclasses.dataclass(frozen=True, slots=True)
class Expression:
    """An operation. ``find`` gives the index of the first closed interval in ``value`` that contains its operand."""

    op: str
    args: tuple[Expression, ...] = ()
    value: Any = None
    kind: str = NUMBER
    levels: tuple[str, ...] = ()

    def evaluate(self, columns: Mapping[str, F64]) -> F64:
        """Return the values, shape ``(N,)``, or one value if the expression has no column."""
        if not self.args:
            return columns[self.value] if self.op == "column" else np.asarray(self.value, np.float64)
        args = [arg.evaluate(columns) for arg in self.args]
        if self.op == "find":
            found_N = np.full(args[0].shape, np.nan)
            for index, (lower, upper) in reversed(list(enumerate(self.value))):
                found_N[(lower <= args[0]) & (args[0] <= upper)] = index
            return found_N
        if self.op in TESTS:
            return np.where(np.isnan(args[0]) | np.isnan(args[1]), np.nan, TESTS[self.op](*args))
        with np.errstate(all="ignore"):
            return np.asarray(_OPERATIONS[self.op](*args), np.float64)

    def tested_for_na(self) -> set[str]:
        """Return the columns within the text's ``is.na`` calls. The one that ``%in%`` compiles to is no condition."""
        tests = (it for it in self.walk() if it.op == "is.na" and it.kind == CONDITION)
        return {it.value for test in tests for it in test.walk() if it.op == "column"}

    def walk(self) -> Iterator[Expression]:
        yield self
        for arg in self.args:
            yield from arg.walk()


def apply(op: str, *args: Expression | float, kind: str = NUMBER) -> Expression:
    operands = (arg if isinstance(arg, Expression) else Expression("constant", value=float(arg)) for arg in args)
    return Expression(op, tuple(operands), kind=kind)


@contextlib.contextmanager
def located(key: str) -> Iterator[None]:
    """Name the run file's key in errors."""
    try:
        yield
    except ConfigError as err:
        raise ConfigError(f"{key}: {err.message}", hint=err.hint) from None


def condition(node: Node, types: Types, key: str) -> Expression:
    """Compile a criterion, or raise ``ConfigError``."""
    check_ranges(node, key)
    with located(key):
        if not node.columns:
            raise ConfigError(f"{node} names no column", hint="write column names without quotes")
        return Compiler(types).typed(node, CONDITION)


@dataclasses.dataclass(frozen=True, slots=True)
class Compiler:
    """Turns trees into expressions. Every method raises ``ConfigError``, and none reads data."""

    types: Types

    def typed(self, node: Node, *kinds: str) -> Expression:
        """Compile a node of one of these kinds. A condition also counts as a number."""
        found = self.compile(node)
        if found.kind not in kinds and not (found.kind == CONDITION and NUMBER in kinds):
            raise ConfigError(
                f"{node} is a {found.kind}, but a {' or '.join(kinds)} is needed",
                hint="columns are numbers unless task.categories, task.dates or task.yes_no lists them; test a "
                "category with == or %in%",
            )
        return found

    def number(self, node: Node) -> float:
        if node.columns or math.isnan(value := float(self.typed(node, NUMBER).evaluate({}))):
            raise ConfigError(f"{node} is not a constant", hint="write a number, TRUE or FALSE, or a text in quotes")
        return value

    def increasing(self, node: Node) -> list[float]:
        values = sorted(self.number(item) for item in items_of(node))
        if len(set(values)) < len(values):
            raise ConfigError(f"{node} has a number twice", hint="leave one out")
        return values

    def compile(self, node: Node) -> Expression:
        op, args = node.op, node.args
        if op == "name":
            return self._column(str(node.value))
        if not args:
            return Expression("constant", value=node.value, kind=CONDITION if isinstance(node.value, bool) else op)
        if op in ("(", "call"):
            return self._call(node) if node.function else self.compile(args[0])
        if op in ("!", "&", "|"):
            tests = [self.typed(arg, CONDITION) for arg in args]
            if op == "|":
                return _not(apply("&", *map(_not, tests), kind=CONDITION))
            return _not(tests[0]) if op == "!" else apply("&", *tests, kind=CONDITION)
        if op == "%in%":
            return _not(apply("is.na", self._match(args[0], items_of(args[1]))))
        if op in COMPARISONS:
            return self._comparison(node)
        if op == ":":
            hint = "a range is a list, as in x %in% 1:3, and allows no arithmetic; within a function, multiply with *"
            raise ConfigError(f"{node} cannot have : here", hint=hint)
        if op not in _ARITHMETIC:
            raise ConfigError(f"{node} cannot have {op} here", hint="compare with ==, and list values as c(1, 2, 3)")
        if len(args) == 1:
            return apply(_ARITHMETIC[op], 0, self.typed(args[0], NUMBER))
        left = self.typed(args[0], NUMBER, *[DATE] * (op in "+-"))
        right = self.typed(args[1], NUMBER, *[DATE] * (op == "-" and left.kind == DATE))
        return apply(_ARITHMETIC[op], left, right, kind=DATE if left.kind == DATE != right.kind else NUMBER)

    def _column(self, name: str) -> Expression:
        if name in self.types.dates:
            return apply("Add", Expression("column", value=name), _day(self.types.dates[name]), kind=DATE)
        if name not in self.types.categories:
            return Expression("column", value=name, kind=CONDITION if name in self.types.yes_no else NUMBER)
        if not (isinstance(levels := self.types.categories[name], list | tuple) and levels):
            raise ConfigError(f"task.categories.{name} is {levels!r}, must be a list of different values")
        return Expression("column", (), name, CATEGORY, tuple(str(as_text(level)) for level in levels))

    def _like(self, node: Node, other: Expression) -> Expression:
        """Compile a node for a comparison with ``other``, whose kind says what a text means."""
        if other.kind == CATEGORY:
            if (level := self._label(node)) not in other.levels:
                raise unknown("level", level, other.levels)
            return Expression("constant", value=other.levels.index(level))
        if other.kind == DATE:
            return _day(node.value) if node.op == TEXT else self.typed(node, DATE)
        if other.kind == CONDITION and node.op == TEXT and node.value in ("no", "yes"):
            return Expression("constant", value=node.value == "yes")
        return self.typed(node, NUMBER)

    def _label(self, node: Node) -> str:
        return str(as_text(node.value if node.op in (TEXT, NUMBER) else self.number(node)))

    def _comparison(self, node: Node) -> Expression:
        order, is_equality = 1 if node.args[0].columns else -1, node.op in ("==", "!=")
        first, second = node.args[::order]
        known = self.typed(first, NUMBER, DATE, *[CATEGORY] * is_equality)
        operands = [known, self._like(second, known)][:: -order if ">" in node.op else order]
        test = apply("Equal" if is_equality else "LessOrEqual" if "=" in node.op else "Less", *operands, kind=CONDITION)
        return _not(test) if node.op == "!=" else test

    def _match(self, node: Node, items: Sequence[Node]) -> Expression:
        operand = self.typed(node, NUMBER, CATEGORY, DATE)
        labels = tuple(str(item) if item.function and not item.columns else self._label(item) for item in items)
        values = [float(self._like(item, operand).evaluate({})) for item in items]
        return Expression("find", (operand,), tuple(zip(values, values, strict=True)), CATEGORY, labels)

    def _call(self, node: Node) -> Expression:
        name = node.function
        if name == "cluster":
            column = next(iter(node.columns), "id")
            hint = f'leave it out, and set group = "{column}" in [task]'
            raise ConfigError(f"{node} is not available as a term", hint=hint)
        if name not in _FUNCTIONS.split():
            raise ConfigError(f"the function {name} is not available here", hint=f"use {_FUNCTIONS.replace(' ', ', ')}")
        factors = {"cut": self._cut, "factor": self._factor, "as.factor": self._factor, "relevel": self._relevel}
        if name in factors:
            return factors[name](node)
        if name in ("pmin", "pmax"):
            first = self.typed(node.args[0], NUMBER, DATE)
            extreme = functools.partial(apply, name[1:].title(), kind=first.kind.replace(CONDITION, NUMBER))
            node.bind("x y", "z")
            return functools.reduce(extreme, [self._like(arg, first) for arg in node.args[1:]], first)
        if name == "ifelse":
            args = node.bind("test yes no")
            return apply(
                name, self.typed(args["test"], CONDITION), *(self.typed(args[k], NUMBER) for k in ("yes", "no"))
            )
        args = node.bind("x", "base" * (name == "log"))
        if name == "I":
            return self.compile(args["x"])
        if name == "is.na":
            return apply(name, self.typed(args["x"], NUMBER, CATEGORY, DATE), kind=CONDITION)
        if name == "as.Date":
            day = self.typed(args["x"], DATE, TEXT)
            return _day(day.value) if day.kind == TEXT else apply("Floor", day, kind=DATE)
        if name in ("as.numeric", "as.integer"):
            kinds = (NUMBER, DATE) if name == "as.numeric" else (CONDITION,)
            return apply("Add", self.typed(args["x"], *kinds), 0)
        operand = self.typed(args["x"], NUMBER)
        if base := self.typed(args["base"], NUMBER) if "base" in args else {"log2": 2, "log10": 10}.get(name):
            # ONNX has only the natural logarithm, whose quotient for 1000 and 10 is just below 3.
            return apply("whole", apply("Div", apply("Log", operand), apply("Log", base)))
        return apply("Log", apply("Add", operand, 1)) if name == "log1p" else apply(name.title(), operand)

    def _as_factor(self, node: Node) -> Expression:
        operand = self.compile(node)
        if operand.kind not in (CATEGORY, CONDITION):
            raise ConfigError(
                f"{node} is a {operand.kind}, so its levels must be listed, to be the same at all sites",
                hint=f"write factor({node}, levels = c(1, 2, 3)) with its values, or list them in task.categories",
            )
        return dataclasses.replace(operand, kind=CATEGORY, levels=operand.levels or ("FALSE", "TRUE"))

    def _factor(self, node: Node) -> Expression:
        args = node.bind("x", "levels labels" if node.function == "factor" else "")
        factor = self._match(args["x"], items_of(args["levels"])) if "levels" in args else self._as_factor(args["x"])
        if "labels" not in args:
            return factor
        if factor.op == "column" and not _is_sorted(self.types.categories.get(factor.value, ())):
            raise ConfigError(
                f"the labels of {node} are ambiguous: R sorts the values, but task.categories may have another order",
                hint="add levels = c(...) in the order of the labels",
            )
        labels = [self._label(item) for item in items_of(args["labels"])]
        if len(labels) == 1 < len(factor.levels):  # R numbers a single label
            labels = [f"{labels[0]}{index + 1}" for index in range(len(factor.levels))]
        if not len(labels) == len(factor.levels) == len(set(factor.levels)):
            raise ConfigError(
                f"{node} needs different levels, and a label for each",
                hint='write factor(x, levels = 1:3, labels = c("low", "high", "high"))',
            )
        return _labelled(factor, labels)

    def _relevel(self, node: Node) -> Expression:
        args = node.bind("x ref")
        operand = self._as_factor(args["x"])
        if args["ref"].op != TEXT:  # R takes a number as a position
            raise ConfigError(f"the reference of {node} is not a text", hint="write the level in quotes")
        first = self._like(args["ref"], operand).value
        order = sorted(range(len(operand.levels)), key=lambda index: index != first)
        levels = tuple(operand.levels[index] for index in order)
        return Expression("find", (operand,), tuple(zip(order, order, strict=True)), CATEGORY, levels)

    def _cut(self, node: Node) -> Expression:
        args = node.bind("x breaks", "labels include.lowest right")
        breaks, is_right = self.increasing(args["breaks"]), "right" not in args or self.number(args["right"])
        includes_end = "include.lowest" in args and self.number(args["include.lowest"])
        intervals, labels = [], []
        for lower, upper in itertools.pairwise(breaks):
            has_lower = not is_right or (includes_end and lower == breaks[0])
            has_upper = is_right or (includes_end and upper == breaks[-1])
            first = lower if has_lower else math.nextafter(lower, upper)
            intervals.append((first, upper if has_upper else math.nextafter(upper, lower)))
            label = f"{'[' if has_lower else '('}{lower:.12g},{upper:.12g}{']' if has_upper else ')'}"
            labels.append(label.replace("inf", "Inf"))
        labels = [self._label(item) for item in items_of(args["labels"])] if "labels" in args else labels
        is_merged = len(set(labels)) < len(labels)
        if not 0 < len(intervals) == len(labels) or (is_merged and "labels" not in args):
            raise ConfigError(
                f"{node} needs its cut points, and any labels once for each interval",
                hint='write cut(age, c(-Inf, 65, Inf), labels = c("younger", "older"))',
            )
        factor = Expression("find", (self.typed(args["x"], NUMBER),), tuple(intervals), CATEGORY, tuple(labels))
        return _labelled(factor, labels) if is_merged else factor


def _labelled(factor: Expression, labels: Sequence[str]) -> Expression:
    """Rename a factor's levels. Those with the same label are made adjacent, and then merged as one interval."""
    members: dict[str, list[int]] = {}
    for index, label in enumerate(labels):
        members.setdefault(label, []).append(index)
    order = tuple((index, index) for indices in members.values() for index in indices)
    starts = itertools.accumulate(map(len, members.values()), initial=0)
    intervals = tuple((start, following - 1) for start, following in itertools.pairwise(starts))
    return Expression("find", (Expression("find", (factor,), order),), intervals, CATEGORY, tuple(members))


def _is_sorted(values: Sequence[Any]) -> bool:
    """Whether R would sort these values into the same order, whether or not its locale ignores case and punctuation."""
    with contextlib.suppress(TypeError, ValueError):
        return all(float(first) < float(second) for first, second in itertools.pairwise(values))
    texts = [str(value) for value in values]
    sort_keys = ["".join(filter(str.isalnum, text.lower())) for text in texts]
    return all(map(str.isascii, texts)) and texts == sorted(texts) and sort_keys == sorted(set(sort_keys))


def _not(test: Expression) -> Expression:
    return apply("Sub", 1, test, kind=CONDITION)


def _day(text: object) -> Expression:
    try:
        days = (datetime.date.fromisoformat(str(text)) - datetime.date(1970, 1, 1)).days
    except ValueError:
        raise ConfigError(f"{text!r} is not a date", hint='write it as "2020-01-31"') from None
    return Expression("constant", value=days, kind=DATE)
