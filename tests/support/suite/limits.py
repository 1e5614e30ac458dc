"""A pytest plugin for slow hosts: ``--deadline`` stops cleanly, and ``--retry`` repeats a test of real processes once.

The summary has a line for each test that was retried and each file that did not run completely.
"""

from __future__ import annotations

import math
import socket
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from time import time  # bound now, because tests patch the clock
from typing import Any

import pytest

from tests.support.suite import forks, timings

_LATE = "the time limit was reached"
_TIMEOUT = pytest.StashKey[Any]()
_STARTED = pytest.StashKey[int]()
_fixtures_with_processes: set[tuple[Path, str]] = set()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--deadline", type=float, default=math.inf, help="Unix time after which no test runs")
    parser.addoption("--require-guarantees", action="store_true", help="fail if a guarantee is skipped")
    parser.addoption("--retry", action="store_true", help="retry a failed test of real processes, except a guarantee")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Summary())


def pytest_collection_finish(session: pytest.Session) -> None:
    # A worker of pytest-rerunfailures 16.7 writes twice before it reads, so Nagle's algorithm adds 40 ms to each test.
    if connection := getattr(getattr(session.config, "failures_db", None), "sock", None):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for item in session.items if session.config.option.retry else ():
        if not item.get_closest_marker("guarantee"):
            item.add_marker(pytest.mark.flaky(reruns=1, condition=lambda _, item=item: _uses_processes(item)))


def _uses_processes(item: Any) -> bool:
    shares_some = any((item.path, name) in _fixtures_with_processes for name in item.fixturenames)
    return bool(timings.needs(item) or shares_some or forks.Popen.started > item.stash[_STARTED])


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: Any) -> Generator[None, Any, Any]:
    before = forks.Popen.started
    try:
        return (yield)
    finally:
        if forks.Popen.started > before:
            _fixtures_with_processes.add((request.node.path, fixturedef.argname))


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> None:
    item.stash.setdefault(_TIMEOUT, settings)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    """Restart the test's timeout for each attempt, and shorten it so that it ends at the deadline."""
    item.stash[_STARTED] = forks.Popen.started
    if (left_s := item.config.option.deadline - time()) <= 0:
        pytest.skip(_LATE)
    if settings := item.stash.get(_TIMEOUT, None):
        item.ihook.pytest_timeout_cancel_timer(item=item)
        item.ihook.pytest_timeout_set_timer(
            item=item, settings=settings._replace(timeout=min(settings.timeout, left_s))
        )
    yield


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    report = yield
    is_guarantee = bool(item.get_closest_marker("guarantee"))
    if not report.passed and time() >= item.config.option.deadline:
        report.outcome, report.longrepr = "skipped", (__file__, 0, _LATE)
        report.not_run, report.is_guarantee = True, is_guarantee
    elif report.skipped and is_guarantee and item.config.option.require_guarantees:
        report.not_run = report.is_guarantee = True
    if report.skipped and getattr(item, "execution_count", 1) > 1:
        report.outcome, report.longrepr = "failed", f"it failed, and its retry was skipped: {report.longrepr}"
    return report


class _Summary:
    def __init__(self) -> None:
        self._retried: dict[str, str] = {}
        self._not_run: dict[str, bool] = {}
        """Whether it is a guarantee, by node ID."""

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.outcome == "rerun":
            self._retried.setdefault(report.nodeid, report.longreprtext)
        elif hasattr(report, "not_run"):
            self._not_run[report.nodeid] = report.is_guarantee

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if any(self._not_run.values()):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for node_id, failure in self._retried.items():
            terminalreporter.section(f"first attempt of {node_id}", sep="_")
            terminalreporter.line(f"{failure}\nretried: {node_id}")
        files = Counter((timings.split(node_id)[0], guarantee) for node_id, guarantee in self._not_run.items())
        for (file, guarantee), count in sorted(files.items()):
            terminalreporter.line(f"not run: {count} in {file}{', GUARANTEES' if guarantee else ''}")
