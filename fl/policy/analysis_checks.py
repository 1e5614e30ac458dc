"""Applies the owner's policy to analyses, for ``fl.policy.request_checks``.

The data check reports an obstacle to a fit before the first sum. Each sum is checked again, because a centre can
skip the data check. Statistics, evaluations and votes with an analysis task follow the rules of any other task.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator

import numpy as np

from fl.analyses import Analysis, controlled_cells, coverage, incomplete
from fl.analyses.errors import naming
from fl.analyses.omissions import Omission
from fl.analyses.query import AnalysisQuery
from fl.analyses.row_cache import ROWS
from fl.analyses.study import Study
from fl.data import data_warnings, people_counts
from fl.errors import TaskError
from fl.policy.analyses import BY_SITE, CUSTOM
from fl.policy.request import DecodedRequest, is_fit_request
from fl.secagg.errors import PolicyError
from fl.tasks import registry


def is_fit(job: DecodedRequest) -> bool:
    """Whether the job computes a sum of an analysis, with or without noise."""
    return isinstance(job.task, Analysis) and is_fit_request(job.request, operation=job.operation)


def kinds_of(task: Analysis) -> tuple[str, ...]:
    """Return the kinds that the owner must allow. A class derived from a built-in one needs both that and ``custom``.

    ``Analysis.kind`` is ignored, because any class can set it.
    """
    kinds = []
    for kind in registry.ANALYSES:
        module, _, name = registry.BUILT_IN[kind].partition(":")
        built_in = getattr(sys.modules.get(module), name, ())  # a class that was never imported has no instances
        if type(task) is built_in:
            return (kind,)
        kinds += [kind] * isinstance(task, built_in)
    return (*kinds, CUSTOM)


def check_options(job: DecodedRequest) -> None:
    """Refuse a kind or an option that the owner has not allowed. No data is read.

    Raises:
        PolicyError: Naming the key.
    """
    task, approved = analysis(job), job.site.access.approved_analysis
    for name, part in task._parts().items():
        with naming(name):  # the approval of a study covers its parts
            _check_options(dataclasses.replace(job, task=part), is_approved=kinds_of(task) == (approved,))


def _check_options(job: DecodedRequest, *, is_approved: bool) -> None:
    task, policy = analysis(job), job.policy.analyses
    for kind in kinds_of(task):
        if not is_approved and kind not in (*policy.allow, job.site.access.approved_analysis):
            raise PolicyError(policy.refusal(kind))
    if task._reveals_site() and not (policy.site_estimates or job.site.access.approved_analysis):
        raise PolicyError(f"{BY_SITE}; its owner can set site_estimates = true under [analyses]")
    scope = task.scope()
    if policy.min_time_step and scope.time_step == 0:
        raise PolicyError(
            "task.formula computes with the curve's times, so the site cannot apply "
            f"analyses.min_time_step = {policy.min_time_step:g} of its policy; use the column of times as it is"
        )
    if policy.min_time_step and scope.time_step is not None and scope.time_step < policy.min_time_step:
        raise PolicyError(
            f"the time step is {scope.time_step:g}, but the site's policy has "
            f"analyses.min_time_step = {policy.min_time_step:g}; raise task.step"
        )
    if policy.max_depth and scope.depth > policy.max_depth:
        raise PolicyError(
            f"the trees have depth {scope.depth}, but the site's policy has "
            f"analyses.max_depth = {policy.max_depth}; lower task.depth"
        )
    check_sums(job, scope.sums)


def max_sums(job: DecodedRequest) -> int | None:
    """Return the owner's limit on the sums of the job's fit."""
    limits = (job.policy.analyses.sums.get(kinds_of(part)[0]) for part in analysis(job)._parts().values())
    return min(filter(None, limits), default=None)


def check_sums(job: DecodedRequest, sums: int) -> None:
    """Refuse a fit with this many sums, if they exceed ``max_sums``.

    Raises:
        PolicyError: Naming the key.
    """
    if (limit := max_sums(job)) and sums > limit:
        raise PolicyError(
            f"the fit needs more sums than the site's policy allows (analyses.max_sums = {limit}); fit fewer trees or "
            "a simpler model"
        )


def check_rows(job: DecodedRequest, rows: int, people: int | None, *, is_subgroup: bool = False) -> None:
    """Refuse a fit without noise whose complete cases are too few, or have a small cell.

    Raises:
        PolicyError: With the policy key, but not the actual number.
    """
    data, task = job.policy.data, analysis(job)
    if "" not in task._parts():
        _check_omission(job, check_parts(job))
        return
    if not rows and data.min_rows == 1:  # with a higher minimum, the refusal must not show that there are none
        if task._criteria():
            found = task.read(job.site)
            # The site sends zeros and its exclusions. A column that it does not record must still be noticed.
            is_large = max(people for _, people in found._excluded) >= job.site.access.min_cell
            if is_large and not data.min_people and (is_subgroup or not found.dropped):
                return
            raise PolicyError("the site has no complete row that meets task.filter; widen it, or leave the site out")
        raise PolicyError("the site has no row without a missing value; leave out the column that it does not record")
    try:
        data.check_rows(rows)
        data.check_people(people)
        if min(rows, people or rows) < job.site.access.min_cell:  # every sum contains both numbers
            raise PolicyError(f"the site has fewer rows or people than data.min_cell = {data.min_cell} in its policy")
    except PolicyError as err:
        raise PolicyError(f"among the complete cases that the fit uses, {err.message}") from err
    limit, terms = job.policy.analyses.terms_per_row, task.scope().terms
    if limit and terms > limit * rows:
        raise PolicyError(
            f"the site has too few complete cases for {terms} terms (analyses.max_terms_per_row = {limit:g} in its "
            "policy); use fewer columns or categories"
        )
    if (min_cell := job.policy.analyses.min_cell) > 1 and (column := next(_small_cells(job, min_cell), None)):
        raise PolicyError(
            f"a value of column {column} is rarer than the site's policy allows (analyses.min_cell = {min_cell}); "
            "merge categories with task.value_map, or leave the column out"
        )
    is_unchecked = is_fit(job) and not getattr(job.query, "cells", None)
    if is_unchecked and data.min_cell > 1 and (problem := next(_unprotected_cells(job, data.min_cell), None)):
        raise PolicyError(
            f"{problem} than the site's policy allows (data.min_cell = {data.min_cell}) "
            "unless the centre counts people over all sites; start the fit again"
        )


def check_parts(job: DecodedRequest) -> set[str]:
    """Check the rows of each part as if it ran alone. Return the columns of the subgroups that do not pass."""
    task = analysis(job)
    query = job.query if is_fit(job) else None
    subgroups = task.subgroups() if isinstance(task, Study) else {}
    withheld: set[str] = set()
    for name, part in task._parts().items():
        with naming(name):
            if isinstance(query, AnalysisQuery):
                rows = ROWS.read(query.fit, part, job.site)
            else:
                rows = part._read_for_check(job.site)
            try:
                check_rows(dataclasses.replace(job, task=part), len(rows), rows.people, is_subgroup=name in subgroups)
            except PolicyError:
                if not (name in subgroups and subgroups[name].columns):
                    raise
                withheld |= subgroups[name].columns
    return withheld


def _check_omission(job: DecodedRequest, withheld: set[str]) -> None:
    """Refuse a study's sum unless it leaves out the withheld columns; see ``fl.analyses.omissions``."""
    if not withheld:
        return
    omission = job.query.omitted() if isinstance(job.query, AnalysisQuery) else Omission()
    if not (withheld.issubset(omission.columns) and (job.is_masked or omission.includes_table_one)):
        raise PolicyError(f"{_describe_withheld(withheld)}; remove these subgroups, or start the fit again")


