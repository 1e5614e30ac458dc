"""Static analysis of a Flower app for ``project``: find the app's own modules without importing them."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path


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
        waiting += _imports(_parse(path), package)
    return dict(sorted(found.items()))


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


def _imports(tree: ast.Module, package: str) -> Iterator[str]:
    """Yield the full name of every import in a module. Some names may not be modules."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            base = ".".join([*parents, *([node.module] if node.module else [])])
            yield base
            yield from (f"{base}.{alias.name}" for alias in node.names)
