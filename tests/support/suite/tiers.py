"""A pytest plugin that assigns each test to one part of a tier (``--part``), and fails unexpected skips.

The part follows only from the test's markers and from ``tests/quick.txt``. ``.ci/run`` has a stage for each part.
"""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

REQUIRED = ("test", "suite", "charts")
EXTENDED = ("slow", "federations", "cluster", "kernel", "sites", "host", "gpu")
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
    parser.addoption("--part", choices=(*REQUIRED, *EXTENDED), help="run only this part of a tier")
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
        return str(extended.args[0] if extended.args else extended.kwargs.get("part"))
    if item.get_closest_marker("cluster"):
        return "cluster" if extended else "charts"
    if extended:
        return "federations" if item.get_closest_marker("federation") else "slow"
    return "test" if item.path in quick_files(item.config.rootpath) else "suite"


def _marker_problem(item: pytest.Item) -> str:
    part = part_of(item)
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


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.path)  # the workers collect in different orders
    for item in items:
        problem = _marker_problem(item)
        if problem:  # as an error of the collection, because xdist does not show a worker's exception here
            config.hook.pytest_collectreport(report=pytest.CollectReport(item.nodeid, "failed", problem, []))
    if config.option.part:
        config.hook.pytest_deselected(items=[item for item in items if part_of(item) != config.option.part])
        items[:] = [item for item in items if part_of(item) == config.option.part]


def pytest_collection_finish(session: pytest.Session) -> None:
    # A worker of pytest-rerunfailures 16.7 writes twice before it reads, so Nagle's algorithm adds 40 ms to each test.
    if connection := getattr(getattr(session.config, "failures_db", None), "sock", None):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _fail_unexpected_skip(node: pytest.Item | pytest.Collector, report: Any) -> None:
    if not (report.skipped and node.config.option.strict_skips):
        return
    if hasattr(report, "wasxfail"):  # xfail would also hide a timeout
        del report.wasxfail
        report.outcome = "failed"
        return
    reason = report.longrepr[2]
    may_skip = isinstance(node, pytest.Item) and not node.get_closest_marker("guarantee")
    if not (may_skip and any(expected in reason for expected in EXPECTED_SKIPS)):
        report.outcome = "failed"
        report.longrepr = f"unexpected skip: {reason}"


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
