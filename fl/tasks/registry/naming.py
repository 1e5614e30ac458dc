"""Converts between a task object and its ``[task]`` table, and refuses to deploy a task that holds data."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import inspect
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config import load, task_specs, to_dict
from fl.errors import TaskError
from fl.projects import plugins
from fl.projects.section import CodeSection
from fl.system.current_task import command_line
from fl.tasks.base import Task
from fl.tasks.user_code.outline import of_source

MEMORY = "__memory__"
"""The module in the name of a task that only this process and its forks can find."""

_held: dict[str, Task | type[Task]] = {}


def reference(task: Task | type[Task], *, portable: bool) -> tuple[dict[str, Any], Path | None]:
    """Return the ``[task]`` table of a task or its class, and the directory that contains its module.

    A task that cannot be imported gets a name that is the same in every process, so that its run can be resumed. The
    name stands for the task that was given last.

    Raises:
        TaskError: If it is no task; with ``portable``, also if it holds data or is not in a module.
    """
    cls = task if isinstance(task, type) else type(task)
    if not issubclass(cls, Task):
        raise TaskError(f"{cls.__name__} is not a task", hint="make one with fl.Task.from_datasets(model=…, train=…)")
    if inspect.isabstract(cls):
        raise TaskError(f"the task {cls.__name__} does not implement {', '.join(sorted(cls.__abstractmethods__))}")
    options, is_complete = ({}, True) if isinstance(task, type) else _options(task, absolute=not portable)
    if portable and isinstance(task, Task):
        check_deployable(task)
    for name, spec in task_specs.TASKS.items():
        if spec.path == f"{cls.__module__}:{cls.__qualname__}":
            return {"name": name, **options}, None
    wanted = cls if is_complete and not hasattr(cls, "_held_data") else task
    for module in (cls.__module__, *(sys.modules if portable else ())):
        variables = getattr(sys.modules.get(module), "__dict__", {})
        variable = next((name for name, value in variables.items() if value is wanted), None)
        if variable and (file := variables.get("__file__")) and module not in ("__main__", "__mp_main__"):
            root = Path(file).resolve().parents[module.count(".") + file.endswith("__init__.py")]
            return {"name": f"{module}:{variable}", **options}, root
    if portable:
        raise TaskError(
            "sites cannot import a task that is defined in a notebook, the main script or a function",
            hint="assign it to a variable in a file such as my_task.py, and use: from my_task import task",
            code="task_not_importable",
        )
    _held[name := f"{MEMORY}:{cls.__name__}"] = task
    return {"name": name, **options}, None


def find(name: str, options: Mapping[str, Any], search_path: Path | None) -> Task | None:
    """Create the task if ``module:variable`` names a task object, or was made by ``reference``.

    Raises:
        ConfigError, TaskError: If an option is invalid, or the task cannot be imported.
    """
    module, _, variable = name.partition(":")
    found: Any
    if module != MEMORY:
        found = getattr(plugins.import_module(name, "task", search_path, TaskError), variable, None)
    elif (found := _held.get(name)) is None:
        raise TaskError(
            "the run's task existed only in the Python process that simulated it",
            hint="pass the task and the run's directory to fl.simulate again, or define the task in a module",
        )
    elif isinstance(found, type):
        found = load(found, options, table="task")
        options = {}
    if not isinstance(found, Task):
        return None
    if module != MEMORY and hasattr(cls := type(found), "_held_data"):
        # A site stores the path of a task's class with its personalised model, and this class has no other name.
        cls.__module__, cls.__qualname__, cls.__name__ = module, variable, variable
    current = _options(found, absolute=True)[0]
    changed = {key: value for key, value in options.items() if key not in current or current[key] != value}
    return found.with_options(changed) if changed else found


def site_names(task: Task | type[Task]) -> tuple[str, ...]:
    """Return the sorted names of the sites whose data a task holds separately; usually none."""
    return getattr(task, "_held_sites", ())


def holds_data(task: Task) -> bool:
    """Whether a task was given data instead of the code that reads it."""
    fields = [field for field in dataclasses.fields(task) if field.init and not callable(field.default_factory)]
    values = [value for field in fields if (value := getattr(task, field.name)) is not field.default]
    return bool(getattr(task, "_held_data", None)) or any(map(_is_data, values))


def check_deployable(task: Task) -> None:
    """Raise a ``TaskError`` if a task holds data."""
    if holds_data(task):
        raise not_deployable()


def check_module(name: str, directory: Path | None, *, code: CodeSection | None = None) -> None:
    """As ``check_deployable``, for the user's own module before it is sent. Never call it on an upload."""
    files, task = plugins.task_files(name, directory, code), None
    is_built = any(b"from_datasets" in content for content in files.values())
    if (is_built or of_source(name, files).may_hold_data) and importlib.util.find_spec("torch"):
        with command_line.hidden(), contextlib.suppress(TaskError):  # its libraries may be installed only at the sites
            task = find(name, {}, directory)
    if task is None:
        check_source(name, files)
    else:
        check_deployable(task)


def check_source(name: str, files: Mapping[str, bytes]) -> None:
    """Raise a ``TaskError`` unless a task's source shows, without an import, that the task holds no data."""
    outline = of_source(name, files)
    if outline.holds_data:
        raise not_deployable()
    if outline.may_hold_data:
        raise TaskError(
            f"the task {name} may hold its data in memory, and was not imported to check that",
            hint="give from_datasets train=lambda site: read(site.data_dir), and the same for evaluation; "
            "for a task class, name the class and put its options in [task]",
            code="task_holds_data",
        )


def not_deployable() -> TaskError:
    """Return the error for an attempt to send a task that holds data to real sites."""
    return TaskError(
        "the task holds its data in memory, so it can only be simulated",
        hint='in a module, read each site\'s own data: train=lambda site: torch.load(site.data_dir / "train.pt")',
        public=True,
        code="task_holds_data",
    )


def _is_data(value: Any) -> bool:
    if isinstance(value, Mapping | list | tuple):
        return any(map(_is_data, value.values() if isinstance(value, Mapping) else value))
    return any(cls.__name__ in ("Dataset", "DataLoader", "DataFrame") for cls in type(value).__mro__)


def _is_plain(value: Any) -> bool:
    if isinstance(value, Mapping):
        return all(isinstance(key, str) and _is_plain(item) for key, item in value.items())
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return all(_is_plain(getattr(value, field.name)) for field in dataclasses.fields(value))
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, str | int | float | Path)


def _options(task: Task, *, absolute: bool) -> tuple[dict[str, Any], bool]:
    """Return the options that differ from their defaults, and whether they suffice to create the task again."""
    fields, options = dataclasses.fields(task), dict[str, Any]()
    # A handwritten __init__ takes arguments that are not options.
    is_complete = inspect.signature(type(task)).parameters.keys() == {field.name for field in fields if field.init}
    for field in (field for field in fields if field.init):
        value = getattr(task, field.name)
        default = field.default_factory() if callable(field.default_factory) else field.default
        if isinstance(value, Path) and absolute:
            options[field.name] = value.absolute()
        elif value is None or not _is_plain(value):  # a table can express neither
            is_complete &= value is default
        elif not _is_plain(default) or value != default:
            options[field.name] = value
    return to_dict(dataclasses.make_dataclass("Options", options)(**options)), is_complete
