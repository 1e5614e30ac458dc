"""Describes a study for its owner, with its source code and the changes since the last approved version.

Nothing here imports or runs that code. Everything in a study is untrusted text; print it only through ``visible``.
``describe`` and ``describe_code`` show those sections of ``fl site study show`` that need no access to the site.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from edge.approvals._code import MAX_DIFF_LINES, SourceFile, code, read_code, visible
from edge.approvals._summary import CLAIMS, StudySummary, headline, study_summary
from edge.approvals.store import Entry
from fl.config._records import as_dict, as_record
from fl.policy.loader import Policy

__all__ = [
    "CLAIMS",
    "MAX_DIFF_LINES",
    "SourceFile",
    "code",
    "describe",
    "describe_code",
    "read_code",
    "summary",
    "visible",
]


def summary(entry: Entry, policy: Policy, now_s: float) -> dict[str, Any]:
    """Return a study as plain data, without its code."""
    return as_dict(study_summary(entry, policy, now_s))


def describe(facts: StudySummary | Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines that show the result of ``summary``."""
    from edge.approvals._review import plan, study, terminal  # imports the tasks

    record = as_record(StudySummary, facts)
    yield headline(record)
    yield from terminal.lines([study.overview(record), study.claims(record), study.data(record)])
    yield from terminal.lines([plan.section(record), study.disclosure(record), study.details(record)])


def describe_code(found: Mapping[str, Any], *, changes_only: bool) -> Iterator[str]:
    """Yield the lines that show the result of ``code``. File content is indented, so it cannot imitate a heading."""
    from edge.approvals._review import terminal
    from edge.approvals._review.code import section

    yield from terminal.lines([section(found)], changes_only=changes_only)
