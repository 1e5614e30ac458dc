"""Imports custom tasks and strategies: classes that a run file names by import path, as ``my_module:MyClass``.

The module is either installed or in the run file's directory. In the second case it is copied into the run's journal,
so that the run can be resumed from any directory.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

from fl.errors import ConfigError, FLError, InputError
from fl.projects import collection, import_path, limits, manifest
from fl.projects.section import CodeSection

T = TypeVar("T")

MODULES_DIRECTORY = "app"
"""The journal's subdirectory for copies of the run file's modules."""

SIGNATURE_SUFFIX = limits.SIGNATURE_SUFFIX
"""Ending of the file next to a module or package that holds its signature."""


def import_module(path: str, what: str, search_path: Path | None, error: type[InputError]) -> ModuleType:
    """Import the module of an import path.

    Args:
        path: ``package.module:Class``.
        what: ``task`` or ``strategy``, for messages.
        search_path: A directory to search before installed packages; it stays on ``sys.path``.
        error: The exception class to raise.

    Raises:
        InputError: ``error``, if the import fails. An ``FLError`` that the module raises is passed on unchanged.
    """
    name = path.partition(":")[0]
    if search_path:
        import_path.put_first(search_path.resolve(), name.partition(".")[0], error)
    try:
        return importlib.import_module(name)
    except FLError:
        raise
    except Exception as err:  # a researcher's module may raise anything while it is imported
        reason = str(err) if isinstance(err, ImportError) else f"{type(err).__name__}: {err}"
        where = f"is {name}.py in {search_path}?" if search_path else f"is {name} on the import path?"
        missing = isinstance(err, ModuleNotFoundError) and err.name == name
        raise error(f"cannot import the {what} {path}: {reason}", hint=where if missing else None) from err


def find_class(
    path: str, base: type[T], what: str, *, search_path: Path | None = None, error: type[InputError]
) -> type[T]:
    """Import a class, and check that it is concrete, and a dataclass if it has options.

    Args:
        path: ``package.module:Class``.
        base: The required base class.
        what: ``task`` or ``strategy``, for messages.
        search_path: A directory to search before installed packages.
        error: The exception class to raise.

    Raises:
        InputError: ``error``, if the class cannot be used.
    """
    module = import_module(path, what, search_path, error)
    module_name, _, class_name = path.partition(":")
    cls = getattr(module, class_name, None)
    if not (isinstance(cls, type) and issubclass(cls, base)):
        names = [
            name
            for name, value in vars(module).items()
            if isinstance(value, type) and issubclass(value, base) and value.__module__ == module_name
        ]
        raise error(
            f"{path} is not a class derived from {base.__module__.rpartition('.')[0]}.{base.__name__}",
            hint=f"the module has {', '.join(f'{module_name}:{name}' for name in names)}" if names else None,
        )
    if inspect.isabstract(cls):
        abstract_methods = sorted(getattr(cls, "__abstractmethods__", ()))
        raise error(f"the {what} {path} does not implement {', '.join(abstract_methods)}")
    if _has_options(cls) and "__dataclass_fields__" not in cls.__dict__:
        raise error(f"the {what} {path} has options but is not a dataclass", hint="add @dataclass(frozen=True)")
    return cls


def module_files(
    name: str, directory: Path | None, *, code: CodeSection | None = None, is_sent: bool = True
) -> dict[str, bytes]:
    """Read the files of a custom task: its project, or else the top-level module or package of its import path.

    Args:
        name: The task's import path.
        directory: The run file's directory, or a journal's copy.
        code: The run file's ``[code]``. The copy of a project does not need it.
        is_sent: Whether the files are for real sites. If not, and ``code`` is empty as by default, a project that
            could not be sent is read as the task's own module or package.

    Raises:
        ConfigError: If there is no such module in the directory, or the project cannot be sent.
    """
    files = task_files(name, directory, code, is_sent=is_sent)
    if directory is not None and not files:
        package = name.partition(":")[0].partition(".")[0]
        is_in_source = bool(local_module_files(name, directory / manifest.SOURCE_DIRECTORY))
        hint = "to send it from src/, add the line [code] at the end of the run file" if is_in_source else None
        raise ConfigError(f"task.name is {name!r}, but there is no {package}.py in {directory}", hint=hint)
    return files


def task_files(
    name: str, directory: Path | None, code: CodeSection | None = None, *, is_sent: bool = False
) -> dict[str, bytes]:
    """As ``module_files``, but empty for a task that is built in or installed."""
    if directory is None or ":" not in name:
        return {}
    return read_project(name, directory, code, is_sent=is_sent) or local_module_files(name, directory)


def read_project(name: str, directory: Path, code: CodeSection | None, *, is_sent: bool) -> dict[str, bytes]:
    """Read a task's project; empty if it has none. See ``module_files``."""
    try:
        return collection.read(name, directory, code) or {}
    except ConfigError:
        if is_sent or code != CodeSection() or not local_module_files(name, directory):
            raise
        return {}


def local_module_files(name: str, directory: Path | None) -> dict[str, bytes]:
    """Read the top-level module or package of an import path, and its signature; empty if not in ``directory``."""
    package = name.partition(":")[0].partition(".")[0]
    if directory is None or ":" not in name:
        return {}
    module, signature = directory / f"{package}.py", directory / f"{package}{SIGNATURE_SUFFIX}"
    paths = [module] if module.is_file() else sorted((directory / package).rglob("*.py"))
    if paths and signature.is_file():
        paths.append(signature)
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


def write_files(files: Mapping[str, bytes], directory: Path) -> None:
    """Write the files to a directory, creating it if needed."""
    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def _has_options(cls: type[Any]) -> bool:
    """Return whether a class declares its own fields, not counting class variables."""
    return any(
        not str(hint).startswith(("ClassVar", "typing.ClassVar")) for hint in inspect.get_annotations(cls).values()
    )
