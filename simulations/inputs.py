"""Digests of the code and data of a simulation, which reveal a stale result and sites with identical data.

The configuration in a journal only names the task and its data. ``inputs.json`` next to it has their digests from the
start of the run, and they are compared whenever the journal is reused.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import hashlib
import inspect
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

from fl.errors import ConfigError, JournalError
from fl.journal.event_log import EVENTS
from fl.projects import manifest, plugins
from fl.projects.script import Command
from fl.queries.evaluation import SelfEvaluating
from fl.runfile.population import site_paths
from fl.system.files import write_atomic
from fl.tasks.base import Task
from fl.tasks.data import fingerprints
from fl.tasks.registry import naming
from fl.tasks.registry.naming import MEMORY
from fl.tasks.user_code import outline
from simulations import imported_code, site_data
from simulations.engine import isolation
from simulations.engine.imports import imports_of, local_modules, module_file
from simulations.scenario import Scenario
from simulations.site_data import digest

FILE = "inputs.json"

MAX_READ_BYTES = 64 << 20
"""Beyond this many bytes of a path, a file is represented by its size and modification time."""

SUBJECTS = {
    "task": "the task's code",
    "task_modules": "the task's code",
    "object": "the task's code",
    "project": "the task's code",
    "strategy": "the strategy's code",
    "strategy_modules": "the strategy's code",
    "files": "the data",
    "script_files": "the data",
    "datasets": "the data",
    "held": "the data",
    "initial_model": "the initial model",
    "sites": "the number of sites",
    "noise": "the argument noise",
}

FILES_AT_END = "files_at_end"
"""The digest ``files`` with those that the task has added, such as a cache beside its data."""

_Files = dict[str, tuple[int, object]]
"""By relative path, a file's size and its digest or modification time."""


@dataclasses.dataclass(frozen=True, slots=True)
class Inputs:
    """A run's digests by key of ``SUBJECTS``, the warnings that computing them gave, and what was read for them."""

    digests: Mapping[str, str]
    warnings: tuple[str, ...]
    reading: site_data.Reading
    files: _DataFiles

    @classmethod
    def of(cls, scenario: Scenario, task: Task, search_path: Path | None, *, noise: bool = True) -> Inputs:
        """Compute the digests, without changing the task's state.

        Raises:
            ConfigError: If the sites have the same data, or the code has changed since it was imported.
        """
        config = scenario.config
        population = scenario.population
        digests = {"noise": str(noise or not config.privacy)}
        if held := getattr(task, "_held_data", None):  # also where the datasets cannot be read in a fork
            digests["held"] = _held_digest(held)
        if config.task["name"].startswith(MEMORY):
            digests["object"] = _object_digest(task)
        if population.is_numbered and not naming.site_names(task):
            digests["sites"] = str(population.sites)
        if config.run.initial_model and (model := Path(config.run.initial_model)).exists():
            digests["initial_model"] = _path_digest(_files_below(model))
        if config.code and search_path and not config.task["name"].startswith(MEMORY):
            digests["project"] = _project_digest(plugins.task_files(config.task["name"], search_path, config.code))
        if ":" in (strategy := config.strategy["name"]):
            module = plugins.import_module(strategy, "strategy", search_path, ConfigError)
            if isinstance(found := getattr(module, strategy.partition(":")[2], None), type):
                digests["strategy"], digests["strategy_modules"] = _code_digests(found)
        reading = site_data.Reading()
        warnings = []
        if is_custom := bool(outline.custom_classes(task)):
            digests["task"], digests["task_modules"] = _code_digests(type(task))
            with isolation.of_run(scenario.run_config(), search_path, task):
                reading = site_data.read(scenario, task)
                warnings = site_data.check(reading, scenario)
            if sets := [(site, it.stored) for site, it in reading.sites.items()]:
                digests["datasets"] = digest(sets)
        files = _DataFiles.of(scenario, task)  # after the readers, which may have written their caches
        digests[files.key] = files.digest()
        if not is_custom:
            warnings += _check_site_files(scenario, task, files)
        return cls(digests, tuple(dict.fromkeys(warnings)), reading, files)

    def record(self, directory: Path) -> None:
        """Store the digests in a journal."""
        _write(directory, self.digests)

    def record_added_files(self, directory: Path, scenario: Scenario, task: Task) -> None:
        """After a run, store a second digest of the data if files were only added, which the task may have done."""
        files = _DataFiles.of(scenario, task)
        if files != self.files and files.includes(self.files) and (stored := _stored(directory)):
            _write(directory, stored | {FILES_AT_END: files.digest()})

    def changes(self, directory: Path) -> list[str] | None:
        """Return the inputs that differ from those of a journal's rounds; ``None`` if that is unknown."""
        stored = _stored(directory)
        if stored is None:
            return None
        if stored.get(FILES_AT_END) == self.digests[self.files.key]:
            stored.pop(self.files.key, None)
        return list({SUBJECTS[key]: 0 for key, value in self.digests.items() if stored.get(key, value) != value})

    def check_journal(self, directory: Path) -> list[str]:
        """Return a warning if it is unknown whether a journal's rounds were computed from these inputs.

        Raises:
            JournalError: If they were not.
        """
        changed = self.changes(directory)
        hint = "use a new directory, or delete this one, to run it again"
        if changed:
            what = f"{' and '.join(changed)} changed since this run started"
            raise JournalError(f"the stored result in {directory} is stale: {what}", hint=hint)
        if changed is None and "object" in self.digests:  # only the digests tell two tasks in memory apart
            raise JournalError(f"{directory} may hold the run of another task, because it has no {FILE}", hint=hint)
        if changed is None:
            return ["the journal has no digests of its code and data, so its stored result may be stale"]
        return []


