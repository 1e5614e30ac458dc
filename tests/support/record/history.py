"""What follows from all recorded attempts at one part."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from tests.support.record.attempts import Attempt, Case, FileResult, directories_of, file_of
from tests.support.record.tree import CHANGED


@dataclass(frozen=True)
class Recovery:
    """A test that failed, and passed later."""

    failed: Attempt
    passed: Attempt

    @property
    def is_on_one_tree(self) -> bool:
        return self.failed.tree == self.passed.tree and self.failed.caveat != CHANGED


class History:
    """The attempts at a part, applied in their order."""

    def __init__(self, part: str) -> None:
        self.attempts: list[Attempt] = []
        self.failures: dict[str, Attempt] = {}
        """The last failure of each test that has not passed since, on any tree."""
        self.recoveries: dict[str, Recovery] = {}
        self.removed: dict[str, Attempt] = {}
        """The failures of tests that the part no longer has."""
        self.latest: dict[str, FileResult] = {}
        """The newest result of each test file, preferring complete ones."""
        self._passed_files: dict[str, set[str]] = defaultdict(set)
        self._passed_trees: set[str] = set()
        for directory in directories_of(part):
            if (directory / "part.xml").exists():
                self._apply(Attempt.load(directory))

    def passed_files(self, tree: str) -> set[str]:
        """Return the test files that need not run again on a tree."""
        return self._passed_files[tree] - {file_of(name) for name in self.failures}

    def last_pass(self) -> Attempt | None:
        return next((attempt for attempt in reversed(self.attempts) if attempt.result == "passed"), None)

    def has_passed(self, tree: str) -> bool:
        """Return whether the whole part passed on a tree, and has no failure."""
        return tree in self._passed_trees and not self.failures

    def _apply(self, attempt: Attempt) -> None:
        self.attempts.append(attempt)
        results = attempt.load_files()
        for result in results:
            self._apply_file(attempt, result)
        for case in attempt.cases:
            self._apply_case(attempt, case)
        if attempt.result == "failed" and self.failures.get(attempt.part) is attempt:
            # Any of its files may have caused a failure outside the tests.
            self._passed_files[attempt.tree] -= {result.path for result in results}
        if attempt.result != "passed":
            return
        self._passed_trees.add(attempt.tree)
        for name in list(self.failures):
            if "::" not in name and not name.endswith(".py"):  # the part itself, or a directory's conftest.py
                self._apply_case(attempt, Case(name))
        files = {result.path for result in results} | set(attempt.resumed_files)
        self.latest = {path: result for path, result in self.latest.items() if path in files}
        self._remove([name for name in self.failures if file_of(name) not in files])

    def _apply_file(self, attempt: Attempt, result: FileResult) -> None:
        is_tree_known = result.has_passed or attempt.caveat != CHANGED
        for case in result.cases:
            if is_tree_known or case.outcome == "failed":
                self._apply_case(attempt, case)
        earlier = self.latest.get(result.path)
        if result.has_passed or earlier is None or len(result.cases) >= len(earlier.cases):
            self.latest[result.path] = result
        if not result.has_passed:
            return
        self._passed_files[attempt.tree].add(result.path)
        self._apply_case(attempt, Case(result.path))  # an error in importing it has the file's name
        names = {case.name for case in result.cases}
        self._remove([name for name in self.failures if file_of(name) == result.path and name not in names])

    def _apply_case(self, attempt: Attempt, case: Case) -> None:
        if case.name in self.removed:  # as after a return to another branch
            self.failures[case.name] = self.removed.pop(case.name)
        if case.outcome == "failed":
            self.failures[case.name] = attempt
            self._passed_trees.discard(attempt.tree)
            self._passed_files[attempt.tree].discard(file_of(case.name))
        elif case.outcome == "passed" and case.name in self.failures:
            recovery = Recovery(self.failures.pop(case.name), attempt)
            earlier = self.recoveries.get(case.name)
            if earlier is None or recovery.is_on_one_tree or not earlier.is_on_one_tree:
                self.recoveries[case.name] = recovery

    def _remove(self, names: list[str]) -> None:
        for name in names:
            self.removed[name] = self.failures.pop(name)
