"""Run the doctests of every module."""

from __future__ import annotations

import doctest
import importlib
import importlib.util
import pkgutil
from pathlib import Path

import pytest

import edge
import fl
import server
import simulations

PROGRAMS = ("__main__", "server.store.migrations.env", "edge.fleet.worker", "fedfleet_launcher")
"""Modules that only run as programs: Alembic migrations need their context, the worker applies gevent's patches, and a
script's launcher imports from its own directory."""

MODULES = [
    name
    for package in (fl, server, edge, simulations)
    for _, name, _ in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    if not name.endswith(PROGRAMS)
]


def has_examples(name: str) -> bool:
    """Whether a module has doctests. Searching the other modules takes longer than running these."""
    spec = importlib.util.find_spec(name)
    assert spec is not None
    assert spec.origin is not None
    return ">>> " in Path(spec.origin).read_text()


def test_every_module_can_be_imported() -> None:
    for name in MODULES:
        importlib.import_module(name)


@pytest.mark.parametrize("name", [name for name in MODULES if has_examples(name)])
def test_the_doctests_of_a_module_pass(name: str) -> None:
    result = doctest.testmod(importlib.import_module(name), optionflags=doctest.NORMALIZE_WHITESPACE)
    assert result.failed == 0