def _stored(directory: Path) -> dict[str, str] | None:
    try:
        return dict(json.loads((directory / FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def _write(directory: Path, digests: Mapping[str, str]) -> None:
    write_atomic(directory / FILE, json.dumps(digests, indent=2, sort_keys=True) + "\n")


# ---- data ----


@dataclasses.dataclass(frozen=True, slots=True)
class _DataFiles:
    """The files of each site's directory, and those of the task's paths and the fleet."""

    by_site: Mapping[str, _Files]
    others: list[_Files]
    key: str
    """Their key in ``SUBJECTS``."""

    @classmethod
    def of(cls, scenario: Scenario, task: Task) -> _DataFiles:
        population = scenario.population
        folders = site_paths(Path(population.data)) if population.data else {}
        by_site = {site: _files_below(path) for site, path in folders.items() if site in (population.include or [site])}
        paths = [value for field in dataclasses.fields(task) if isinstance(value := getattr(task, field.name), Path)]
        is_script = isinstance(task, Command)  # its only path is its project, which a journal has a copy of
        paths = ([] if is_script else paths) + ([Path(population.fleet)] if population.fleet else [])
        return cls(by_site, list(map(_files_below, paths)), "script_files" if is_script else "files")

    def site_digests(self) -> dict[str, str]:
        return {site: _path_digest(files) for site, files in self.by_site.items()}

    def digest(self) -> str:
        return digest([self.site_digests(), *map(_path_digest, self.others)])

    def includes(self, earlier: _DataFiles) -> bool:
        if self.by_site.keys() != earlier.by_site.keys():
            return False
        pairs = zip([*earlier.by_site.values(), *earlier.others], [*self.by_site.values(), *self.others], strict=True)
        return all(before.items() <= now.items() for before, now in pairs)


def _check_site_files(scenario: Scenario, task: Task, files: _DataFiles) -> list[str]:
    """Compare the sites of a script or a built-in task, whose data is their directory."""
    if isinstance(task, Command) and "site" in task.placeholders:  # it may select its data by that name
        return []
    population = scenario.population
    if isinstance(task, Command) and "data" not in task.placeholders:
        if len(files.by_site or population.include or ()) == 1 or (population.is_numbered and population.sites == 1):
            return []
        problem = "all simulated sites would run the same command, and so read the same data"
        raise ConfigError(problem, hint="use {data} or {site} in task.arguments", code="conflict", key="task.arguments")
    return site_data.check_copies(files.site_digests(), "check population.data", is_certain=True)


def _path_digest(files: _Files) -> str:
    return digest((name, *stamp) for name, stamp in files.items())


def _files_below(root: Path) -> _Files:
    """Describe a file, or a directory without its hidden entries and journals."""
    paths = [root]
    found: _Files = {}
    left_bytes = MAX_READ_BYTES
    seen = set[str]()
    for folder, folders, files in os.walk(root, followlinks=True):
        if EVENTS in files or (real := os.path.realpath(folder)) in seen:
            folders.clear()
            continue
        seen.add(real)
        folders[:] = sorted(name for name in folders if not name.startswith((".", "__")))
        paths += [Path(folder, name) for name in sorted(files) if not name.startswith(".")]
    for path in filter(os.path.isfile, paths):
        with contextlib.suppress(OSError):  # the run reports a file that it needs and cannot read
            status = path.stat()
            left_bytes -= status.st_size
            content = hashlib.sha256(path.read_bytes()).digest() if left_bytes >= 0 else status.st_mtime_ns
            found[str(path.relative_to(root))] = status.st_size, content
    return found


def _held_digest(data: Any) -> str:
    from fl.tasks.inline.examples import dataset_of

    if isinstance(data, dict):
        return digest((name, _held_digest(data[name])) for name in sorted(data))
    with contextlib.suppress(Exception):  # the site reports it
        sampler = getattr(data, "sampler", None)
        settings = [getattr(data, name, None) for name in ("batch_size", "drop_last", "collate_fn")]
        settings += [type(sampler), type(getattr(data, "batch_sampler", None))]
        drawn = fingerprints.digest([getattr(sampler, name, None) for name in ("indices", "weights", "num_samples")])
        return digest([_values_digest(settings), drawn, site_data.dataset_digest(dataset_of(data))])
    return ""


# ---- code ----


def _project_digest(files: Mapping[str, bytes]) -> str:
    """Digest the files of ``[code]``. A task that opens one by a relative path gets the working directory's."""
    project = manifest.of_files(files)
    if project is None:
        return ""
    versions = {(path, files[path]) for path in project.files}
    for path in filter(os.path.isfile, project.resources):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            versions.add((path, file.read(len(files[path]) + 1)))
    return digest(sorted((path, hashlib.sha256(content).digest()) for path, content in versions))


def _code_digests(cls: type) -> tuple[str, str]:
    """Digest the source files behind a class, and those of its definitions that a notebook or script holds.

    The first digest follows only import statements, and the second covers every module that may be imported. A journal
    may have only the first, so neither may change.
    """
    paths: dict[str, Path] = {}
    definitions = list(outline.definitions([cls]))
    sources: dict[str, bytes] = {}
    for name in {definition.__module__ for definition in definitions} - {"__main__"}:
        if file := getattr(sys.modules.get(name), "__file__", None):
            root = Path(file).parents[name.count(".") + file.endswith("__init__.py")]
            _add_sources(root, name, sources)
            paths |= local_modules(root, [name], skipped=outline.OWN_PACKAGES)
    on_disk = digest(sorted(sources.items()))
    all_on_disk = digest((name, paths[name].read_bytes()) for name in sorted(paths))
    imported_code.check(paths)
    is_built = hasattr(cls, "_held_data")  # by from_datasets, whose arguments no file determines
    in_memory = (definition for definition in definitions if is_built or definition.__module__ not in sources)
    parts = [part for definition in in_memory for part in _content(definition)]
    return digest([on_disk, on_disk, *parts]), digest([all_on_disk, all_on_disk])


def _object_digest(task: Task) -> str:
    """Digest the arguments and the initial model of a task that no module defines."""
    parts = [_values_digest([getattr(task, name, None) for name in inspect.signature(type(task)).parameters])]
    if not isinstance(task, SelfEvaluating):
        import torch

        from fl.tasks.runtime.determinism import deterministic

        with contextlib.suppress(Exception), deterministic(0, torch.device("cpu"), 1):  # the site reports it
            parts.append(re.sub(r" at 0x\w+", "", repr(model := task.model())))
            parts.append(fingerprints.digest([model.state_dict()]))
    return digest(parts)


def _values_digest(values: list[Any]) -> str:
    return digest((_name(it), *_content(it)) for it in [*values, *outline.definitions(values)])


def _name(value: Any) -> str:
    """Identify a class or function, which may belong to a library."""
    try:
        return str(value.__qualname__)
    except Exception:  # the placeholder of MONAI's optional_import raises ImportError for every attribute
        return type(value).__qualname__


def _add_sources(root: Path, module: str, sources: dict[str, bytes]) -> None:
    """Add a module, and the modules below the same directory that it imports."""
    path = module_file(root, module)
    if path is None or module in sources or module.partition(".")[0] in outline.OWN_PACKAGES:
        return
    with contextlib.suppress(OSError, ValueError):
        sources[module] = path.read_bytes()
        for name in imports_of(sources[module], path.relative_to(root)):
            _add_sources(root, name, sources)


def _content(value: Any) -> Iterator[object]:
    """Yield the instructions and constants of a definition, without its position in a file or cell."""
    parts: Iterable[Any] = ()
    if isinstance(value, CodeType):
        yield value.co_code, value.co_names
        parts = value.co_consts
    elif inspect.isfunction(value):
        read = [*outline.referenced(value), *(value.__defaults__ or ())]
        parts = (value.__code__, value.__kwdefaults__, *read)
    elif isinstance(value, type):
        parts = [part for pair in vars(value).items() if not pair[0].startswith("__") for part in pair]
    elif isinstance(value, argparse.Namespace | SimpleNamespace):
        parts = vars(value).values()
    elif dataclasses.is_dataclass(value):
        parts = [repr(it) for it in getattr(value, "__dict__", {}).values() if isinstance(it, str | int | float)]
    elif isinstance(value, frozenset | set):
        yield sorted(repr(list(_content(part))) for part in value)
    elif isinstance(value, str | bytes | int | float | tuple | list | dict):
        with contextlib.suppress(TypeError, ValueError):  # only plain data: a cache of tensors is not code
            yield json.dumps(value) if value or not isinstance(value, list | dict) else ""
    for part in parts:
        yield from (_name(part),) if callable(part) else filter(None, _content(part))
