"""Keeps removed members and earlier signatures working: the lines with ``=>`` in ``fl/deprecated.txt``.

An adapter is imported on its first use, so that programs which use the current interface never load it.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import operator
import os
from collections.abc import Callable, Iterable, Sequence
from types import ModuleType
from typing import Any

Warn = Callable[[str, str | None], None]
Function = Callable[..., Any]


def install(module: ModuleType, lines: Iterable[tuple[str, str]], warn: Warn) -> None:
    """Apply a module's lines, given as their left and right sides. A later line sees a call before an earlier one."""
    for old, new in lines:
        path, is_call, _ = old.partition("(")
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        setattr(owner, name, OldCall(getattr(owner, name), new, warn).wrap() if is_call else OldMember(path, new, warn))


def load(target: str) -> Any:
    """Import ``module:name``."""
    module, _, name = target.partition(":")
    return operator.attrgetter(name)(importlib.import_module(module))


class OldMember:
    """Forwards a removed member to its adapter: a function, a property or a constant."""

    def __init__(self, name: str, target: str, warn: Warn) -> None:
        self._name, self.target, self._warn = name, target, warn

    def __get__(self, instance: object, cls: type | None = None) -> Any:
        adapter = self._use()
        return adapter.__get__(instance, cls) if hasattr(adapter, "__get__") else adapter

    def __set__(self, instance: object, value: object) -> None:
        self._use().__set__(instance, value)

    def _use(self) -> Any:
        adapter = load(self.target)
        self._warn(self._name, (adapter.__doc__ or "").partition("Use ``")[2].partition("``")[0] or None)
        return adapter


class OldCall:
    """Recognises and translates the calls of one earlier signature of a function."""

    def __init__(self, function: Function, rule: str, warn: Warn) -> None:
        self.function, self._warn = function, warn
        action, _, conditions = rule.partition(" if ")
        parameters = inspect.signature(function).parameters.values()
        self._names = [parameter.name for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD]
        self.skipped = action.removeprefix("skip ").split(",") if action.startswith("skip ") else []
        self.adapter = "" if self.skipped else action
        pairs = (condition.split(":") for condition in conditions.split())
        self._conditions = [(self._names.index(name), kind) for name, kind in pairs]

    def wrap(self) -> Function:
        """Return a function that accepts both signatures."""

        @functools.wraps(self.function)
        def call(*arguments: Any, **options: Any) -> Any:
            for place, kind in self._conditions:
                if place < len(arguments) and _is_of_kind(arguments[place], kind):
                    return self._translate(arguments, options)
            try:
                return self.function(*arguments, **options)
            except TypeError:
                if not self._fits_only_adapter(arguments, options):
                    raise
            return self._translate(arguments, options)

        @functools.wraps(self.function)
        async def call_async(*arguments: Any, **options: Any) -> Any:
            return await call(*arguments, **options)

        wrapper = call_async if inspect.iscoroutinefunction(self.function) else call
        vars(wrapper)["old_calls"] = (*getattr(self.function, "old_calls", ()), self)
        return wrapper

    def _fits_only_adapter(self, arguments: Sequence[Any], options: dict[str, Any]) -> bool:
        if not self.adapter or _binds(self.function, arguments, options):
            return False
        return _binds(load(self.adapter), (self.function, *arguments), options)

    def _translate(self, arguments: Sequence[Any], options: dict[str, Any]) -> Any:
        self._warn(f"this signature of {self.function.__qualname__}", f"its parameters ({', '.join(self._names)})")
        if self.adapter:
            return load(self.adapter)(self.function, *arguments, **options)
        names = [name for name in self._names if name not in self.skipped]
        return self.function(**dict(zip(names[: len(arguments)], arguments, strict=True)), **options)


def _binds(function: Function, arguments: Sequence[Any], options: dict[str, Any]) -> bool:
    try:
        inspect.signature(function).bind(*arguments, **options)
    except TypeError:
        return False
    return True


def _is_of_kind(value: object, kind: str) -> bool:
    if isinstance(value, os.PathLike):
        return kind == "Path" or (kind == "directory" and os.path.isdir(value))
    if isinstance(value, dict) and kind.startswith("dict["):
        return any(kind == f"dict[{type(item).__name__}]" for item in value.values())
    return kind == type(value).__name__ or (isinstance(value, str) and kind == repr(value))
