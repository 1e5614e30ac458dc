"""A pytest plugin that keeps a test's timeout after a failure, and fails the tests that an interruption ended."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

TIMEOUT_SETTINGS = pytest.StashKey[Any]()
PROCESS = os.getpid()
INTERRUPTED = "interrupted"


def end_what_was_started(number: int, frame: object) -> None:
    """Act like Ctrl-C, so that hosts and servers stop with the tests. A forked child just exits."""
    if os.getpid() == PROCESS:
        raise KeyboardInterrupt
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> None:
    item.stash[TIMEOUT_SETTINGS] = settings


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    # pytest-timeout has just cancelled the timer, so the teardown or a retry could hang.
    settings = node.stash.get(TIMEOUT_SETTINGS, None)
    if settings and not settings.func_only:
        node.config.hook.pytest_timeout_set_timer(item=node, settings=settings)


class RunningTests:
    """Names the tests that were running when ``.ci/run`` ran out of time."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._locations: dict[str, Any] = {}

    def pytest_runtest_logstart(self, nodeid: str, location: Any) -> None:
        self._locations[nodeid] = location

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._locations.pop(nodeid, None)

    def pytest_keyboard_interrupt(self) -> None:
        for nodeid, location in self._locations.items():
            report = pytest.TestReport(nodeid, location, {}, "failed", INTERRUPTED, "call")
            self._config.hook.pytest_runtest_logreport(report=report)


def pytest_configure(config: pytest.Config) -> None:
    signal.signal(signal.SIGTERM, end_what_was_started)
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(RunningTests(config))
