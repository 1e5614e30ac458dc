"""Removes what a request has added to a copy of a project, because a new pod would not find it there.

A loaded process, a new process and a simulated site then give the same model, even if ``fit`` resumes from its own
checkpoint. What an import, a reader or ``Task.model`` has written stays for as long as the process does: a new pod
would write it again, and the loaded data may still read it.
"""

from __future__ import annotations

import contextlib
import contextvars
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from fl.system.files.trees import remove_tree

_request: contextvars.ContextVar[tuple[Path, set[str]] | None] = contextvars.ContextVar("scratch", default=None)
"""The copy, and the paths that outlast the request."""

_is_loading = contextvars.ContextVar("is loading", default=False)


@contextlib.contextmanager
def request(root: Path | None) -> Iterator[None]:
    """Remove the paths that the block adds below a copy, except those of ``loading``. ``None`` is no copy."""
    if root is None:
        yield
        return
    lasting = paths_below(root)
    num_modules = len(sys.modules)
    token = _request.set((root, lasting))
    try:
        yield
    finally:
        _request.reset(token)
        added = paths_below(root) - lasting
        if added and _has_imported(root, num_modules):  # which may create its directory for checkpoints only once
            added = {path for path in added if not os.path.isdir(path)}
        remove(added)


@contextlib.contextmanager
def loading() -> Iterator[None]:
    """Let the paths that the block adds outlast the request."""
    current = None if _is_loading.get() else _request.get()
    before = paths_below(current[0]) if current else set()
    token = _is_loading.set(True)
    try:
        yield
    finally:
        _is_loading.reset(token)
        if current:
            current[1].update(paths_below(current[0]) - before)


def is_loading() -> bool:
    """Return whether this thread is reading data or building a model."""
    return _is_loading.get()


def paths_below(root: Path) -> set[str]:
    """Return all paths below a directory, without bytecode. Links are not followed."""
    paths = set()
    folders = [str(root)]
    for folder in folders:
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                if entry.name == "__pycache__":
                    continue
                paths.add(entry.path)
                if entry.is_dir(follow_symlinks=False):
                    folders.append(entry.path)
    return paths


def remove(paths: Iterable[str]) -> None:
    """Remove files, links and whole directories."""
    for path in map(Path, sorted(paths)):
        with contextlib.suppress(OSError):  # it has gone with its directory
            if path.is_dir():
                remove_tree(path)
            else:
                path.unlink()


def _has_imported(root: Path, num_modules: int) -> bool:
    """Return whether a module of the project was imported since there were so many modules."""
    files = (getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())[num_modules:])
    return any(isinstance(file, str) and Path(file).is_relative_to(root) for file in files)