def _describe_withheld(columns: set[str]) -> str:
    return f"a subgroup by {', '.join(sorted(columns))} has too few data for the site's policy"


def _unprotected_cells(job: DecodedRequest, min_cell: int) -> Iterator[str]:
    """Describe the site's cells that a centre which counts rows could publish for too few people."""
    yield from (f"a value of column {column} is rarer" for column in _small_cells(job, min_cell))
    task = analysis(job)
    rows = task.read(job.site)
    yield from (f"{cell.what} is rarer" for cell in task._cells() if 0 < cell.people(rows) < min_cell)
    merges_cells = type(task)._shares is not Analysis._shares
    if merges_cells and controlled_cells.ALL.people(rows) < len(rows):
        yield "a period or leaf can have fewer people"


def output_control(job: DecodedRequest) -> int | None:
    """Return the smallest cell that the centre may publish, or ``None`` if it need not count people for this site."""
    min_cell = job.policy.data.min_cell
    counts_people = min_cell > 1 or job.site.access.id_column
    return min_cell if isinstance(job.task, Analysis) and counts_people else None


def obstacle(job: DecodedRequest, *, may_read: bool) -> str:
    """For a data check: return why the policy would refuse a fit, if it would. Only ``may_read`` lets it read data."""
    return preview(job, may_read=may_read)[0]


