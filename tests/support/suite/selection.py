"""A pytest plugin that orders the test files, and divides the tests between ``make test`` and the rest: ``--part``.

``make test`` takes whole files, because the tests of a file share imports and fixtures. It takes the best file of each
directory, then further files by their tests per second. It also runs every test that has no recorded time.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.suite import timings
from tests.support.suite.guarantees import is_guarantee

SECURE_FEDERATION = "tests/e2e/test_quick_federation.py"
QUICK_S = 90.0
"""The recorded seconds that fit in ``make test``, beside its federation and the compilation of bytecode."""
_LONG_FILE_S = 3.0
_WAITING = 0.25
"""The weight of wall time, which is recorded on a busy machine."""
_RECORDED = pytest.StashKey[timings.Timings]()
_QUICK = pytest.StashKey[set[str]]()


def quick_files(recorded: timings.Timings, seconds: float = QUICK_S) -> set[str]:
    """Choose the files of ``make test``."""
    cost_s, count = {}, {}
    for file, tests in recorded.items():
        plain = [timing for timing in tests.values() if not timing.needs]
        if any(timing.cases for timing in plain):
            cost_s[file] = sum(max(timing.cpu_s, _WAITING * timing.wall_s) for timing in plain)
            count[file] = len(plain) - 1
    best_first = sorted(cost_s, key=lambda file: (cost_s[file] / count[file], file))
    by_directory = {os.path.dirname(SECURE_FEDERATION): SECURE_FEDERATION}
    for file in sorted(best_first, key=lambda file: max(cost_s[file], _LONG_FILE_S)):
        by_directory.setdefault(os.path.dirname(file), file)
    chosen = set(by_directory.values())
    seconds -= sum(cost_s.get(file, 0) for file in sorted(chosen))  # every worker must round in the same way
    for file in best_first:
        if file not in chosen and cost_s[file] <= seconds:
            chosen.add(file)
            seconds -= cost_s[file]
    return chosen


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("quick", "rest"), help="the tests of make test, or all others")


def pytest_configure(config: pytest.Config) -> None:
    recorded = timings.recorded(config.rootpath)
    config.stash[_RECORDED] = {file: tests for file, tests in recorded.items() if (config.rootpath / file).exists()}
    config.stash[_QUICK] = quick_files(config.stash[_RECORDED])


def _has_quick_tests(config: pytest.Config, file: str) -> bool:
    known = config.stash[_RECORDED].get(file)
    return file in config.stash[_QUICK] or not known or bool(timings.defined_in(config.rootpath / file) - known.keys())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare ``make test`` the import of the other files."""
    if config.option.part == "quick" and collection_path.match("test_*.py"):
        return not _has_quick_tests(config, collection_path.relative_to(config.rootpath).as_posix()) or None
    return None


def _is_quick(item: pytest.Item) -> bool:
    file, name = timings.split(item.nodeid)
    if file == SECURE_FEDERATION:
        return True
    if timing := item.config.stash[_RECORDED].get(file, {}).get(name):
        return file in item.config.stash[_QUICK] and not (timing.needs or timings.needs(item))
    return timings.needs(item) in ("", "federation") and _has_quick_tests(item.config, file)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Guarantees run first, then end-to-end tests; within each group the longest file, so that workers end together."""
    items.sort(key=lambda item: item.path)
    for item in items:
        if is_guarantee(item.nodeid):
            item.add_marker("guarantee")
    yield
    if config.option.part:
        wanted = {item: _is_quick(item) == (config.option.part == "quick") for item in items}
        config.hook.pytest_deselected(items=[item for item in items if not wanted[item]])
        items[:] = [item for item in items if wanted[item]]
    by_file = defaultdict(list)
    for item in items:  # the cluster's tests have an order of their own
        by_file["" if item.get_closest_marker("cluster") else timings.split(item.nodeid)[0]].append(item)

    def rank(file: str) -> tuple[bool, bool, float]:
        has_guarantee = any(item.get_closest_marker("guarantee") for item in by_file[file])
        is_end_to_end = file.startswith("tests/e2e/") or any(timings.needs(item) for item in by_file[file])
        wall_s = sum(timing.wall_s for timing in config.stash[_RECORDED].get(file, {}).values())
        return not has_guarantee, not is_end_to_end, -wall_s

    items[:] = [item for file in sorted(by_file, key=rank) for item in by_file[file]]
