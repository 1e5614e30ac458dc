"""Derives a study's ``Omission`` from the data checks of its sites."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fl.analyses.omissions import Omission
from fl.analyses.study import Study
from fl.protocol.operations import WITHHELD_SUBGROUPS
from fl.protocol.port import Reply


def agree(study: Study, checks: Sequence[Reply], *, is_masked: bool) -> Omission:
    """Return the smallest omission that all sites accept."""
    named = []
    for check in checks:
        if isinstance(withheld := check.report.get(WITHHELD_SUBGROUPS), list):
            named += withheld
    columns = tuple(sorted(column for column in study.subgroup_columns() if column in named))
    return Omission(columns, includes_table_one=not is_masked)


def warnings(study: Study, omission: Omission) -> Iterator[str]:
    """Name each Table 1 that has no result, and therefore no note."""
    for name, table in study.reduced_tables(omission).items():
        if not table["columns"]:
            yield f"the table {name} is left out, because it would reveal withheld subgroups; [secagg] prevents that"
