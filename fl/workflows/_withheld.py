"""Derives a study's ``Omission`` from the data checks of its sites."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from fl.analyses._omission import Omission
from fl.analyses._study import Study
from fl.data import _row_rule
from fl.errors import RunError
from fl.protocol.port import _WITHHELD_SUBGROUPS, Reply
from fl.system._formatting import join_names


def agree(study: Study, checks: Sequence[Reply], *, by_term: bool, is_masked: bool) -> Omission:
    """Return the smallest omission that all sites accept.

    Raises:
        RunError: If it changes a Table 1, and a site is too old to compute that.
    """
    rule = _row_rule.BY_TERM if by_term else _row_rule.BY_COLUMN
    named = []
    for check in checks:
        by_rule = check.report.get(_WITHHELD_SUBGROUPS)
        if isinstance(by_rule, dict) and isinstance(by_rule.get(rule), list):
            named += by_rule[rule]
    columns = tuple(sorted(column for column in study._subgroup_columns() if column in named))
    omission = Omission(columns, includes_table_one=not is_masked)
    reduced = [name for name, table in study._reduced_tables(omission).items() if table["columns"]]
    outdated = [check.site for check in checks if _WITHHELD_SUBGROUPS not in check.capabilities]
    if reduced and outdated:
        raise RunError(
            f"a site withholds the subgroups by {', '.join(columns)}, which {join_names(outdated)} cannot leave out "
            f"of the table {reduced[0]}",
            hint=f"upgrade fedfleet at {join_names(outdated)}, and use fl run resume; or add [secagg]",
        )
    return omission


def warnings(study: Study, omission: Omission) -> Iterator[str]:
    """Name each Table 1 that has no result, and therefore no note."""
    for name, table in study._reduced_tables(omission).items():
        if not table["columns"]:
            yield f"the table {name} is left out, because it would reveal withheld subgroups; [secagg] prevents that"


def upgrade_hint(study: Study, checks: Iterable[Reply]) -> str:
    """Return the hint for older sites that refuse the whole study because of a subgroup, if there are any."""
    outdated = [
        check.site
        for check in checks
        if _WITHHELD_SUBGROUPS not in check.capabilities and _refuses_subgroup(study, check)
    ]
    if not outdated:
        return ""
    return f"remove that subgroup, or upgrade fedfleet at {join_names(outdated)} to get the other results"


def _refuses_subgroup(study: Study, check: Reply) -> bool:
    """A site of 0.3.0 names the part only in the text of its refusal."""
    prefixes = tuple(f"in {name}: " for name in study._subgroups())
    return any(str(reason).startswith(prefixes) for reason in check.report.get("refused") or ())
