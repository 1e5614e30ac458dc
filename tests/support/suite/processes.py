"""A pytest plugin that provides the fork servers, and ends every process that the tests leave behind."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import psutil
import pytest

from fl.system.processes.supervision import Group
from tests.support.suite import forks

SERVERS = pytest.StashKey[forks.Servers]()
_OWNER = "STARTED_BY_TEST_RUN"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cold", action="store_true", help="start no program from a fork server")


def pytest_configure(config: pytest.Config) -> None:
    if worker := getattr(config, "workerinput", None):
        servers = forks.Servers(**worker["servers"])
    else:
        group, directory = Group(), tempfile.mkdtemp(prefix="forks-")
        group.erase(Path(directory))
        servers = forks.Servers(directory, group.number, forks.context() if sys.platform == "linux" else "")
        os.environ[_OWNER] = directory
        config.add_cleanup(group.close)
        config.add_cleanup(lambda: _end_leftovers(directory))
    config.stash[SERVERS] = servers
    forks.install(servers)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["servers"] = dataclasses.asdict(node.config.stash[SERVERS])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    servers = item.config.stash[SERVERS]
    servers.enabled = bool(servers.context) and not (item.config.option.cold or item.get_closest_marker("cold"))


def _end_leftovers(owner: str) -> None:
    """An interrupted worker skips its fixtures' teardown. Its processes have inherited this run's variable."""
    left = [it for it in psutil.process_iter(["environ"]) if (it.info["environ"] or {}).get(_OWNER) == owner]
    for end in (psutil.Process.terminate, psutil.Process.kill):
        for process in left:
            with contextlib.suppress(psutil.NoSuchProcess):
                end(process)
        left = psutil.wait_procs(left, timeout=10)[1]
