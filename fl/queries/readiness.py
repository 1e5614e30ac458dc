"""The data check that precedes every query: whether a site's data matches the run file. ``fl.worker`` runs it."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, Protocol

import numpy as np

from fl.config import to_dict
from fl.data import data_warnings
from fl.protocol.texts import FAULTS, PROBLEMS
from fl.queries import suppression
from fl.secagg.errors import PolicyError
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Survey
from fl.tasks.script import pooled_calls


class _Minimums(Protocol):
    """The checks of the policy's ``[data]`` table."""

    def check_rows(self, rows: int) -> None: ...
    def check_people(self, people: int | None) -> None: ...


@dataclasses.dataclass(frozen=True, kw_only=True)
class Readiness:
    """Reports a site's data problems as text. Text cannot be summed, so this is not a ``Query``."""

    with_numbers: bool
    """Whether the site also reports its numbers of rows, people and missing values."""
    _is_analysis: bool = False
    """The policy checks an analysis's filtered rows separately, and may accept a site that has none."""

    def answer(self, task: Task, site: Site, policy: _Minimums) -> dict[str, Any]:
        """Return the site's columns, the problems that block queries (``unreadable``) and training (``refused``)."""
        survey, too_few = task.survey(site), list[str]()
        try:
            if not survey.unreadable:
                check_minimums(survey, site, policy)
        except PolicyError as err:
            too_few = ["after task.filter, " * bool(survey._excluded) + err.message]
        report: dict[str, Any] = {
            "columns": [to_dict(column) for column in survey.columns],
            "unreadable": [*survey.unreadable, *too_few],
            "refused": [*survey.refused, *([] if self._is_analysis and survey._excluded else too_few)],
        }
        if faults := [key for key in PROBLEMS if any(text in survey._faults for text in report[key])]:
            report[FAULTS] = faults
        if survey._excluded:
            report["criteria"] = len(survey._excluded)
        if site.access.min_cell > 1:
            report["min_cell"] = site.access.min_cell
        may_pool = not (too_few or data_warnings.hides_records())
        if may_pool and isinstance(task, pooled_calls.Pooling) and task.waiting_call(site):
            report[pooled_calls.REPORT_KEY] = True
        if self.with_numbers and not too_few and not (survey.unreadable and site.access.min_cell > 1):
            survey = suppression.suppress_survey(survey, site.access.min_cell)
            missing = {name: int(np.isnan(values).sum()) for name, values in survey.values.items()}
            missing = {name: number for name, number in missing.items() if number}
            report |= {"rows": survey.rows, "people": survey.people, "missing": missing}
        return report

    @staticmethod
    def read(report: Mapping[str, Any]) -> dict[str, Any]:
        """Extract the counts from the report of a site that is ready."""
        return {key: report[key] for key in ("rows", "people", "missing") if report.get(key) is not None}


def check_minimums(survey: Survey, site: Site, policy: _Minimums) -> None:
    """Raise a ``PolicyError`` if the site has too few rows or people for a query."""
    policy.check_rows(survey.rows)
    policy.check_people(survey.people)
    suppression.check_size(survey, site.access.min_cell)
