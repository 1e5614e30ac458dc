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
import io
import json
import os
import re
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

from fl.config import plugins
from fl.config._project import manifest
from fl.config._project.script import Command
from fl.data import data_warnings
from fl.errors import ConfigError
from fl.journal.event_log import EVENTS
from fl.queries.evaluation import SelfEvaluating
from fl.report.formatting import names
from fl.system.files import write_atomic
from fl.tasks._user_code import _outline
from fl.tasks.base import Task
from fl.tasks.data import fingerprints
from fl.tasks.data._loading import loaders
from fl.tasks.interface.site import use_site
from fl.tasks.registry import _naming
from fl.tasks.registry._naming import MEMORY
from simulations.engine import _isolation
from simulations.engine._imports import imports_of, local_modules, module_file
from simulations.engine.process import FORK_IS_UNSAFE, _fork_obstacle, is_fork_safe, run_in_child
from simulations.scenario import Scenario
from simulations.world.population import site_paths

FILE = "inputs.json"

MAX_SITES, MAX_EXAMPLES = 16, 256
"""A custom task's datasets are read at this many sites; of one that loads examples one by one, this many are read."""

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
    "datasets": "the data",
    "held": "the data",
    "initial_model": "the initial model",
    "sites": "the number of sites",
    "noise": "the argument noise",
}

_first_sources: weakref.WeakKeyDictionary[type, tuple[str, str]] = weakref.WeakKeyDictionary()


@dataclasses.dataclass(frozen=True, slots=True)
class Inputs:
    """A run's digests by key of ``SUBJECTS``, and the warnings that computing them gave."""

    digests: Mapping[str, str]
    warnings: tuple[str, ...]

    @classmethod
    def of(cls, scenario: Scenario, task: Task, search_path: Path | None, *, noise: bool = True) -> Inputs:
        """Compute the digests, without changing the task's state."""
        config, population, warnings = scenario.config, scenario.population, list[str]()
        folders = site_paths(Path(population.data)) if population.data else {}
        by_site = {site: _path_digest(path) for site, path in folders.items() if site in (population.include or [site])}
        paths = [value for field in dataclasses.fields(task) if isinstance(value := getattr(task, field.name), Path)]
        paths += [Path(population.fleet)] if population.fleet else []
        digests = {"files": _digest([by_site, *map(_path_digest, paths)]), "noise": str(noise or not config.privacy)}
        if held := getattr(task, "_held_data", None):  # also where the datasets cannot be read in a fork
            digests["held"] = _held_digest(held)
        if config.task["name"].startswith(MEMORY):
            digests["object"] = _object_digest(task)
        if population.is_numbered and not _naming.site_names(task):
            digests["sites"] = str(population.sites)
        if config.run.initial_model and (model := Path(config.run.initial_model)).exists():
            digests["initial_model"] = _path_digest(model)
        if config.code and search_path and not config.task["name"].startswith(MEMORY):
            digests["project"] = _project_digest(plugins._task_files(config.task["name"], search_path, config.code))
        if ":" in (strategy := config.strategy["name"]):
            module = plugins.import_module(strategy, "strategy", search_path, ConfigError)
            if isinstance(found := getattr(module, strategy.partition(":")[2], None), type):
                digests["strategy"], digests["strategy_modules"] = _code_digests(found, warnings)
        fix = "check population.data"
        if _outline.custom_classes(task):
            digests["task"], digests["task_modules"] = _code_digests(type(task), warnings)
            with _isolation.of_run(scenario.run_config(), search_path):
                reading = _read_datasets(scenario, task)
            datasets = reading.digests
            warnings += reading.warnings
            fix = "use the argument site in train_data"
            if reading.cache:
                fix = f"simulated sites share {reading.cache}, unlike deployed ones, so cache by site.id, and {fix}"
            digests |= {"datasets": _digest(datasets.items())} if datasets else {}
            by_site = {site: trained for site, (trained, _) in datasets.items() if trained}
            if leaking := [site for site, (_, tested) in datasets.items() if tested in by_site.values()]:
                warnings.append(
                    f"the evaluation set of {names(leaking, 3)} is identical to a training set, so the metrics are "
                    "those of training data; return held-out examples from evaluation_data"
                )
        if isinstance(task, Command) and task.placeholders.isdisjoint(("data", "site")):
            warnings.append("all simulated sites run the same command, and so read the same data; use {data} in it")
        first_with: dict[str, str] = {}
        copies = [site for site, digest in by_site.items() if first_with.setdefault(digest, site) != site]
        if copies and not population.examples:  # sampled sites may coincide
            same = [site for site, digest in by_site.items() if digest == by_site[copies[0]]]
            warnings.append(f"{names(same, 3)} have identical training data; {fix}")
        return cls(digests, tuple(dict.fromkeys(warnings)))

    def record(self, directory: Path) -> None:
        """Store the digests in a journal."""
        write_atomic(directory / FILE, json.dumps(self.digests, indent=2, sort_keys=True) + "\n")

    def changes(self, directory: Path) -> list[str]:
        """Return a warning if a journal's rounds were computed from other inputs, or if that is unknown."""
        try:
            stored = dict(json.loads((directory / FILE).read_bytes()))
        except (OSError, ValueError, TypeError):
            return ["the journal has no digests of its code and data, so its stored result may be stale"]
        changed = list({SUBJECTS[key]: 0 for key, digest in self.digests.items() if stored.get(key, digest) != digest})
        what = f"{' and '.join(changed)} changed since this run started"
        return [f"the stored result is stale: {what}; use a new directory to run it again"] if changed else []


