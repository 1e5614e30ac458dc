"""Refuses a module whose file was edited after its import, because Python would still run the old code.

A reload, or IPython's autoreload, which may patch single functions, settles that. Comments and layout do not count.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import sys
import warnings
import weakref
from collections.abc import Iterable, Iterator, Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

from fl.errors import ConfigError


@dataclasses.dataclass(frozen=True, slots=True)
class _Sighting:
    """A module at the start of an earlier simulation."""

    spec: object
    """Each reload creates another."""
    syntax: str
    functions: frozenset[CodeType]


_sightings: weakref.WeakKeyDictionary[ModuleType, _Sighting] = weakref.WeakKeyDictionary()


def check(paths: Mapping[str, Path]) -> None:
    """Compare the imported ones among some modules with their files.

    Raises:
        ConfigError: If one has changed since its import.
    """
    for name, path in paths.items():
        module = sys.modules.get(name)
        if module and module.__dict__.get("__file__") == str(path) and _is_outdated(module, path):
            raise ConfigError(
                f"the code of {name} changed after it was imported, and Python would still run the old code",
                hint="restart Python, or use importlib.reload",
                code="conflict",
            )


def _is_outdated(module: ModuleType, path: Path) -> bool:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has shown them
            tree = ast.parse(path.read_bytes())
            compiled = compile(tree, str(path), "exec", dont_inherit=True)
    except (SyntaxError, ValueError):  # so it is not what was imported
        return True
    functions = frozenset(code for code in _functions(vars(module).values()) if code.co_filename == str(path))
    now = _Sighting(module.__spec__, ast.dump(tree), functions)
    before = _sightings.get(module)
    if before and before.spec is now.spec:
        is_outdated = before.syntax != now.syntax and before.functions == now.functions
    else:
        is_outdated = type(module.__loader__) is SourceFileLoader and _has_other_function(functions, compiled)
    if not is_outdated:
        _sightings[module] = now
    return is_outdated


def _has_other_function(functions: Iterable[CodeType], compiled: CodeType) -> bool:
    """Whether the file defines a function otherwise. A reload leaves the deleted ones, so those do not count."""
    defined: dict[str, list[object]] = {}
    waiting = [compiled]
    for code in waiting:
        defined.setdefault(code.co_qualname, []).append(_content(code))
        waiting += filter(inspect.iscode, code.co_consts)
    return any(_content(code) not in defined[code.co_qualname] for code in functions if code.co_qualname in defined)


def _content(code: CodeType) -> object:
    """Return the names and constants. The instructions differ if IPython has compiled the function on its own."""
    constants = [_content(constant) if inspect.iscode(constant) else constant for constant in code.co_consts]
    return code.co_names, [constant for constant in constants if constant == constant]  # NaN


def _functions(values: Iterable[object], *, is_nested: bool = False) -> Iterator[CodeType]:
    for value in list(values):
        if type(value) is FunctionType:
            yield value.__code__
        elif issubclass(type(value), type) and not is_nested:
            yield from _functions(vars(value).values(), is_nested=True)
