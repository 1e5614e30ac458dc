"""Keeps a user's ``server/``, ``edge/`` and ``simulations/`` importable beside fedfleet's packages of those names.

Python prefers an installed package to a directory without ``__init__.py``. Each of the packages therefore appends such
directories to its ``__path__``, after its own.

``pkgutil.extend_path`` would search the current ``sys.path``, which has uploaded code at sites and at the centre. This
module searches ``sys.path`` as it was when ``fl`` was first imported, which fedfleet's processes do before they load
such code, and the project that the user simulates.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import warnings
from collections.abc import MutableSequence

_INSTALLED = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
_UNPACKED_BUNDLE = r"/(apps/[0-9a-f]{64}|apps/[^/]+\.[0-9a-f]{8}|_app)(/|$)"
"""Where a site, Flower and the centre unpack a bundle. It is on ``sys.path`` before ``fl`` is imported in
``flwr-clientapp``, and in a process that an app spawns."""


def _resolved(entries: list[str]) -> list[str]:
    roots = []
    for entry in entries:
        with contextlib.suppress(OSError, TypeError):  # the working directory was deleted, or the entry is no path
            roots.append(os.path.realpath(entry))
    return roots


_roots = _resolved(sys.path)
_search_paths: dict[str, MutableSequence[str]] = {}
"""The ``__path__`` of each package that has been imported."""


def extend_path(package: str, search_path: MutableSequence[str]) -> None:
    """Append the user's directories to a package's ``__path__``."""
    _search_paths[package] = search_path
    for root in _roots:
        _append(package, root)


def add_project(directory: os.PathLike[str] | str) -> None:
    """Also search the directory of a task that the user runs on this machine. Never call it for an upload."""
    root = os.path.realpath(directory)
    if root in _roots:
        return
    _roots.append(root)
    for package in _search_paths:
        _append(package, root)
    if "simulations" in _search_paths:
        warn_if_hidden("simulations", [root])


def warn_if_hidden(package: str, entries: list[str]) -> None:
    """Warn of a module or regular package in these directories that fedfleet's imported package hides."""
    for root in _resolved(entries):
        if root == _INSTALLED:
            return
        if file := module_file(root, package):
            _warn(file, package)
            return


def module_file(directory: str, name: str) -> str:
    """Return the file of a module or regular package in a directory; empty if there is none."""
    candidates = (os.path.join(directory, name, "__init__.py"), os.path.join(directory, f"{name}.py"))
    return next(filter(os.path.isfile, candidates), "")


def _append(package: str, root: str) -> None:
    search_path = _search_paths[package]
    directory = os.path.join(root, package)
    if directory in search_path or not os.path.isdir(directory):
        return
    if module_file(root, package) or re.search(_UNPACKED_BUNDLE, root):
        return
    try:
        names = {entry.removesuffix(".py") for entry in os.listdir(directory)}
    except OSError:
        return
    search_path.append(directory)
    for name in sorted(names - {"__init__"}):
        if module_file(search_path[0], name) and (file := module_file(directory, name)):
            _warn(file, f"{package}.{name}")


def _warn(file: str, module: str) -> None:
    text = f"{file} cannot be imported, because fedfleet has a module named {module}; rename it"
    warnings.warn_explicit(text, UserWarning, file, lineno=0)
