"""Keeps the module paths and names of earlier releases importable, with a ``DeprecationWarning``.

``fl/deprecated.txt`` lists them and describes its own format. The import hook below handles only the modules in that
table: it creates a forwarding module for a path that no longer exists, and adds a module ``__getattr__`` (PEP 562) to
a module that lost some of its names. ``fl.system.deprecation.deprecated_members`` handles renamed methods and
parameters, and ``fl.system.deprecation._deprecated_calls`` removed members and changed signatures.
"""

from __future__ import annotations

import importlib
import operator
import os
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

TABLE = os.path.join(os.path.dirname(os.path.dirname(os.path.dirname(__file__))), "deprecated.txt")


def _read_table() -> tuple[
    dict[str, str], dict[str, dict[str, str]], dict[str, dict[str, str]], dict[str, list[tuple[str, str]]], set[str]
]:
    """Parse the table.

    Returns:
        The new path of each moved module; by old module, the ``module:name`` or ``= literal`` of each moved name;
        by current module, the new name of each renamed member or parameter, and both sides of each line with ``=>``;
        and the moved modules that give no warning.
    """
    members: dict[str, dict[str, str]] = {}
    adapted: dict[str, list[tuple[str, str]]] = {}
    modules: dict[str, str] = {}
    names: dict[str, dict[str, str]] = {}
    documented: set[str] = set()
    with open(TABLE, encoding="utf-8") as lines:
        for line in lines:
            if not line.strip() or line.startswith("#"):
                continue
            old, sign, new = line.strip().split(maxsplit=2)
            module, _, listed = old.partition(":")
            if not listed:
                modules[module] = new
                if sign == "==":
                    documented.add(module)
                continue
            if sign == "=>":
                adapted.setdefault(module, []).append((listed, new))
                continue
            if "." in listed or "(" in listed:
                members.setdefault(module, {})[listed] = new
                continue
            for name in listed.split(","):
                target = f"= {new}" if sign == "=" else new if ":" in new else f"{new}:{name}"
                names.setdefault(module, {})[name] = target
    return modules, names, members, adapted, documented


MOVED_MODULES, MOVED_NAMES, RENAMED_MEMBERS, _ADAPTED, _DOCUMENTED = _read_table()
_PARENTS = {module.rpartition(".")[0] for module in MOVED_MODULES}
_CHANGED = {*MOVED_NAMES, *RENAMED_MEMBERS, *_ADAPTED}


