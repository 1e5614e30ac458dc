"""Turn what a program passes to ``simulate`` into a scenario and a journal directory."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config import read_toml
from fl.errors import ConfigError
from fl.runfile import RunConfig
from fl.runfile.raw_tables import overridden, plain
from fl.system.text import counted
from fl.tasks.base import Task
from fl.tasks.registry.naming import reference, site_names
from simulations import sources
from simulations.scenario import Scenario

DEFAULT_SITES = 3


def load(what: object, changes: Mapping[str, Any], search_path: Path | None) -> tuple[Scenario, Path]:
    """Return the scenario of a path, a dictionary or a task with dotted keys changed, and its code's directory."""
    what = {"task": what} if _is_task(what) else what
    if isinstance(what, str | os.PathLike):
        if sources.is_app(name := os.fspath(what)):
            raise ConfigError(f"{name} is a Flower app", hint="use fl.simulate_app")
        if not name.endswith(".toml"):
            source = sources.find(name)
            base = search_path or source.directory
            return source.scenario.changed(plain(changes)).with_resolved_paths(base), base
        what, search_path = read_toml(Path(name)), search_path or Path(name).resolve().parent
    if not isinstance(what, Mapping):
        name = f"the class {what.__name__}" if isinstance(what, type) else f"an object of type {type(what).__name__}"
        raise ConfigError(
            f"cannot simulate {name}: expected a task, a run file's path, a dictionary of its tables or a Scenario",
            hint="fl.Task.from_datasets(model=..., train=...) makes a task from a model and data",
        )
    tables, base, names = dict(what), search_path or Path.cwd(), tuple[str, ...]()
    if is_object := _is_task(tables.get("task")):
        names = site_names(tables["task"])
        tables["task"], code = reference(tables["task"], portable=False)
        search_path = search_path or code
    tables = overridden(RunConfig, plain(tables), plain(changes))
    if is_object and isinstance(population := tables.setdefault("population", {}), dict):
        if not population.keys() & {"data", "fleet", "column"}:
            population.setdefault("sites", len(names) or DEFAULT_SITES)
        if names and (sites := population.get("sites", len(names))) != len(names):
            raise ConfigError(
                f"sites is {sites!r}, but the task holds the data of {counted(len(names), 'site')}",
                hint="leave sites out, or give the task one dataset to split",
                key="population.sites",
            )
    return Scenario.from_dict(tables).with_resolved_paths(base), search_path or base


def temporary_directory() -> Path:
    """Return the path for a journal that is deleted when this process exits."""
    parent, owner = tempfile.mkdtemp(prefix="fl-simulation-"), os.getpid()
    atexit.register(lambda: shutil.rmtree(parent, ignore_errors=True) if os.getpid() == owner else None)
    return Path(parent, "run")


def _is_task(what: object) -> bool:
    return isinstance(what, Task) or (isinstance(what, type) and issubclass(what, Task))
