"""Keeps a script that a task imports inside a method from changing the request's seeds and threads.

Its top level runs only once in a process, so a result would otherwise depend on the request in which that happens.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from fl.tasks.user_code import code, seeds


class _Finder:
    """Takes the place of ``PathFinder`` for the outermost import of the user's code in one thread."""

    def __init__(self, package: str) -> None:
        self._package = package
        self.thread = threading.get_ident()
        self._is_importing = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        package = name.partition(".")[0]
        is_known = package in code.OWN_PACKAGES or package in sys.stdlib_module_names
        if is_known or self._is_importing or threading.get_ident() != self.thread:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or type(loader := spec.loader) is not SourceFileLoader:
            return spec

        def execute(module: ModuleType) -> None:
            del vars(loader)["exec_module"]
            self._is_importing = True
            try:
                with seeds.unchanged(), _same_threads():
                    loader.exec_module(module)
            finally:
                self._is_importing = False

        if package == self._package or "-packages" not in loader.path:
            vars(loader)["exec_module"] = execute
        return spec


@contextlib.contextmanager
def _same_threads() -> Iterator[None]:
    torch = sys.modules.get("torch")
    threads = torch.get_num_threads() if torch else 0
    yield
    if torch and torch.get_num_threads() != threads:
        torch.set_num_threads(threads)


@contextlib.contextmanager
def isolated(task: object) -> Iterator[None]:
    """Restore the global generators and torch's threads after each import of the user's code in the block."""
    if any(isinstance(other, _Finder) and other.thread == threading.get_ident() for other in sys.meta_path):
        yield
        return
    finder = _Finder(type(task).__module__.partition(".")[0])
    finders = sys.meta_path
    finders.insert(finders.index(PathFinder) if PathFinder in finders else len(finders), finder)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):
            sys.meta_path.remove(finder)
