"""Creates the task that a run file names: a built-in one, or a custom class or object by its import path.

The other modules here also start from a ``[task]`` table: they write one, compare two, or list the columns of one.
"""

from __future__ import annotations

import dataclasses
import importlib
import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config import key_matching, keys_of, load, task_specs, unknown
from fl.config.key_matching import closest
from fl.errors import ConfigError, TaskError
from fl.projects import plugins, script
from fl.tasks.base import Task
from fl.tasks.registry import naming, unsupported
from fl.tasks.weights import adapters, sent_base

BUILT_IN = {name: spec.path for name, spec in task_specs.TASKS.items()}

_SCRIPT = "fl.tasks.script.task:Script"

ANALYSES = tuple(task_specs.ANALYSES)
"""The built-in tasks that are fitted from sums; see ``fl.analyses``."""


def create(name: str, options: Mapping[str, Any], *, search_path: Path | str | None = None) -> Task:
    """Create a task from its name and options.

    Args:
        name: A built-in name, ``package.module:Class``, ``package.module:variable`` for a task object, or a script.
        options: The other keys of the ``[task]`` table.
        search_path: A directory to search first for the module, such as the run file's. It stays on ``sys.path``, and
            relative paths in the options are resolved against it.

    Raises:
        ConfigError: If the name or an option is unknown, or a value is invalid.
        TaskError: If the class cannot be imported, or is not a complete task.
    """
    search_path = None if search_path is None else Path(search_path)
    name = script.normalised({"name": name})["name"]
    if script.is_script(name):
        script_type: Any = import_class(_SCRIPT)
        created: Task = script_type.create(name, options, search_path)
        return created
    if name in BUILT_IN:
        cls = import_class(BUILT_IN[name])
    elif ":" in name:
        if (found := naming.find(name, options, search_path)) is not None:
            return _resolve_paths(found, search_path) if search_path else found
        base: type[Any] = Task  # mypy rejects an abstract class as type[T]
        cls = plugins.find_class(name, base, "task", search_path=search_path, error=TaskError)
    else:
        error = unknown("task", name, BUILT_IN)
        more = "" if closest(name, BUILT_IN) else "; a custom task is written as my_module:MyTask"
        raise ConfigError(error.message, hint=f"{error.hint}{more}")
    if adapters.is_built_in_text({"name": name}):
        unsupported.check_text_columns(options)
    if name in ANALYSES:
        unsupported.check_keys(name, options, [field.name for field in dataclasses.fields(cls)])
    with key_matching.suggesting(lambda: [*keys_of(cls, "task"), *key_matching.SYNONYMS], {}):
        task = load(cls, options, table="task")
    return _resolve_paths(task, search_path) if search_path else task


def available() -> dict[str, str]:
    """Return a one-line description of each built-in task, by name."""
    return {
        name: (inspect.getdoc(import_class(path)) or "").split("\n", 1)[0] for name, path in sorted(BUILT_IN.items())
    }


def import_class(path: str) -> type[Task]:
    module, _, attribute = path.partition(":")
    cls: type[Task] = getattr(importlib.import_module(module), attribute)
    return cls


def _resolve_paths(task: Task, directory: Path) -> Task:
    paths = {
        field.name: directory / value
        for field in dataclasses.fields(task)
        if field.init and isinstance(value := getattr(task, field.name), Path) and not sent_base.is_reference(value)
    }
    return dataclasses.replace(task, **paths) if paths else task
