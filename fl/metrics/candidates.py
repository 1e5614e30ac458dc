"""Finds the names under which code may report metrics, so that a masked sum can ask for them in advance.

A name that a site has computed may quote a record, so only names that are written in the code are requested. A name
that is no metric costs 120 bytes in each masked sum, and has no value.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from types import CodeType

MAX_NAMES = 64

_NAME = re.compile(r"[^\W_][\w@%()./ +-]{0,39}")
_MEASURES = re.compile(r"eval|valid|test|metric|score|measure|step|fit|train(?!_data)|lambda", re.IGNORECASE)
_USUAL = re.compile(r"loss|err|acc|au[cr]|f1|dice|iou|score|precision|recall|m[as]p?e\b|r2", re.IGNORECASE)
"""If there are too many, the usual names of metrics come first, and then the names in functions that measure."""
_LIBRARY_PREFIX = re.compile(r"^e?val[_/]")
"""A script's ``fit`` removes it."""
_TAKES_KEYWORDS = ("dict", "update", "report")
_TAKES_NAME = ("log", "setdefault")

Found = tuple[str, object]
"""The name of a function, and a constant in it."""


def in_source(trees: Iterable[ast.AST]) -> tuple[str, ...]:
    """Return the candidates in some modules: the keys of dictionaries, and the texts in lists and calls of ``log``.

    Example:
        >>> in_source([ast.parse("def evaluate(): return {'dice': load('masks.npy')}")])
        ('dice',)
    """
    return select(found for tree in trees for found in _in_tree(tree))


def in_code(code: CodeType) -> Iterator[Found]:
    """Yield the constants of a compiled function, whose source a notebook may not have."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from in_code(constant)
        else:
            yield from ((code.co_name, item) for item in (constant if isinstance(constant, tuple) else (constant,)))


def select(found: Iterable[Found]) -> tuple[str, ...]:
    """Return the constants that can be the name of a metric, the most likely ones first."""
    texts = [(function, text) for function, text in found if isinstance(text, str) and _NAME.fullmatch(text)]
    ranked = sorted(texts, key=lambda pair: _rank(*pair))
    names = (name for _, text in ranked for name in (text, _LIBRARY_PREFIX.sub("", text)))
    return tuple(dict.fromkeys(filter(None, names)))[:MAX_NAMES]


def _rank(function: str, name: str) -> tuple[bool, bool, bool, str]:
    return " " in name, not _USUAL.search(name), not _MEASURES.search(function), name


def _in_tree(tree: ast.AST) -> Iterator[Found]:
    waiting = [("", tree)]
    for function, node in waiting:
        if isinstance(node, ast.FunctionDef | ast.Lambda):
            function = getattr(node, "name", "lambda")
        elif isinstance(node, ast.keyword) and node.arg in ("metrics", "weighted_metrics"):
            function = node.arg
            yield from ((function, name) for name in _keras_names(node))
        yield from ((function, name) for name in _names_of(node))
        waiting += [(function, child) for child in ast.iter_child_nodes(node)]


def _names_of(node: ast.AST) -> Iterable[object]:
    match node:
        case ast.Dict(keys=items) | ast.List(elts=items) | ast.Tuple(elts=items):
            return [item.value for item in items if isinstance(item, ast.Constant)]
        case ast.Subscript(slice=ast.Constant(value=key), ctx=ast.Store()):
            return [key]
        case ast.Call() if _called(node) in _TAKES_KEYWORDS:
            return [keyword.arg for keyword in node.keywords]
        case ast.Call(args=[ast.Constant(value=name), *_]) if _called(node) in _TAKES_NAME:
            return [name]
    return ()


def _keras_names(argument: ast.keyword) -> Iterator[object]:
    """Yield the names of the functions and objects in a list of metrics: their own, or their class's in snake case."""
    for item in getattr(argument.value, "elts", ()):
        callee = item.func if isinstance(item, ast.Call) else item
        written = getattr(callee, "attr", getattr(callee, "id", ""))
        yield re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", written).lower()
        for keyword in getattr(item, "keywords", ()):
            if keyword.arg == "name" and isinstance(keyword.value, ast.Constant):
                yield keyword.value.value


def _called(call: ast.Call) -> str:
    return getattr(call.func, "attr", getattr(call.func, "id", ""))
