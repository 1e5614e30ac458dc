"""Puts a user's directory on ``sys.path``, so that its modules are the ones that are imported."""

from __future__ import annotations

import importlib
import os
import sys
import sysconfig
from pathlib import Path

from fl.errors import InputError
from fl.projects import limits, manifest

_added: list[Path] = []
"""The directories that were put on the path, with the latest last."""


def put_first(directory: Path, package: str, error: type[InputError]) -> None:
    """Give ``directory`` precedence over installed packages, and unload same-named modules from elsewhere.

    The standard library still comes first, so that a user's ``statistics.py`` cannot shadow Python's.
    """
    source = directory / manifest.SOURCE_DIRECTORY
    described = manifest.of_directory(directory)
    has_source = described.uses_src if described else source.is_dir()
    roots = [source, directory] if has_source else [directory]
    if _added[-len(roots) :] != roots:
        _leave_earlier_projects(roots)
    is_in_source = _provides(source, package) and not _provides(directory, package)
    if described:
        is_in_source = described.task_in_src
    if has_source and is_in_source:
        _move_to_front(source)
    elif has_source and str(source) not in sys.path:
        sys.path.append(str(source))  # it may be a package itself, whose modules must not shadow libraries
    _move_to_front(directory)
    importlib.invalidate_caches()
    file = next((p for p in (directory / package / "__init__.py", directory / f"{package}.py") if p.exists()), None)
    if file is None:
        return
    if package in sys.stdlib_module_names:
        raise error(f"{file} has the name of a standard library module", hint="rename it")
    imported = sys.modules.get(package)
    if imported is not None and imported.__file__ != str(file):
        _unload(package)


def _leave_earlier_projects(roots: list[Path]) -> None:
    """Unload the modules that an earlier project has under the same names: most projects have a ``model.py``."""
    earlier = [root for root in _added if root not in roots]
    _added[:] = earlier + roots
    if not earlier:
        return
    for root in earlier:
        if root.name == manifest.SOURCE_DIRECTORY and len(roots) > 1 and str(root) in sys.path:
            sys.path.remove(str(root))
    names = {name.removesuffix(".py") for root in roots if root.is_dir() for name in os.listdir(root)}
    names -= limits.RESERVED_MODULES
    for name, module in list(sys.modules.items()):
        package = name.partition(".")[0]
        if package not in names:
            continue
        file = str(getattr(module, "__file__", None))
        if any(file.startswith((f"{root / package}.py", f"{root / package}{os.sep}")) for root in earlier):
            _unload(package)


def _provides(root: Path, package: str) -> bool:
    return (root / f"{package}.py").is_file() or (root / package).is_dir()


def _move_to_front(root: Path) -> None:
    if str(root) in sys.path:
        sys.path.remove(str(root))
    standard = {sysconfig.get_path("stdlib"), sysconfig.get_config_var("DESTSHARED")}
    after_standard = max((place + 1 for place, entry in enumerate(sys.path) if entry in standard), default=0)
    sys.path.insert(after_standard, str(root))


def _unload(package: str) -> None:
    for name in [name for name in sys.modules if name == package or name.startswith(f"{package}.")]:
        del sys.modules[name]
