"""Finds the modules that user code imports, without running it."""

import ast
import contextlib
from collections.abc import Iterator
from pathlib import Path


def module_file(root: Path, name: str) -> Path | None:
    """Return the source file of a module or package below a directory, if there is one."""
    stem = root.joinpath(*name.split("."))
    return next((path for path in (stem / "__init__.py", Path(f"{stem}.py")) if path.is_file()), None)


def imports_of(source: bytes, path: Path) -> Iterator[str]:
    """Yield the full name of every import in the file with this path from its root. Some may not be modules."""
    with contextlib.suppress(SyntaxError, ValueError):  # reported if the file is ever imported
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                package = ".".join(filter(None, (*path.parts[: -node.level], node.module)))
                yield from filter(None, (package, *(f"{package}.{alias.name}" for alias in node.names)))
