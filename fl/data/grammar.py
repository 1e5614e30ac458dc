"""Parses formulas and filters, a closed subset of R's notation, into a tree. ``expressions`` gives it a meaning."""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterator

from fl.config.lines import is_one_line
from fl.errors import ConfigError

MAX_CHARS, MAX_NESTING, MAX_HEIGHT = 4000, 20, 100
COMPARISONS = ("==", "!=", "<", "<=", ">", ">=")

_BINARY = {"~": 1, "|": 2, "&": 3, "+": 6, "-": 6, "*": 7, "/": 7, "%in%": 8, ":": 9, "^": 11}
_BINARY |= dict.fromkeys(COMPARISONS, 5)
_UNARY = {"!": 4, "-": 10, "+": 10}
_CONSTANTS = {"TRUE": True, "FALSE": False, "Inf": math.inf}
_NAME = r"[^\W\d][\w.]*"
_TOKEN = re.compile(
    rf"(?P<number>(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?L?)|(?P<word>{_NAME})|(?P<name>`[^`\\]+`)"
    r"""|(?P<text>"[^"\\]*"|'[^'\\]*')|%in%|[=!<>]=|&&|\|\||\*\*|\S|\Z"""
)
_HINTS = {"=": "==", "&&": "&", "and": "&", "||": "|", "or": "|", "**": "^", "in": "%in%", "NA": "is.na(column)"}
_HINTS |= {".": "each column's name"} | dict.fromkeys(COMPARISONS, "a range as x >= 1 & x < 2")


@dataclasses.dataclass(frozen=True, slots=True)
class Node:
    """A part of an expression; ``str`` gives its canonical text.

    ``op`` is an operator, ``(``, or one of these with a ``value``: ``name``, ``number``, ``text``, ``call``, and ``=``
    for a named argument.
    """

    op: str
    args: tuple[Node, ...] = ()
    value: str | float = ""

    def walk(self) -> Iterator[Node]:
        yield self
        for arg in self.args:
            yield from arg.walk()

    @property
    def columns(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(str(node.value) for node in self.walk() if node.op == "name"))

    @property
    def function(self) -> str:
        return str(self.value) if self.op == "call" else ""

    def bind(self, required: str, optional: str = "") -> dict[str, Node]:
        """Match a call's arguments to parameters. Those after ``*`` must be named."""
        names = f"{required} {optional}"
        bound = {str(arg.value): arg.args[0] for arg in self.args if arg.op == "="}
        free = [name for name in names.partition("*")[0].split() if name not in bound]
        bound |= zip(free, (arg for arg in self.args if arg.op != "="), strict=False)
        if len(bound) < len(self.args) or not set(required.split()) - {"*"} <= bound.keys() <= set(names.split()):
            first, _, named = names.partition("*")
            usage = ", ".join([*first.split(), *(f"{name} = ..." for name in named.split())])
            raise ConfigError(f"{self} has a missing or unsupported argument", hint=f"write {self.value}({usage})")
        return bound

    def __str__(self) -> str:
        args, value = [str(arg) for arg in self.args], str(self.value)
        if self.op in ("call", "("):
            return f"{value}({', '.join(args)})"
        if self.op == "=":
            return f"{quote(value)} = {args[0]}"
        if args:
            return self.op + args[0] if len(args) == 1 else (self.op if self.op in "^:/" else f" {self.op} ").join(args)
        if self.op == "number":
            return {"True": "TRUE", "False": "FALSE", "inf": "Inf"}.get(value, value.removesuffix(".0"))
        return quote(value) if self.op == "name" else f"'{value}'" if '"' in value else f'"{value}"'


def quote(column: str) -> str:
    """Return a column's name as an expression has it."""
    return column if re.fullmatch(_NAME, column) and column not in (*_CONSTANTS, "NA") else f"`{column}`"


def parse(text: str, key: str) -> Node:
    """Parse the value of a run file's key, or raise ``ConfigError`` with the position of the fault."""
    if len(text) > MAX_CHARS:
        raise ConfigError(f"{key} has {len(text):,} characters, and the limit is {MAX_CHARS:,}", hint="shorten it")
    parser = _Parser(text, key)
    level = [tree := parser.expression(0, 0)]
    parser.expect("")
    for _ in range(MAX_HEIGHT):
        level = [arg for node in level for arg in node.args]
    if level:
        raise ConfigError(f"{key} chains {MAX_HEIGHT} or more operations", hint="group them in parentheses")
    return tree


class _Parser:
    """Precedence climbing. ``_tokens`` is a stack, whose bottom is the empty token at the end of the text."""

    def __init__(self, text: str, key: str) -> None:
        self._key, self._tokens = key, list(_TOKEN.finditer(text))[::-1]

    def expression(self, above: int, depth: int) -> Node:
        if depth > MAX_NESTING:
            raise ConfigError(f"{self._key} is nested more than {MAX_NESTING} levels deep", hint="simplify it")
        left = self._operand(depth + 1)
        while _BINARY.get(op := self._tokens[-1][0], 0) > above:
            token = self._tokens.pop()
            if op in COMPARISONS and left.op in COMPARISONS:
                raise self._unexpected(token)
            left = Node(op, (left, self.expression(_BINARY[op] - (op == "^"), depth + 1)))
        return left

    def expect(self, text: str) -> None:
        if not self._accept(text):
            raise self._unexpected(self._tokens[-1])

    def _accept(self, text: str) -> bool:
        return self._tokens[-1][0] == text and bool(self._tokens.pop())

    def _operand(self, depth: int) -> Node:
        token = self._tokens.pop()
        text, kind = token[0], token.lastgroup
        if text in _UNARY:
            return Node(text, (self.expression(_UNARY[text], depth),))
        if text == "(":
            inner = self.expression(0, depth)
            self.expect(")")
            return Node("(", (inner,))
        if kind is None or text == "NA" or not is_one_line(text):
            raise self._unexpected(token)
        if kind == "number" or text in _CONSTANTS:
            return Node("number", value=float(text.removesuffix("L")) if kind == "number" else _CONSTANTS[text])
        if kind != "word":
            return Node(kind, value=text[1:-1])
        if not self._accept("("):
            return Node("name", value=text)
        args: list[Node] = []
        while not args or self._accept(","):
            arg = self.expression(0, depth)
            is_named = arg.op == "name" and self._accept("=")
            args.append(Node("=", (self.expression(0, depth),), arg.value) if is_named else arg)
        self.expect(")")
        return Node("call", tuple(args), text)

    def _unexpected(self, token: re.Match[str]) -> ConfigError:
        if not token[0]:
            return ConfigError(f"{self._key} ends too early", hint="complete it, and close all parentheses")
        hint = _HINTS.get(token[0], "R's notation, with texts in quotes and unusual column names in `backticks`")
        problem = f"{self._key} has an unexpected {token[0][:40]!r} at character {token.start() + 1}"
        return ConfigError(problem, hint=f"write {hint}")
