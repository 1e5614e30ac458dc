"""A pytest plugin that adds results to an attempt (``--record``), and leaves out the files that it resumes after."""

from __future__ import annotations

import os
import shlex
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.support.record.attempts import Attempt, Case, FileResult, file_of
from tests.support.record.tree import CHANGED, current_tree
from tests.support.suite import hangs, tiers

_NOT_CALLED = "not called"
_SELECTING_OPTIONS = (
    *("file_or_dir", "keyword", "markexpr", "deselect", "ignore", "ignore_glob", "override_ini"),
    *("lf", "stepwise", "stepwise_skip", "stepwise_reset"),
)


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    parser.addoption("--record", type=Path, metavar="DIRECTORY", help="add to the attempt that .ci/run has begun")
    pluginmanager.register(Setup(parser))


class Setup:
    """Registers the plugins below if there is an attempt."""

    def __init__(self, parser: pytest.Parser) -> None:
        self._parser = parser

    def pytest_configure(self, config: pytest.Config) -> None:
        if config.option.record is None:
            return
        attempt = Attempt.load(config.option.record.absolute())
        config.pluginmanager.register(Resumption(attempt.resumed_files))
        if hasattr(config, "workerinput"):
            return
        added_options = self._parser.parse_known_args(shlex.split(os.environ.get("PYTEST_ADDOPTS", "")))
        is_selection = any(getattr(added_options, name, None) for name in _SELECTING_OPTIONS)
        config.pluginmanager.register(Recorder(attempt, config.rootpath, is_selection=is_selection))


class Resumption:
    """Deselects the tests of some files."""

    def __init__(self, files: Iterable[str]) -> None:
        self._files = frozenset(files)

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if file_of(item.nodeid) in self._files])
        items[:] = [item for item in items if file_of(item.nodeid) not in self._files]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._files and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK


class Recorder:
    """Saves a test file's results at each failure, and after its last test."""

    def __init__(self, attempt: Attempt, root: Path, *, is_selection: bool) -> None:
        self._attempt = attempt
        self._root = root
        self._results: dict[str, FileResult] = {}
        self._running: dict[str, Case] = {}
        self._unfinished: Counter[str] = Counter()
        self._cannot_pass: set[str] = set()
        self._counts_files = True
        if is_selection:
            self._stop_counting("PYTEST_ADDOPTS selected the tests")

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._unfinished = Counter(file_of(item.nodeid) for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        if not self._unfinished:  # every worker collects the same tests
            self._unfinished = Counter(map(file_of, ids))

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            case = Case(report.nodeid)
            self._note_problem(case, report)
            self._add(case)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.longrepr == hangs.INTERRUPTED:
            self._attempt.cases.append(Case(report.nodeid, "skipped", detail=hangs.INTERRUPTED))
            return
        if str(report.outcome) == "rerun":
            self._running.pop(report.nodeid, None)
            self._add(Case(report.nodeid, "failed", report.duration, report.longreprtext))
            return
        case = self._running.setdefault(report.nodeid, Case(report.nodeid, _NOT_CALLED))
        case.duration_s += report.duration
        if not report.passed:
            self._note_problem(case, report)
        elif report.when == "call" and case.outcome == _NOT_CALLED:
            case.outcome = "passed"
        if report.failed:  # at once, because the teardown may never end
            self._add(case)
        if report.when == "teardown":
            self._finish(self._running.pop(report.nodeid))

    @pytest.hookimpl(trylast=True)
    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        if excinfo.type is KeyboardInterrupt:  # pytest and xdist raise subclasses to stop after a failure
            self._attempt.result = "interrupted"
            self._attempt.save()

    def pytest_sessionfinish(self, exitstatus: int) -> None:
        for path, result in self._results.items():
            if self._unfinished[path]:
                self._attempt.save_file(result)
        if exitstatus == pytest.ExitCode.OK and self._unfinished.total():
            self._add_caveat("some tests did not run")

    def _note_problem(self, case: Case, report: pytest.TestReport | pytest.CollectReport) -> None:
        case.detail += report.longreprtext
        if case.outcome != "failed":
            case.outcome = report.outcome
        if report.skipped and tiers.is_expected_skip(report):
            return
        self._cannot_pass.add(file_of(case.name))
        if report.skipped:
            self._add_caveat(f"{case.name} was skipped")

    def _add(self, case: Case) -> None:
        path = file_of(case.name)
        result = self._results.setdefault(path, FileResult(path))
        if not result.cases or result.cases[-1] is not case:
            result.cases.append(case)
        if case.outcome != "passed":
            self._attempt.save_file(result)

    def _finish(self, case: Case) -> None:
        if case.outcome == _NOT_CALLED:
            return
        self._add(case)
        path = file_of(case.name)
        self._unfinished[path] -= 1
        if self._unfinished[path]:
            return
        # A required part has hundreds of files and never resumes, so the check at its end is enough.
        if self._attempt.part not in tiers.REQUIRED and current_tree(self._root) != self._attempt.tree:
            self._stop_counting(CHANGED)
        result = self._results[path]
        result.has_passed = self._counts_files and path not in self._cannot_pass
        self._attempt.save_file(result)

    def _stop_counting(self, reason: str) -> None:
        self._counts_files = False
        self._attempt.caveat = reason
        self._attempt.save()

    def _add_caveat(self, reason: str) -> None:
        if not self._attempt.caveat:
            self._attempt.caveat = reason
            self._attempt.save()
