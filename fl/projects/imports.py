"""Finds the imports in a module's source, without running it."""

from __future__ import annotations

import ast
import dataclasses
import enum
import warnings
from collections.abc import Iterator

_IMPORTERS = ("import_module", "__import__")


class Need(enum.IntEnum):
    """When an import runs."""

    OPTIONAL = 0
    """Only for a type checker, in a script, or where its failure is handled."""
    LATER = 1
    """In a function, or under a condition."""
    ALWAYS = 2


@dataclasses.dataclass(frozen=True, slots=True)
class Import:
    """One imported name.

    Attributes:
        name: The absolute dotted name. Its last part may be an attribute instead of a module.
        line: The line of the import.
        need: When it runs.
        is_package: Whether the code computes a name within this package, so that it may import any of its modules.
    """

    name: str
    line: int
    need: Need
    is_package: bool = False


def parse(source: bytes) -> ast.Module:
    """Parse a module. Invalid code counts as empty: Python reports it, if it is ever imported."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(source)
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return ast.Module([], [])


def find(source: bytes, package: str = "") -> Iterator[Import]:
    """Yield the imports of a module. Relative ones start at its ``package``."""
    for node, need in walk(parse(source)):
        if isinstance(node, ast.Import):
            yield from (Import(alias.name, node.lineno, need) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            if parent := _absolute("." * node.level + (node.module or ""), package):
                yield from (Import(f"{parent}.{alias.name}", node.lineno, need) for alias in node.names)
        elif isinstance(node, ast.Call) and node.args and _last_name(node.func) in _IMPORTERS:
            yield from _of_call(node, package, need)
        elif isinstance(node, ast.Assign) and package and _last_name(node.targets[0]) == "__all__":
            for entry in ast.walk(node.value):  # "from package import *" imports the submodules among these
                if name := _text(entry):
                    yield Import(f"{package}.{name}", node.lineno, Need.OPTIONAL)


def walk(tree: ast.Module) -> Iterator[tuple[ast.AST, Need]]:
    """Yield the nodes of a module in the order of its source, each with when it runs."""
    pending: list[tuple[ast.AST, Need]] = [(tree, Need.ALWAYS)]
    while pending:
        node, need = pending.pop()
        yield node, need
        optional = set(_optional_statements(node))
        if isinstance(
            node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda | ast.If | ast.ExceptHandler | ast.Match
        ):
            need = min(need, Need.LATER)
        children = list(ast.iter_child_nodes(node))
        pending += [(child, Need.OPTIONAL if child in optional else need) for child in reversed(children)]


def _optional_statements(node: ast.AST) -> list[ast.stmt]:
    if isinstance(node, ast.Try) and any(map(_handles_import_error, node.handlers)):
        return node.body + node.orelse
    if isinstance(node, ast.If):
        test = node.test
        is_script = isinstance(test, ast.Compare) and _last_name(test.left) == "__name__"
        return node.body if is_script or _last_name(test) == "TYPE_CHECKING" else []
    if isinstance(node, ast.With) and any(_names_import_error(item.context_expr) for item in node.items):
        return node.body
    return []


def _handles_import_error(handler: ast.ExceptHandler) -> bool:
    catches = handler.type is None or _names_import_error(handler.type)
    return catches and not isinstance(handler.body[-1], ast.Raise)


def _names_import_error(node: ast.AST) -> bool:
    names = {_last_name(child) for child in ast.walk(node)}
    return bool(names & {"ImportError", "ModuleNotFoundError", "Exception", "BaseException"})


def _of_call(call: ast.Call, package: str, need: Need) -> Iterator[Import]:
    anchors = [*call.args[1:2], *(keyword.value for keyword in call.keywords if keyword.arg == "package")]
    package = next(filter(None, map(_text, anchors)), package)
    first = call.args[0]
    if text := _text(first):
        if name := _absolute(text, package):
            yield Import(name, call.lineno, need)
        return
    while isinstance(first, ast.BinOp):
        first = first.left
    if isinstance(first, ast.JoinedStr) and first.values:
        first = first.values[0]
    prefix = _text(first).rpartition(".")[0]
    if name := _absolute(prefix, package) or package:
        yield Import(name, call.lineno, Need.OPTIONAL, is_package=True)


def _absolute(name: str, package: str) -> str:
    """Resolve a name's leading dots; empty if they lead out of the top-level package."""
    rest = name.lstrip(".")
    level = len(name) - len(rest)
    if not level:
        return name
    parts = package.split(".")
    if not package or level > len(parts):
        return ""
    base = parts[: len(parts) - level + 1]
    return ".".join([*base, rest] if rest else base)


def _last_name(node: ast.AST) -> str:
    return str(getattr(node, "attr", None) or getattr(node, "id", ""))


def _text(node: ast.AST) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""