def preview(job: DecodedRequest, *, may_read: bool) -> tuple[str, list[str]]:
    """Return the ``obstacle``, and the columns whose subgroups the site withholds."""
    if not isinstance(job.task, Analysis):
        return "", []
    try:
        check_options(job)
        withheld = check_parts(job) if may_read else set()
    except PolicyError as err:
        return err.message, []
    if withheld:
        warning = f"{_describe_withheld(withheld)}, so the site withholds all levels"
        data_warnings.warn(warning, public=warning)
    return "", sorted(withheld)


def warn_of_coverage(job: DecodedRequest) -> None:
    """With a fit's first sum, report what the site lacks. A warning names the site, so a masked sum has none."""
    task, query = analysis(job), job.query
    if job.is_masked or not isinstance(query, AnalysisQuery) or query.number > 1:
        return
    for name, part in query.covered(task).items():
        rows = ROWS.read(query.fit, part, job.site)
        coverage.warn_of_columns(part, rows)
        if not task._is_subgroup(name):
            coverage.warn_of_rows(part, rows)


def check_private_query(job: DecodedRequest) -> None:
    """Refuse a private query other than the one that follows from the options that ``check_options`` has seen.

    Raises:
        TaskError: If it differs.
    """
    if job.query != analysis(job).private_query():
        raise TaskError("the private query does not match the options of the analysis", public=True)


def analysis(job: DecodedRequest) -> Analysis:
    assert isinstance(job.task, Analysis)
    return job.task


def _small_cells(job: DecodedRequest, min_cell: int) -> Iterator[str]:
    """Yield the categorical, recoded and binary columns in which a value, or a missing one, has too few people."""
    task = analysis(job)
    source = task.source()
    source = dataclasses.replace(source, group=job.site.split_column(source.group))
    rows = task._read_rows(source, job.site, "training")
    people_N = np.arange(len(rows)) if rows.groups is None else rows.groups
    listed = {*source.categories, *source.yes_no, *([source.target] if source.classes else [])}
    for name, values_N in rows.values.items():
        values, cells_N = np.unique(values_N, return_inverse=True)
        if name not in listed and np.count_nonzero(~np.isnan(values)) > 2:
            numbers = [
                *controlled_cells.recoded(source.value_map, name),
                *controlled_cells.recoded(job.site.task.value_map, name),
            ]
            if not numbers:
                continue
            cells_N = np.where(np.isin(values_N, numbers), cells_N, len(values))  # other numbers are one cell
        if any(0 < people < min_cell for people in people_counts.count(cells_N, people_N)):
            yield name
    rows = dataclasses.replace(rows, _persons=people_N)
    for cell in task._derived_cells():
        if 0 < cell.people(rows) < min_cell:
            yield cell.what.removeprefix("a group of ")
    gaps = task._gaps()
    yield from incomplete.exposed_columns(gaps, incomplete.answer(gaps, rows), min_cell)
