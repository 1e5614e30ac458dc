"""Describe the history of a part as lines of text."""

from __future__ import annotations

from collections.abc import Iterator

from tests.support.record.attempts import Attempt
from tests.support.record.history import History


def describe_part(part: str, history: History, tree: str, *, slowest: int) -> Iterator[str]:
    """Yield where a part last passed, its later progress, its problems and its slowest tests."""
    if not history.attempts:
        yield f"{part}: no record"
        return
    last_pass = history.last_pass()
    yield f"{part}: last passed {_where(last_pass, tree)}" if last_pass else f"{part}: has not passed"
    last = history.attempts[-1]
    if last is not last_pass:
        caveat = f"; {last.caveat}" if last.caveat else ""
        yield f"  last attempt: {last.result} {_where(last, tree)}{caveat}"
        yield f"  files that passed on this tree: {len(history.passed_files(tree))}"
    elif last.tree != tree and history.has_passed(tree):
        yield "  it also passed on this tree"
    for line in describe_problems(history, tree):
        yield f"  {line}"
    cases = [case for result in history.latest.values() for case in result.cases]
    cases.sort(key=lambda case: case.duration_s, reverse=True)
    if last.duration_s:
        yield f"  {last.duration_s:7.0f} s  the last attempt"
    if cases:
        yield f"  {sum(case.duration_s for case in cases):7.0f} s  the sum of its recorded tests ({len(cases)})"
    for case in cases[:slowest]:
        yield f"  {case.duration_s:7.1f} s  {case.name}"


def describe_problems(history: History, tree: str) -> Iterator[str]:
    """Yield a line for each test that has ever failed."""
    for name, attempt in history.failures.items():
        yield f"failing: {name}, {_where(attempt, tree)}; see {attempt.directory}"
    for name, attempt in history.removed.items():
        yield f"no longer in this part: {name}, which failed {_where(attempt, tree)}"
    for name, recovery in history.recoveries.items():
        if name in history.failures or name in history.removed:
            continue
        label = "intermittent" if recovery.is_on_one_tree else "intermittent, or fixed by an edit"
        yield f"{label}: {name}, which failed {_where(recovery.failed, tree)}; see {recovery.failed.directory}"


def _where(attempt: Attempt, tree: str) -> str:
    commit, dash, suffix = attempt.commit.partition("-")
    place = "this tree" if attempt.tree == tree else f"tree {attempt.tree[:8]}"
    return f"on {place} (commit {commit[:8]}{dash}{suffix}, {attempt.started})"
