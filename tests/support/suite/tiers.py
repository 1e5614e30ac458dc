"""A pytest plugin that assigns each test to one part of a tier (``--part``), and fails unexpected skips.

The part follows only from the test's markers, ``tests/quick.txt`` and ``subjects.toml``. ``.ci/run`` has a stage for
each part.
"""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.support.suite import subjects

REQUIRED = ("test", "crashes", "suite", "charts")
EXTENDED = (*subjects.PATHS, "cluster", "kernel", "sites", "host", "gpu")
CRASH_POINTS = "test_crash_points.py"
"""The files of the part ``crashes``. They fork often, which is five times as slow with every test imported."""
CLUSTER_DIRECTORIES = {
    "charts": "tests/e2e/cluster",
    "cluster": "tests/e2e/cluster",
    "kernel": "tests/e2e/cluster_kernel",
    "sites": "tests/e2e/cluster_sites",
    "host": "tests/e2e/cluster_host",
}
"""Where ``.ci/cluster`` looks for the tests of each of its parts."""
EXPECTED_SKIPS = (
    "this machine has a GPU",
    "this machine has no IPv6 loopback",
    "this processor has no AVX-512",
    "the temporary directory has no extended attributes",
    "the stand-in GPU needs Linux and the CPU build of torch",
    "FEDFLEET_THOUSAND_SITES=1 runs it",
)
"""The reasons that ``.ci/run`` cannot remove by installing something. They excuse neither a guarantee nor a file."""
NESTED_OPTIONS = ("--strict-skips",) if os.environ.get("CI") else ()
"""For a test that runs a file of tests in another pytest."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=(*REQUIRED, *subjects.FAMILIES, *EXTENDED), help="run only this part of a tier")
    parser.addoption("--strict-skips", action="store_true", help="fail a test that is skipped unexpectedly")


@functools.cache
def quick_files(root: Path) -> frozenset[Path]:
    """Return the files of ``make test``."""
    return frozenset(root / line for line in (root / "tests/quick.txt").read_text().split())


def part_of(item: pytest.Item) -> str:
    """Return the one part that runs a test."""
    if item.get_closest_marker("gpu"):
        return "gpu"
    extended = item.get_closest_marker("extended")
    if extended and (extended.args or extended.kwargs):
        part = str(extended.args[0] if extended.args else extended.kwargs.get("part"))
        return _group_of(item, part) if part in subjects.FAMILIES else part
    if item.get_closest_marker("cluster"):
        return "cluster" if extended else "charts"
    if extended:
        return _group_of(item, "federations" if item.get_closest_marker("federation") else "slow")
    if item.path.name == CRASH_POINTS:
        return "crashes"
    return "test" if item.path in quick_files(item.config.rootpath) else "suite"


def _group_of(item: pytest.Item, family: str) -> str:
    """Return a test's group, or the family if its file has none."""
    file = item.path.relative_to(item.config.rootpath / "tests")
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    is_on_postgresql = any(isinstance(value, str) and value in ("postgres", "postgresql") for value in parameters)
    if family == "slow" and is_on_postgresql and file.is_relative_to(subjects.POSTGRESQL_DIRECTORY):
        return subjects.POSTGRESQL
    return subjects.group_of(family, file) or family


def _marker_problem(item: pytest.Item) -> str:
    part = part_of(item)
    if part in subjects.FAMILIES:
        return f"no stage would run it; add its file to a group of [{part}] in tests/support/suite/subjects.toml"
    if part in subjects.PATHS and part != _group_of(item, subjects.family_of(part)):
        return "a marker cannot select a group; move its file in tests/support/suite/subjects.toml"
    if item.get_closest_marker("extended") and part not in EXTENDED:
        return f"there is no part {part} in the extended tier; choose from {', '.join(EXTENDED)}"
    if part == "gpu" and not item.get_closest_marker("gpu"):
        return "no stage would run it; use the marker gpu"
    is_reached = part not in CLUSTER_DIRECTORIES
    if item.get_closest_marker("cluster"):
        is_reached = item.path.parent == item.config.rootpath / CLUSTER_DIRECTORIES.get(part, "")
    if not is_reached:
        return "no stage would run it; a cluster's test needs the marker cluster and its part's directory"
    flaky = item.get_closest_marker("flaky")
    if flaky and not flaky.kwargs.get("reason"):
        return "flaky needs a reason"
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    is_repetition = parameters.get("store_backend") == "postgresql"  # the variant on SQLite is checked itself
    if item.get_closest_marker("guarantee") and (flaky or (part in EXTENDED and not is_repetition)):
        return "a guarantee can be neither flaky nor extended"
    return ""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import only a group's own files, because importing all takes each worker up to a minute."""
    part = config.option.part
    tests = config.rootpath / "tests"
    if part == "crashes" and collection_path.suffix == ".py":
        return None if collection_path.name == CRASH_POINTS else True
    if part not in subjects.PATHS or collection_path.suffix != ".py" or not collection_path.is_relative_to(tests):
        return None
    file = collection_path.relative_to(tests)
    if part == subjects.POSTGRESQL:
        is_needed = file.is_relative_to(subjects.POSTGRESQL_DIRECTORY)
    else:
        is_needed = subjects.group_of(subjects.family_of(part), file) == part
    return None if is_needed else True


def _is_selected(item: pytest.Item) -> bool:
    part = part_of(item)
    return item.config.option.part in (part, subjects.family_of(part))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.path)  # the workers collect in different orders
    for item in items:
        problem = _marker_problem(item)
        if problem:  # as an error of the collection, because xdist does not show a worker's exception here
            config.hook.pytest_collectreport(report=pytest.CollectReport(item.nodeid, "failed", problem, []))
    if config.option.part:
        config.hook.pytest_deselected(items=[item for item in items if not _is_selected(item)])
        items[:] = [item for item in items if _is_selected(item)]


def pytest_collection_finish(session: pytest.Session) -> None:
    # A worker of pytest-rerunfailures 16.7 writes twice before it reads, so Nagle's algorithm adds 40 ms to each test.
    if connection := getattr(getattr(session.config, "failures_db", None), "sock", None):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def is_expected_skip(report: Any) -> bool:
    """Return whether a skipped test or file may be skipped."""
    if not isinstance(report, pytest.TestReport) or hasattr(report, "wasxfail") or "guarantee" in report.keywords:
        return False
    return any(expected in report.longreprtext for expected in EXPECTED_SKIPS)


def _fail_unexpected_skip(node: pytest.Item | pytest.Collector, report: Any) -> None:
    if not (report.skipped and node.config.option.strict_skips):
        return
    if hasattr(report, "wasxfail"):  # xfail would also hide a timeout
        del report.wasxfail
        report.outcome = "failed"
        return
    if not is_expected_skip(report):
        report.outcome = "failed"
        report.longrepr = f"unexpected skip: {report.longrepr[2]}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    report = yield
    _fail_unexpected_skip(item, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    report = yield
    _fail_unexpected_skip(collector, report)
    return report
