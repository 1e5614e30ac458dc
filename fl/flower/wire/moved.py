"""Explains an app's failed import of a name that Flower has moved. Used in the runner's and ServerApp's errors."""

from __future__ import annotations

import ast
import contextlib
import importlib
import re
import traceback
from importlib.metadata import version
from pathlib import Path
from types import ModuleType

CURRENT = ("flwr.app", "flwr.serverapp", "flwr.serverapp.strategy", "flwr.clientapp", "flwr.clientapp.mod")
"""Packages of Flower's message API."""
_OLDER = ("flwr.common", "flwr.client", "flwr.client.mod", "flwr.server", "flwr.server.strategy")


def explain(err: BaseException) -> str:
    """Describe which Flower names an app could not import, and where the installed Flower has them.

    Returns:
        Text about only Flower and the app's code, and so safe to send; empty for any other error.
    """
    module, names = _wanted(err)
    explanations = []
    for name in names:
        place = _place_of(name)
        explanations.append(
            f"{module} has no {name}: Flower {version('flwr')} has it {f'in {place}' if place else 'nowhere'}"
        )
    return "; ".join(explanations)


def _wanted(err: BaseException) -> tuple[str, list[str]]:
    """Return the Flower module that the app accessed, and the missing names."""
    if isinstance(err, AttributeError) and isinstance(err.obj, ModuleType) and _is_flowers(err.obj.__name__):
        return err.obj.__name__, [str(err.name)]
    if isinstance(err, ImportError) and _is_flowers(err.name or ""):
        found = re.match(r"cannot import name '(\w+)'", err.msg)
        return err.name or "", [found[1]] if found else _imported(err)
    return "", []


def _is_flowers(module: str) -> bool:
    return f"{module}.".startswith("flwr.")


def _imported(err: ImportError) -> list[str]:
    """Return the names in the import statement that failed because its module does not exist."""
    frames = traceback.extract_tb(err.__traceback__)
    with contextlib.suppress(OSError, SyntaxError, ValueError, IndexError):
        for node in ast.walk(ast.parse(Path(frames[-1].filename).read_bytes())):
            if isinstance(node, ast.ImportFrom) and node.lineno == frames[-1].lineno:
                return [alias.name for alias in node.names]
    return []


def _place_of(name: str) -> str:
    """Return the package or module that defines a name, preferring the message API."""
    for package in (*CURRENT, *_OLDER):
        if name in importlib.import_module(package).__all__:
            return package
    root = Path(str(importlib.import_module("flwr").__file__)).parent
    defined = re.compile(rf"^(?:class|def) {re.escape(name)}\b|^{re.escape(name)}\b[^=\n]*=", re.MULTILINE)
    for path in sorted(root.rglob("*.py"), key=lambda path: (len(path.parts), path)):
        if defined.search(path.read_text(encoding="utf-8")):
            return ".".join(("flwr", *path.relative_to(root).with_suffix("").parts)).removesuffix(".__init__")
    return ""
