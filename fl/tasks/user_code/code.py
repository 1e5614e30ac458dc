"""Finds the user's classes, functions and values that a task's code refers to."""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any

OWN_PACKAGES = ("fl", "simulations", "server", "edge")


def names_in(code: CodeType) -> Iterator[str]:
    """Yield the global names and attributes that a function uses, including its nested functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)


def referenced(function: FunctionType) -> Iterator[Any]:
    """Yield the values that a function reads from its module, from other custom modules, and from its closure."""
    names = list(dict.fromkeys(names_in(function.__code__)))
    for value in (function.__globals__[name] for name in names if name in function.__globals__):
        yield value
        if inspect.ismodule(value) and is_custom(value.__name__):
            yield from (vars(value)[name] for name in names if name in vars(value))
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # not assigned yet
            yield cell.cell_contents


def definitions(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield the classes and functions outside of libraries that are reachable from some, in a fixed order."""
    waiting, seen = list(roots), set[int]()
    for value in waiting:
        if isinstance(value, property | functools.cached_property | classmethod | staticmethod | functools.partial):
            waiting += [getattr(value, name, None) for name in ("fget", "func", "__func__")]
        elif callable(value) and id(value) not in seen:
            seen.add(id(value))
            waiting.append(inspect.getattr_static(value, "__wrapped__", None))
            if isinstance(value, type | FunctionType) and is_custom(value.__module__):
                yield value
                waiting += [*vars(value).values(), *value.__bases__] if isinstance(value, type) else referenced(value)


def is_built_in(method: Any) -> bool:
    """Whether ``Task`` or a built-in task defines a method."""
    return str(getattr(method, "__module__", "")).startswith(("fl.tasks.base", "fl.tasks.builtin."))


def is_custom(module: str | None) -> bool:
    if not module or module.partition(".")[0] in (*OWN_PACKAGES, *sys.stdlib_module_names):
        return False
    return module == "__main__" or "-packages" not in (getattr(sys.modules.get(module), "__file__", None) or "")


def uses_own(cls: type, method: str) -> bool:
    """Whether the rest of a user's class refers to one of its methods."""
    members = [pair for base in cls.__mro__ for pair in vars(base).items()]
    own = list(definitions(member for name, member in members if name == method))
    others = [member for name, member in members if name != method]
    functions = filter(inspect.isfunction, [*(getattr(it, "__func__", it) for it in others), *definitions(others)])
    return any(
        method in names_in(it.__code__)
        for it in functions
        if it not in own and str(it.__module__).partition(".")[0] not in OWN_PACKAGES
    )
