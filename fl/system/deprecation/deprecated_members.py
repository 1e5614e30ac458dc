"""Keeps the old names of renamed methods, attributes and parameters working, with a ``DeprecationWarning``.

The import hook of ``fl.system.deprecation`` calls ``install`` for each module that has such entries in
``fl/deprecated.txt``. A subclass that overrides a method under its old name is still called under the new one.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

Warn = Callable[[str, str], None]
"""Issues the warning, given the old and the new name."""


def install(module: ModuleType, renamed: Mapping[str, str], warn: Warn) -> None:
    """Add the old names to a module's classes and functions.

    Args:
        module: The module, just executed.
        renamed: The new name for each ``Class.member``, ``function(parameter)`` or ``Class.method(parameter)``.
        warn: Called at each use of an old name.
    """
    parameters: dict[str, dict[str, str]] = {}
    for old, new in renamed.items():
        path, _, parameter = old.removesuffix(")").partition("(")
        if parameter:
            parameters.setdefault(path, {})[parameter] = new
    for path, names in parameters.items():
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        function = inspect.getattr_static(owner, name)
        if isinstance(function, classmethod | staticmethod):
            setattr(owner, name, type(function)(_accepting(function.__func__, names, warn)))
        else:
            setattr(owner, name, _accepting(function, names, warn))
    for old, new in renamed.items():
        if "(" not in old:
            class_name, _, name = old.partition(".")
            _rename_member(getattr(module, class_name), name, new, warn)


def _accepting(function: Callable[..., Any], names: Mapping[str, str], warn: Warn) -> Callable[..., Any]:
    """Wrap a function so that it also accepts the old names of its keyword arguments."""

    def translated(options: dict[str, Any]) -> dict[str, Any]:
        for old in names.keys() & options.keys():
            warn(f"the parameter {old} of {function.__qualname__}", names[old])
            options[names[old]] = options.pop(old)
        return options

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        return function(*arguments, **(options and translated(options)))

    @functools.wraps(function)
    async def call_async(*arguments: Any, **options: Any) -> Any:
        return await call(*arguments, **options)

    wrapper = call_async if inspect.iscoroutinefunction(function) else call
    vars(wrapper)["old_parameters"] = {**getattr(function, "old_parameters", {}), **names}
    return wrapper


class _Alias(property):
    """A property that forwards a member's old name to its new one."""

    def __init__(self, owner: type, old: str, new: str, warn: Warn) -> None:
        super().__init__()
        self.owner, self.new = owner, new
        self.warn = functools.partial(warn, f"{owner.__name__}.{old}", new)

    def __get__(self, instance: Any, cls: type | None = None) -> Any:
        self.warn()
        member = inspect.getattr_static(self.owner, self.new, None)
        if hasattr(member, "__get__"):
            # Bind the owner's own member: looking it up on the instance would make ``super().old()`` recurse.
            return member.__get__(instance, cls)
        return getattr(cls if instance is None else instance, self.new)

    def __set__(self, instance: object, value: object) -> None:
        self.warn()
        setattr(instance, self.new, value)


def _rename_member(base: type, old: str, new: str, warn: Warn) -> None:
    """Make ``old`` an alias of ``new`` in a class and in its present and future subclasses."""

    def adapt(cls: type) -> None:
        nearest = next((vars(parent) for parent in cls.__mro__ if {old, new} & vars(parent).keys()), None)
        if nearest and new not in nearest and not isinstance(nearest[old], _Alias):
            warn(f"overriding {base.__name__}.{old}", new)
            setattr(cls, new, nearest[old])
        elif old not in vars(cls) and (cls is base or new in vars(cls)):
            setattr(cls, old, _Alias(cls, old, new, warn))
        subclasses: list[type] = cls.__subclasses__()
        for subclass in subclasses:
            adapt(subclass)

    previous = vars(base).get("__init_subclass__")

    def init_subclass(cls: Any, /, **options: Any) -> None:
        (previous.__get__(None, cls) if previous else super(base, cls).__init_subclass__)(**options)  # type: ignore[arg-type]
        adapt(cls)

    adapt(base)
    base.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment]
