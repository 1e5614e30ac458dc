"""Describes a count and its groups without the run file's keys. JSON and the details keep the technical names."""

from __future__ import annotations

import re
from collections.abc import Sequence

from edge.owner.approvals.people_counts import Count
from edge.owner.approvals.quoting import quote
from edge.owner.approvals.review.model import quote_all

CAUSES = {
    "baseline": "its difference from the data as this site declares it",
    "study": "its difference from the earlier study {}",
    "removed": "its difference from the studies on the removed dataset {}",
    "values": "the values of its columns",
    "holdout": "its choice of a test set",
    "task.missing_values": "the values of {} that it treats as missing",
    "task.value_map": "the values of {} that it merges or renames",
    "task.categories": "the categories of {}",
    "task.split_categories": "the categories of {} that its trees separate",
    "task.classes": "the classes of its outcome",
    "task.missing_target": "leaving out the rows without {}",
    "task.columns": "leaving out the rows without {}",
    "task.filter": "the condition {}",
    "task.formula": "the computed value {}",
    "task.dates": "how it reads the dates in {}",
    "task.step": "the intervals of its curve",
    "task.until": "the end of its curve",
    "task.times": "the times at which it reports its curve",
    "task.offset": "the fixed term (offset) {}",
    "task.weights": "the weights in {}",
    "task.trials": "the numbers of trials in {}",
    "task.entry": "the start of observation in {}",
    "task.strata": "the groups (strata) within which it compares people",
    "task.censored": "how it reads values beyond a detection limit",
    "task.year_cutoff": "how it reads two-digit years",
    "task.decimal": "how it reads decimal marks",
    "task.encoding": "how it decodes the file's text",
    "task.separator": "how it divides the file into columns",
    "task.header": "how it reads the file's header",
    "task.totals_row": "how it reads a row of totals",
    "task.group": "grouping the rows by {}",
    "task.exclude": "the files that it excludes",
    "task.frames": "the frames of an image that it uses",
    "task.label_file": "the labels in {}",
    "task.file_column": "the file names in {}",
}
"""By ``Cause.key``. The field is ``Cause.subject``."""

_GROUPS = {
    "used": "used",
    "remaining": "remaining",
    "dropped|excluded": "left out",
    "(?:dropped|excluded) only for this": "left out for this reason alone",
    "excluded for a missing value": "left out for a missing value",
    "(?:change in )?rows used": "added or left out",
    r"number of rows \(no common id_column\)": "more or fewer",
    "other rows used than an earlier analysis": "not shared with another analysis",
    "other values of (.*) than an earlier analysis": "with a different value of {} in another analysis",
    "(?:change in )?values of (.*)": "with a changed value of {}",
    "followed longer": "followed beyond the end",
    "others": "not followed beyond the end",
    "unlisted|other values": "with a value that is not listed",
    "smallest stratum": "in the smallest group",
    "between two levels": "between two cut points",
    "dominating (.*)": "with an extreme value of {}",
    "in group (.*?), known (.*)": "in the group {} with a value of {}",
    "in group (.*?), (.*)": "in the group {} with {}",
    "column (.*)": "with {}",
    "missing (.*)": "without {}",
    "known (.*)": "with a value of {}",
    r"level \d+ of the combination": "with a rare combination",
    "(?:level|value) (.*)": "with the value {}",
}
"""By a pattern for the group's name. Every name starts with the site's words, and the rest is quoted."""


def cause(count: Count) -> str:
    """Return a noun phrase for what sets people apart. It contains nothing from the data."""
    if count.cause is None:
        return "the rows that an analysis uses, leaves out, or does not share with another"
    return CAUSES[count.cause.key].format(quote(count.cause.subject))


def shared_cause(counts: Sequence[Count]) -> str:
    """Return the ``cause`` of counts that have the same one, or that each compare with an earlier study."""
    studies = sorted({count.cause.subject for count in counts if count.cause and count.cause.key == "study"})
    return f"its differences from the earlier studies {quote_all(studies)}" if len(studies) > 1 else cause(counts[0])


def group(name: str, size: int) -> str:
    """Return a phrase such as "2 left out"."""
    for pattern, phrase in _GROUPS.items():
        if match := re.fullmatch(pattern, name, re.DOTALL):
            return f"{size:,} {phrase.format(*map(quote, match.groups()))}"
    return f"{size:,} in {quote(name)}"