def _digest(parts: Iterable[object]) -> str:
    return hashlib.sha256(repr(list(parts)).encode()).hexdigest()


# ---- data ----


def _path_digest(root: Path) -> str:
    """Digest a file, or a directory without its hidden entries and journals."""
    paths, parts, left_bytes, seen = [root], list[object](), MAX_READ_BYTES, set[str]()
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
            parts.append((str(path.relative_to(root)), status.st_size, content))
    return _digest(parts)


@dataclasses.dataclass(slots=True)
class _Reading:
    """Each site's digests of its training and evaluation sets, the loaders' warnings, and a variable that changed."""

    digests: dict[str, tuple[str, str]] = dataclasses.field(default_factory=dict)
    warnings: list[str] = dataclasses.field(default_factory=list)
    cache: str | None = None


def _read_datasets(scenario: Scenario, task: Task) -> _Reading:
    """Read the first sites' data. That may change the task's state, so use a fork, or else undo the changes."""
    if isinstance(task, SelfEvaluating) or _fork_obstacle() == FORK_IS_UNSAFE:
        return _Reading()
    from fl.tasks._user_code.snapshots.walk import Snapshot
    from simulations.engine.equivalence import WRITERS
    from simulations.engine.executors import TRIAL_COPIES_BYTES

    writes_files = _outline.of_task(task, "train_data", "evaluation_data").attributes & WRITERS
    if writes_files and not _isolation.has_directories():  # the run would find the files of this check
        return _Reading()
    with _isolation.trial(task):
        if is_fork_safe():
            try:
                return run_in_child(lambda: _read_here(scenario, task))
            except (EOFError, OSError, AssertionError):
                if is_fork_safe():  # no deadlock: the task ended the child, or this process may not have one
                    return _Reading()
        state = Snapshot(task, "task", copies_bytes=TRIAL_COPIES_BYTES)
        if state.iterator:  # its position could not be restored
            return _Reading()
        reading = _read_here(scenario, task)
        try:
            state.restore()
        except ConfigError:
            name = state.changed(thorough=True)
            reading.warnings.append(f"the check of the sites' data has changed {name}; let the readers change a copy")
        return reading


def _read_here(scenario: Scenario, task: Task) -> _Reading:
    import torch

    from fl.tasks.runtime.determinism import deterministic
    from simulations.engine._variables import Variables
    from simulations.engine.flower.seeding import preserve_global_state

    reading = _Reading()
    with (
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()),
        data_warnings.collect(),
        preserve_global_state(),
        deterministic(0, torch.device("cpu"), cpu_threads=1),
    ):
        population = scenario.create_population(task)
        variables = Variables(task)
        for name in population.names[:MAX_SITES]:
            with contextlib.suppress(Exception), use_site(site := population.site(name)):  # the site reports it
                data = loaders.read(task, site)
                reading.warnings += loaders.warnings_of(task, data)
                reading.digests[name] = _dataset_digest(data), _dataset_digest(loaders.read(task, site, "evaluation"))
    reading.cache = variables.changed() or variables.grown_cache()
    return reading


