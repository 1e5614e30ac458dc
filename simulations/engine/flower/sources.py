"""Static analysis of a Flower app for ``project``: find the app's modules and their uses of the deprecated API."""

from __future__ import annotations

import ast
import dataclasses
import importlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fl.flower.wire.moved import CURRENT

DEPRECATED = {
    "flwr.client": "ClientApp of flwr.clientapp, with functions under @app.train() and @app.evaluate()",
    "flwr.server": "ServerApp of flwr.serverapp with a function under @app.main(), and flwr.serverapp.strategy",
    "flwr.simulation": "fl sim run, which needs no import",
}
"""Packages of Flower's deprecated API, and what to use instead."""


@dataclasses.dataclass(frozen=True, slots=True)
class Use:
    """A use of the deprecated API.

    Attributes:
        path: The module's file.
        line: The line number.
        name: The imported name.
        package: Its key in ``DEPRECATED``.
    """

    path: Path
    line: int
    name: str
    package: str


def own_modules(directory: Path, *names: str) -> dict[str, Path]:
    """Return the named modules and those that they import transitively from a directory, sorted by name.

    Args:
        directory: The app's directory.
        names: The modules to start from. Modules outside the directory are skipped.
    """
    found: dict[str, Path] = {}
    waiting = list(names)
    while waiting:
        name = waiting.pop()
        if name in found or (path := _file(directory, name)) is None:
            continue
        found[name] = path
        if "." in name:
            waiting.append(name.rpartition(".")[0])
        package = name if path.name == "__init__.py" else name.rpartition(".")[0]
        waiting += [imported for _, imported in _imports(_parse(path), package)]
    return dict(sorted(found.items()))


def deprecated_use(path: Path) -> Use | None:
    """The first use of Flower's deprecated API in a module, if there is one.

    Names are resolved to objects, so ``flwr.server.ServerApp``, a re-export from ``flwr.serverapp``, is accepted.
    """
    for line, name in sorted(_old_names(_parse(path))):
        return Use(path, line, name, _package(name))
    return None


def _parse(path: Path) -> ast.Module:
    """Parse a module. Return an empty tree on a syntax error, which the import reports better."""
    try:
        return ast.parse(path.read_bytes(), filename=str(path))
    except (SyntaxError, ValueError):
        return ast.Module(body=[], type_ignores=[])


def _file(directory: Path, name: str) -> Path | None:
    stem = directory.joinpath(*name.split("."))
    for path in (stem / "__init__.py", stem.with_name(f"{stem.name}.py")):
        if path.is_file():
            return path
    return None


def _imports(tree: ast.Module, package: str) -> Iterator[tuple[int, str]]:
    """Yield the line and full name of every import in a module. Some names may not be modules."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            base = ".".join([*parents, *([node.module] if node.module else [])])
            yield node.lineno, base
            yield from ((node.lineno, f"{base}.{alias.name}") for alias in node.names)


def _old_names(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield the line and package of each use of a name that exists only in the deprecated API."""
    bound: dict[str, str] = {}
    dotted_names: list[tuple[int, str]] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                bound[alias.asname or alias.name.partition(".")[0]] = alias.name if alias.asname else "flwr"
                if _package(alias.name):
                    dotted_names.append((node.lineno, alias.name))
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            for alias in node.names:
                name = f"{node.module}.{alias.name}"
                if node.module == "flwr" and _package(name):
                    bound[alias.asname or alias.name] = name
                    dotted_names.append((node.lineno, name))
                elif _package(node.module) and not _is_current(name):
                    yield node.lineno, node.module
    used = {name: line for line, name in _attributes(tree, bound) if _package(name)}
    for name, line in used.items():
        if not _is_current(name):
            yield line, _package(name)
    for line, name in dotted_names:
        if not any(use.startswith(f"{name}.") for use in used):
            yield line, name


def _attributes(tree: ast.Module, bound: Mapping[str, str]) -> Iterator[tuple[int, str]]:
    """Yield the line and full name of each attribute used on an imported package, such as ``fl.server.ServerApp``."""
    inner = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    for node in ast.walk(tree):
        if not isinstance(node, ast.Attribute) or id(node) in inner:
            continue
        names: list[str] = []
        value: ast.expr = node
        while isinstance(value, ast.Attribute):
            names.append(value.attr)
            value = value.value
        if isinstance(value, ast.Name) and value.id in bound:
            yield node.lineno, ".".join([bound[value.id], *reversed(names)])


def _package(name: str) -> str:
    """Return the deprecated package that a full name belongs to, or an empty string."""
    return next((package for package in DEPRECATED if f"{name}.".startswith(f"{package}.")), "")


def _is_current(name: str) -> bool:
    """Return whether a name in a deprecated package, or its parent, is also exported by Flower's current API."""
    package = _package(name)
    value: Any = importlib.import_module(package)
    for part in name.removeprefix(f"{package}.").split("."):
        value = getattr(value, part, None)
        if value is not None and any(getattr(importlib.import_module(new), part, None) is value for new in CURRENT):
            return True
    return False
