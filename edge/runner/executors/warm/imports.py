"""Observes a task's imports, to find those that its zygote can preload without changing a result.

One of the app's own modules *offends* if its import fails, seeds a global generator, creates a generator, starts a
thread or uses the GPU. Each new process imports it again, with the own modules that may depend on it. Libraries
are still preloaded, unless the app prepares their import: with an environment variable, a path, or a seed that they
may draw from.
"""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import threading
import traceback
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

from edge.runner.executors.warm import import_seeds, limits
from edge.runner.task.app_directory import import_roots
from fl.system.machine import random_state

IGNORED_VARIABLES = ("PYTHON", "CUBLAS_", "CUDA_", "PL_", "TOKENIZERS_PARALLELISM")
"""Prefixes of the variables that scripts often set, and that are not read at import."""


class Imports:
    """An entry of ``sys.meta_path`` for the life of a task's process.

    Args:
        directory: The unpacked app.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory.absolute()
        roots = import_roots(self._directory)
        self._packages = {path.name.removesuffix(".py") for root in roots for path in root.glob("*")}
        self._known = set(sys.modules)
        self._environment = dict(os.environ)
        self._path = {*sys.path, *map(str, roots)}
        self._outer_states: random_state.States | None = None
        """The generators before the outermost own module that is being imported."""
        self._at_seed: tuple[set[str], dict[str, str]] | None = None
        """The modules and the seeded generators' digests before the first library that follows a seed."""
        self._unprepared: set[str] | None = None
        """The modules from before the app prepared an import, if it has."""
        self._independent: set[str] = set()
        """The own modules that were complete before any offence, and drew no numbers."""
        self.source = ""
        """The source of the own modules so far."""
        self.offence = ""
        """The first offence, for the log."""
        self.script_seeds: random_state.States = {}
        """The generators that the import of the task or ClientApp has seeded, with their states afterwards."""
        self.late_seeder = ""
        """An own module that has seeded a generator when one of the app's functions imported it."""
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Give an own module an observing loader, and leave all others to the next finder."""
        if not self._is_own(name):
            if path is None and self.source and self._unprepared is None:
                self._note_library()
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec and type(spec.loader) is SourceFileLoader and Path(spec.loader.path).is_relative_to(self._directory):
            spec.loader = _Loader(spec.loader, self)
        return spec

    def take_preloadable(self) -> list[str]:
        """Return the modules since the last call that a zygote can import, in a safe order."""
        if len(sys.modules) == len(self._known):
            return []
        names = [name for name in list(sys.modules) if name not in self._known]
        self._known.update(names)
        unprepared = self._known if self._unprepared is None else self._unprepared
        if self.offence:
            return [name for name in names if name in unprepared and self._is_independent(name)]
        return sorted(names, key=lambda name: name not in unprepared)

    @contextlib.contextmanager
    def observing(self, name: str, path: Path) -> Iterator[None]:
        """Observe the execution of an own module."""
        if not self.source:
            preloaded = (getattr(sys.modules.get(own), "__file__", None) for own in self._known if self._is_own(own))
            self.source = "\n".join(Path(file).read_text(errors="replace") for file in preloaded if file)
        self.source += "\n" + path.read_text(errors="replace")
        before = random_state.capture()
        thread_count = threading.active_count()
        had_gpu = limits.holds_gpu(os.getpid())
        is_outermost = self._outer_states is None
        if is_outermost:
            self._outer_states = before
        try:
            yield
        except BaseException:
            self._offend(name, "its import fails")
            raise
        finally:
            if is_outermost:
                self._outer_states = None
        after = random_state.capture()
        seeded = {generator: after[generator] for generator in import_seeds.reseeded(before, after)}
        if seeded:
            self._offend(name, "it seeds a global random generator")
        elif threading.active_count() > thread_count:
            self._offend(name, "it starts threads when it is imported")
        elif not had_gpu and limits.holds_gpu(os.getpid()):
            self._offend(name, "it uses the GPU when it is imported")
        elif not self.offence and random_state.module_generators(self._directory):
            self._offend(name, "it holds a random generator")
        if not self.offence and import_seeds.digests(before) == import_seeds.digests(after):
            self._independent.add(name)
        if is_outermost:
            self._finish(name, after, seeded)

    def _finish(self, name: str, after: random_state.States, seeded: random_state.States) -> None:
        if self._at_seed:
            modules, digests = self._at_seed
            self._at_seed = None
            if not digests.items() <= import_seeds.digests(after).items():
                self._unprepared = modules
        callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe()))
        if not any(self._is_own(str(caller)) for caller in callers):
            self.script_seeds = {generator: after[generator] for generator in (*self.script_seeds, *seeded)}
            gc.freeze()  # so that the collection after each request skips the libraries
        elif seeded:
            self.late_seeder = name

    def _note_library(self) -> None:
        if self._is_prepared():
            self._unprepared = set(sys.modules)
        elif self._outer_states is not None and self._at_seed is None:
            states = random_state.capture(with_torch="torch" in self._outer_states)
            if seeded := import_seeds.reseeded(self._outer_states, states):
                self._at_seed = set(sys.modules), import_seeds.digests({name: states[name] for name in seeded})

    def _is_prepared(self) -> bool:
        """Libraries change the environment and the path too, so only a change that the source mentions counts."""
        if "sys.path" in self.source and not self._path.issuperset(sys.path):
            return True
        changed = {name for name, _ in os.environ.items() ^ self._environment.items()}
        relevant = [name for name in changed if not name.startswith(IGNORED_VARIABLES)]
        return any(name in self.source or "dotenv" in self.source for name in relevant)

    def _offend(self, name: str, reason: str) -> None:
        self.offence = self.offence or f"the module {name} cannot be preloaded: {reason}"

    def _is_own(self, name: str) -> bool:
        return name.partition(".")[0] in self._packages

    def _is_independent(self, name: str) -> bool:
        if not self._is_own(name):
            return True
        return name in self._independent and self._is_independent(name.rpartition(".")[0])


class _Loader(SourceFileLoader):
    def __init__(self, plain: SourceFileLoader, imports: Imports) -> None:
        super().__init__(plain.name, plain.path)
        self._plain = plain
        self._imports = imports

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__
        module.__loader__ = module.__spec__.loader = self._plain
        with self._imports.observing(self.name, Path(self.path)):
            self._plain.exec_module(module)
