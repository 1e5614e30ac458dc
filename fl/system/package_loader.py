"""Imports fedfleet's other top-level packages for user programs, which may have a module of the same name."""

from __future__ import annotations

import builtins
import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from fl.system.user_packages import warn_if_hidden

INSTALLED = Path(__file__).resolve().parents[2]
ALIAS = "_fedfleet_server"
"""The name under which ``server`` is imported if the program has its own module of that name."""


def import_server(module: str) -> ModuleType:
    """Import a module of fedfleet's ``server`` package without hiding a program's own ``server.py``.

    If the program has one, the package is imported as ``ALIAS``. Its modules then get their own ``__import__``, so that
    their absolute imports, including those inside functions, stay within the package.
    """
    loaded = sys.modules.get("server")
    spec = importlib.util.find_spec("server") if loaded is None else loaded.__spec__
    if spec and spec.origin and Path(spec.origin).resolve().parent == INSTALLED / "server":
        return importlib.import_module(module)
    if _AliasFinder not in sys.meta_path:
        sys.meta_path.insert(0, _AliasFinder)
    return importlib.import_module(_aliased(module))


def _aliased(module: str) -> str:
    return ALIAS + module.removeprefix("server") if module.partition(".")[0] == "server" else module


def _import_aliased(name: str, *arguments: Any, **options: Any) -> ModuleType:
    return builtins.__import__(_aliased(name), *arguments, **options)


class _AliasLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__builtins__"] = vars(builtins) | {"__import__": _import_aliased}
        super().exec_module(module)


class _AliasFinder:
    @staticmethod
    def find_spec(fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if fullname.partition(".")[0] != ALIAS:
            return None
        found = PathFinder.find_spec("server" + fullname.removeprefix(ALIAS), path or [str(INSTALLED)])
        if found is None or found.origin is None:
            return None
        return importlib.util.spec_from_file_location(
            fullname, found.origin, loader=_AliasLoader(fullname, found.origin)
        )


def load(package: str) -> None:
    """Import a package as it was installed with ``fl``, under its own name, which worker processes need.

    Python searches a program's own directory first, so a ``simulations.py`` there would be taken for the package.
    Such a file can no longer be imported afterwards, so a warning names it.

    Raises:
        ImportError: If the program has imported a module of its own under that name.
    """
    found = sys.modules.get(package)
    if found is not None:
        if INSTALLED not in Path(found.__file__ or "").resolve().parents:
            raise ImportError(
                f"{found.__file__} was imported as {package}, the name of a package of fedfleet: rename it"
            )
        return
    warn_if_hidden(package, sys.path)
    sys.path.insert(0, str(INSTALLED))
    try:
        importlib.import_module(package)
    finally:
        sys.path.remove(str(INSTALLED))
