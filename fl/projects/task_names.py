"""Checks that sites can import a custom task's module, although fedfleet's own packages are installed there."""

from __future__ import annotations

from pathlib import Path

from fl.errors import ConfigError
from fl.system.user_packages import module_file


def check_task_name(task: str, directory: Path) -> None:
    """Raise a ``ConfigError`` if the task's module has the name of a package that every site has already imported."""
    package = _package_of(task)
    if package not in ("edge", "fl"):
        return
    file = module_file(str(directory), package)
    if package == "fl" and not file:
        return  # the import path of one of fedfleet's classes
    culprit = file.removesuffix("__init__.py") or f"the module {package}"
    raise ConfigError(
        f"task.name is {task!r}, but sites would import fedfleet's package {package} instead of {culprit}",
        hint=f"rename it, for example to {package}_task, and change task.name",
        key="task.name",
    )


def hidden_task_warning(task: str, directory: Path) -> str:
    """Return a warning if the task is in a directory that fedfleet's package hides, unless it is installed editable."""
    package = _package_of(task)
    if package not in ("server", "simulations"):
        return ""
    if not (directory / package).is_dir() or module_file(str(directory), package):
        return ""
    return f"sites may import fedfleet's package {package} instead of {directory / package}; rename the directory"


def _package_of(task: str) -> str:
    return task.partition(":")[0].partition(".")[0] if ":" in task else ""
