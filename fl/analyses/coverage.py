"""Finds the sites that contribute no rows or no events to a fit, or leave a column empty or code it differently.

Each site adds 0 or 1 to counts in the first sum, so the centre learns how many sites there are of each kind. A site
names itself in a warning only with an unmasked sum, which shows the same.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from fl.analyses.rows import Rows
from fl.analyses.steps import Total
from fl.data import data_warnings
from fl.system.text import counted
from fl.tasks.builtin import filter_coding

FIELD = "sites without data"
KINDS = 3
"""The field counts the sites without rows, without events and with only events, then by empty and miscoded column."""

MANY_ROWS = 20
"""A site with fewer rows often has no event by chance."""

_CHECK_COLUMN = "check the export, or provide for missing values with is.na()"


class Covered(Protocol):
    """The methods of ``fl.analyses.Analysis`` that say what to count."""

    def _event_column(self) -> str | None: ...
    def _watched_columns(self) -> list[str]: ...
    def _filter_columns(self) -> list[str]: ...


def field_size(analysis: Covered) -> int:
    return KINDS + len(analysis._watched_columns()) + len(analysis._filter_columns())


def answer(analysis: Covered, rows: Rows) -> list[bool]:
    """At a site: return its part of the field."""
    by_column = [name in rows._empty for name in analysis._watched_columns()]
    by_column += [name in rows._miscoded for name in analysis._filter_columns()]
    events_N = rows.values.get(analysis._event_column() or "")
    if events_N is None or not len(rows):
        return [not len(rows), False, False, *by_column]
    return [False, not events_N.any(), len(rows) >= MANY_ROWS and bool((events_N == 1).all()), *by_column]


def warn_of_columns(analysis: Covered, rows: Rows) -> None:
    for coding in rows._miscoded.values():
        data_warnings.warn(coding.message, public=coding.public)
    for name in analysis._watched_columns():
        if name in rows._empty:
            warning = f"column {name} is empty in all or nearly all rows; {_CHECK_COLUMN}"
            data_warnings.warn(warning, public=warning)


def warn_of_rows(analysis: Covered, rows: Rows) -> None:
    """Warn of no rows, and of a constant derived outcome. The reader checks the codes of any other outcome."""
    lacks_rows, lacks_events, has_only_events = answer(analysis, rows)[:KINDS]
    event = analysis._event_column()
    if lacks_rows:
        warning = "no row meets task.filter; check the site's coding of its columns"
    elif (lacks_events or has_only_events) and event in rows._derived and len(rows) >= MANY_ROWS:
        warning = f"{'no' if lacks_events else 'every'} row has the event {event}; check the site's coding"
    else:
        return
    data_warnings.warn(warning, public=warning)


def notes(analysis: Covered, total: Total) -> Iterator[str]:
    """At the centre: describe the sites without rows or events."""
    event = analysis._event_column()
    findings = ("no rows that the analysis can use", f"rows but no event in {event}", f"only events in {event}")
    for count, finding in zip(total[FIELD].tolist(), findings, strict=False):
        if count:
            sites = f"{count:,} of {counted(total.sites, 'site')} {'has' if count == 1 else 'have'}"
            yield f"{sites} {finding}. If that is unexpected, check the sites' coding."


def warnings(analysis: Covered, total: Total) -> Iterator[str]:
    """At the centre: name the columns that some sites leave empty or code differently."""
    counts = iter(total[FIELD][KINDS:].tolist())
    for name in analysis._watched_columns():
        if count := next(counts):
            yield f"column {name} is empty in all or nearly all rows of {counted(count, 'site')}; {_CHECK_COLUMN}"
    for name in analysis._filter_columns():
        if count := next(counts):
            yield filter_coding.describe(name, f" at {counted(count, 'site')}")
