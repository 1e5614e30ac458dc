"""Finds the modules that a Flower app's ServerApp or ClientApp is certain to import, by parsing its source.

The result decides whether a run is stopped, so it errs on the side of omission. An import in a function, a class, a
``try`` or an ``if`` does not count, and an app that changes how imports work has no certain imports at all.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Iterator, Mapping

MAX_SOURCE_BYTES = 1 << 20

_CHANGES_IMPORTS = re.compile(rb"sys\.(path|modules|meta_path)\b|from sys import|addsitedir|\bpip\b['\"]|['\"]pip\b")


def unconditional_imports(files: Mapping[str, bytes], reference: str) -> set[str]:
    """Return the top-level modules from outside the bundle that importing ``module:attribute`` needs.

    Args:
        files: The bundle's files, by path.
        reference: The location of the ServerApp or the ClientApp.
    """
    own = {path.partition("/")[0].partition(".")[0] for path in files}
    waiting, seen, needed = [reference.partition(":")[0]], set[str](), set[str]()
    while waiting:
        module = waiting.pop()
        if not module or module in seen:
            continue
        seen.add(module)
        if (top_level := module.partition(".")[0]) not in own:
            needed.add(top_level)
            continue
        waiting.append(module.rpartition(".")[0])
        stem = module.replace(".", "/")
        if path := next((path for path in (f"{stem}/__init__.py", f"{stem}.py") if path in files), None):
            if len(files[path]) > MAX_SOURCE_BYTES or _CHANGES_IMPORTS.search(files[path]):
                return set()
            waiting += _imports(files[path], package=path.split("/")[:-1])
    return needed


def _imports(source: bytes, package: list[str]) -> Iterator[str]:
    """Yield the absolute names in a module's top-level import statements; some may be attributes, not modules."""
    try:
        with warnings.catch_warnings(action="ignore"):
            statements = ast.parse(source).body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return
    for statement in statements:
        if isinstance(statement, ast.Import):
            yield from (alias.name for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and statement.level <= len(package):
            base = package[: len(package) - statement.level + 1] if statement.level else []
            parent = [*base, statement.module] if statement.module else base
            yield from (".".join([*parent, alias.name]) for alias in statement.names)