def _held_digest(data: Any) -> str:
    from fl.tasks._inline.examples import dataset_of

    if isinstance(data, dict):
        return _digest((name, _held_digest(data[name])) for name in sorted(data))
    with contextlib.suppress(Exception):  # the site reports it
        sampler = getattr(data, "sampler", None)
        settings = [getattr(data, name, None) for name in ("batch_size", "drop_last", "collate_fn")]
        settings += [type(sampler), type(getattr(data, "batch_sampler", None))]
        drawn = fingerprints._digest([getattr(sampler, name, None) for name in ("indices", "weights", "num_samples")])
        return _digest([_values_digest(settings), drawn, _dataset_digest(dataset_of(data))])
    return ""


def _dataset_digest(dataset: Any) -> str:
    import torch
    from torch.utils.data import Subset, TensorDataset

    from fl.tasks.runtime.determinism import deterministic

    if not (size := len(dataset)):
        return ""
    if type(dataset) is Subset and type(dataset.dataset) is TensorDataset:
        dataset = TensorDataset(*dataset.dataset[torch.as_tensor(dataset.indices)])
    if type(dataset) is TensorDataset:
        return fingerprints._digest(dataset)
    with deterministic(0, torch.device("cpu"), cpu_threads=1):  # the same random transforms for every dataset
        indices = range(0, size, -(-size // MAX_EXAMPLES))
        return _digest([size, *(fingerprints._digest([dataset[index]]) for index in indices)])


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
    return _digest(sorted((path, hashlib.sha256(content).digest()) for path, content in versions))


def _code_digests(cls: type, warnings: list[str]) -> tuple[str, str]:
    """Digest the source files behind a class, and those of its definitions that a notebook or script holds.

    The first digest follows only import statements, and the second covers every module that may be imported. A journal
    may have only the first, so neither may change.
    """
    paths: dict[str, Path] = {}
    definitions = list(_outline.definitions([cls]))
    sources: dict[str, bytes] = {}
    for name in {definition.__module__ for definition in definitions} - {"__main__"}:
        if file := getattr(sys.modules.get(name), "__file__", None):
            root = Path(file).parents[name.count(".") + file.endswith("__init__.py")]
            _add_sources(root, name, sources)
            paths |= local_modules(root, [name], skipped=_outline.OWN_PACKAGES)
    on_disk = _digest(sorted(sources.items()))
    all_on_disk = _digest((name, paths[name].read_bytes()) for name in sorted(paths))
    imported, all_imported = _first_sources.setdefault(cls, (on_disk, all_on_disk))
    if all_imported != all_on_disk:
        warnings.append(
            f"the code of {cls.__module__}:{cls.__name__} changed after it was imported, and Python still runs the old "
            "code; restart Python, or use importlib.reload"
        )
    is_built = hasattr(cls, "_held_data")  # by from_datasets, whose arguments no file determines
    in_memory = (definition for definition in definitions if is_built or definition.__module__ not in sources)
    parts = [part for definition in in_memory for part in _content(definition)]
    return _digest([imported, on_disk, *parts]), _digest([all_imported, all_on_disk])


def _object_digest(task: Task) -> str:
    """Digest the arguments and the initial model of a task that no module defines."""
    parts = [_values_digest([getattr(task, name, None) for name in inspect.signature(type(task)).parameters])]
    if not isinstance(task, SelfEvaluating):
        import torch

        from fl.tasks.runtime.determinism import deterministic

        with contextlib.suppress(Exception), deterministic(0, torch.device("cpu"), 1):  # the site reports it
            parts.append(re.sub(r" at 0x\w+", "", repr(model := task.model())))
            parts.append(fingerprints._digest([model.state_dict()]))
    return _digest(parts)


def _values_digest(values: list[Any]) -> str:
    return _digest((_name(it), *_content(it)) for it in [*values, *_outline.definitions(values)])


def _name(value: Any) -> str:
    """Identify a class or function, which may belong to a library."""
    try:
        return str(value.__qualname__)
    except Exception:  # the placeholder of MONAI's optional_import raises ImportError for every attribute
        return type(value).__qualname__


def _add_sources(root: Path, module: str, sources: dict[str, bytes]) -> None:
    """Add a module, and the modules below the same directory that it imports."""
    path = module_file(root, module)
    if path is None or module in sources or module.partition(".")[0] in _outline.OWN_PACKAGES:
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
        read = [*_outline.referenced(value), *(value.__defaults__ or ())]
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