def warn(old: str, new: str | None) -> None:
    """Issue a ``DeprecationWarning`` for the first caller outside of the import system."""
    frame = sys._getframe(2)
    while frame.f_back and _is_internal(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    advice = f"use {new}" if new else "it has no replacement"
    warnings.warn_explicit(
        f"{old} is deprecated in fedfleet; {advice}",
        DeprecationWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        module=frame.f_globals.get("__name__", "<unknown>"),
        registry=frame.f_globals.setdefault("__warningregistry__", {}),
    )


def _is_internal(module: str) -> bool:
    return module == "abc" or f"{module}.".startswith((f"{__name__}.", "importlib."))


def _resolve(module: str, name: str) -> Any:
    """The value of a name in ``MOVED_NAMES``."""
    target = MOVED_NAMES[module][name]
    if target.startswith("= "):
        import ast

        warn(f"{module}.{name}", None)
        return ast.literal_eval(target[2:])
    new_module, _, new_name = target.partition(":")
    value = operator.attrgetter(new_name)(importlib.import_module(new_module))
    replacement: str | None = f"{new_module}.{new_name}"
    if new_module.endswith(".deprecated"):  # an adapter's docstring ends with "Use ``replacement``."
        replacement = (value.__doc__ or "").partition("Use ``")[2].partition("``")[0] or None
    warn(f"{module}.{name}", replacement)
    return value


_REPLACED: dict[tuple[str, str], list[Any]] = {}
"""The values that assignments through an old module have replaced, by that module and the name."""


class _MovedModule(ModuleType):
    """Forwards reads and assignments to the module's new path."""

    def __getattr__(self, name: str) -> Any:
        old, moved = self.__name__, MOVED_NAMES.get(self.__name__, {})
        if name in moved:
            return _resolve(old, name)
        if f"{old}.{name}" in MOVED_MODULES:
            return importlib.import_module(f"{old}.{name}")
        if old in MOVED_MODULES:
            new = importlib.import_module(MOVED_MODULES[old])
            if name == "__all__":
                return sorted({*getattr(new, name, (key for key in vars(new) if not key.startswith("_"))), *moved})
            if not name.startswith("__") and hasattr(new, name):
                return getattr(new, name)
        raise AttributeError(f"module {old!r} has no attribute {name!r}")

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("__") or f"{self.__name__}.{name}" in MOVED_MODULES:
            super().__setattr__(name, value)
        else:
            new = importlib.import_module(MOVED_MODULES[self.__name__])
            if name in vars(new):
                _REPLACED.setdefault((self.__name__, name), []).append(vars(new)[name])
            setattr(new, name, value)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        """Call the parent package's old function of the same name, which importing this module has shadowed."""
        package, _, name = self.__name__.rpartition(".")
        if name not in MOVED_NAMES.get(package, ()):
            raise TypeError("'module' object is not callable")
        return _resolve(package, name)(*arguments, **options)

    def __delattr__(self, name: str) -> None:
        """Undo the last assignment, if any: pytest ends a patch by deleting a name that is not in ``__dict__``."""
        new = importlib.import_module(MOVED_MODULES[self.__name__])
        if replaced := _REPLACED.get((self.__name__, name)):
            setattr(new, name, replaced.pop())
        else:
            delattr(new, name)


class _MovedModuleLoader:
    """Loads a module path that no longer exists."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _MovedModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        if new := MOVED_MODULES.get(module.__name__):
            importlib.import_module(new)
            if module.__name__ not in _DOCUMENTED:
                warn(module.__name__, None if new.endswith(".deprecated") else new)

    def get_code(self, fullname: str) -> CodeType | None:
        """The new module's code, for ``python -m``."""
        from importlib.util import find_spec

        spec = find_spec(MOVED_MODULES[fullname])
        assert spec
        assert isinstance(spec.loader, SourceFileLoader)
        return spec.loader.get_code(spec.name)


class _MovedNamesLoader(SourceFileLoader):
    """Loads a module that still exists, and adds the lookup of the names that it lost."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        if self.name in _ADAPTED:
            from fl.system.deprecation import _deprecated_calls

            _deprecated_calls.install(module, _ADAPTED[self.name], warn)
        if self.name in RENAMED_MEMBERS:
            from fl.system.deprecation import deprecated_members

            deprecated_members.install(module, RENAMED_MEMBERS[self.name], warn)
        _add_lookup(vars(module))


def _add_lookup(namespace: dict[str, Any]) -> None:
    """Make the names and submodules that a module has lost its attributes. Top-level packages call this themselves."""
    module, own = namespace["__name__"], namespace.get("__getattr__")

    def look_up(name: str) -> Any:
        if name in MOVED_NAMES.get(module, ()):
            return _resolve(module, name)
        is_moved = f"{module}.{name}" in MOVED_MODULES
        if own:
            try:
                return own(name)
            except AttributeError:
                if not is_moved:
                    raise
        if is_moved:  # importing one of its siblings used to bind it
            return importlib.import_module(f"{module}.{name}")
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    namespace["__getattr__"] = look_up


class Finder:
    """The entry of ``sys.meta_path``."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See ``importlib.abc.MetaPathFinder``."""
        if "." not in fullname or not (fullname in MOVED_MODULES or fullname in _CHANGED or fullname in _PARENTS):
            return None
        own_path = None if path is None else list(path)[:1]  # any further directory is the user's
        spec = PathFinder.find_spec(fullname, own_path, target)
        if spec is None or spec.origin is None:  # without an origin, it is a directory that an upgrade left behind
            loader: Any = _MovedModuleLoader()
            return ModuleSpec(fullname, loader, is_package=fullname in _PARENTS)
        if (fullname in _CHANGED or fullname in _PARENTS) and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _MovedNamesLoader(fullname, spec.origin)
        return spec
