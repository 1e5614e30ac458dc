"""The parts of the review that are computed from the site's records. No other module of the review has any.

Levels add up to totals, and analyses differ by a few rows, so almost any two counts can imply a third. The printable
page therefore has a single count, rounded down. It also omits the names of small groups, the limit that a count missed,
and the readers' errors, which can quote a row.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

from edge.owner.approvals.people_counts import Count, People
from edge.owner.approvals.quoting import quote
from edge.owner.approvals.review import wording
from edge.owner.approvals.review.model import Listing, Section, Statement, warning

MIN_ROUNDING = 10
MAX_GROUPS = 6
MAX_PLACES = 3

_EXPLANATION = (
    "People are set apart if a result describes only them, or if two results differ only by them. Leaving a few people "
    "out can therefore reveal their records too."
)


def section(people: People, *, is_printable: bool) -> Section:
    """Return the size of each analysis, and every selection with a warning."""
    statements = list(_rounded_size(people) if is_printable else _sizes(people))
    counts = people.counts
    if is_printable:  # if a small group appears in several subgroups, each may have exactly one of its people
        counts = [dataclasses.replace(count, subgroup="") for count in counts]
    statements += _not_counted(people, counts, is_printable=is_printable)
    statements += _small_group_warnings(people, is_printable=is_printable)
    if people.min_cell == 1:
        statements.append(Statement("No group counts as small, because the policy has data.min_cell = 1."))
    elif not any(count.warning or count.not_counted for count in people.counts):
        statements.append(Statement(f"No selection was found to set apart fewer than {people.min_cell} {people.unit}."))
    counted = Section("people", "Who is included or set apart", list(dict.fromkeys(statements)))
    return dataclasses.replace(counted, origin="site") if _totals(people) else counted


def details(people: People) -> Section:
    """Return every count."""
    lines = []
    for count in people.counts:
        if not count.is_inherent:
            place = "" if count.is_total else ", ".join(filter(None, (count.analysis, count.subgroup)))
            groups = ", ".join(f"{name}: {size:,}" for name, size in count.groups.items())
            line = f"{count.what} -> {count.not_counted or groups or 'nobody'}"
            lines.append(f"{place}: {line}" if place else line)
    listing = Listing(f"{people.unit.capitalize()} by selection and comparison", lines)
    return Section("counts", "All counts", listings=[listing], is_detail=True)


def refusals(people: People, *, is_printable: bool) -> Iterator[Statement]:
    """Yield what the policy will refuse because of the site's data."""
    for refusal in people.refusals:
        outcome = "refuse this study" if refusal.is_fatal else f"leave out the subgroups by {quote(refusal.subgroup)}"
        reason = "" if is_printable else f": {quote(refusal.reason)}"
        yield warning(
            f"Even with an approval, this site will {outcome}, because its policy requires more data{reason}."
        )
        if refusal.used_by:
            yield warning(
                f"The data behind the subgroups by {quote(refusal.subgroup)} is still used in "
                f"{', '.join(map(quote, refusal.used_by))}, whose totals can reveal their sizes and outcomes."
            )


def _totals(people: People) -> list[Count]:
    return [count for count in people.counts if count.is_total and not count.not_counted]


def _sizes(people: People) -> Iterator[Statement]:
    sizes: dict[str, list[str]] = {}
    for count in _totals(people):
        size = f"{count.groups.get('used', 0):,}"
        parts = sizes.setdefault(count.analysis, [])
        if count.subgroup:
            parts.append(f"subgroup {quote(count.subgroup)}: {size}")
        elif parts:
            parts.append(f"{size} if all incomplete rows are dropped")
        else:
            parts.append(f"{size} used, {count.groups.get('dropped', 0):,} left out")
    if sizes:
        yield Statement(f"These numbers of {people.unit} are from today's data. Keep them at this site.")
    for analysis, parts in sizes.items():
        yield Statement("; ".join(dict.fromkeys(parts)), quote(analysis) if analysis else "The study")


def _rounded_size(people: People) -> Iterator[Statement]:
    if not (totals := _totals(people)):
        return
    step = max(MIN_ROUNDING, 2 * people.min_cell)
    largest = max(count.groups.get("used", 0) for count in totals)
    size = f"at least {largest // step * step:,}" if largest >= step else f"fewer than {step:,}"
    yield Statement(
        f"The largest analysis uses {size} {people.unit}. This page omits the exact counts, because small groups "
        "would follow from their differences."
    )


def _place(analysis: str, subgroup: str) -> str:
    if subgroup:
        return f"The subgroup {quote(subgroup)} of the analysis {quote(analysis)}"
    return f"The analysis {quote(analysis)}" if analysis else "The study"


def _topic(count: Count) -> str:
    """Counts with the same topic share a statement."""
    return "earlier studies" if count.cause and count.cause.key == "study" else wording.cause(count)


def _not_counted(people: People, counts: Sequence[Count], *, is_printable: bool) -> Iterator[Statement]:
    by_cause: dict[tuple[str, str], list[Count]] = {}
    for count in counts:
        if count.not_counted:
            by_cause.setdefault((_topic(count), count.not_counted), []).append(count)
    for same in by_cause.values():
        count = same[0]
        place = _place(count.analysis, count.subgroup)
        finding = f"{place} could not be counted" if _totals(people) else "The study could not be counted"
        if count.cause:
            finding = f"{place} may set people apart through {wording.shared_cause(same)}, which could not be counted"
        reason = "" if is_printable else f": {quote(count.not_counted)}"
        yield Statement(f"{finding}{reason}.", is_warning=any(other.warning for other in same))


def _small_group_warnings(people: People, *, is_printable: bool) -> Iterator[Statement]:
    """Yield one warning for each cause, however many analyses and subgroups share it."""
    by_cause: dict[str, list[Count]] = {}
    for count in sorted(people.counts, key=lambda count: count.is_total):  # a total names no setting, so it comes last
        if count.warning and not count.not_counted:
            by_cause.setdefault(_topic(count), []).append(count)
    if by_cause:
        yield Statement(_EXPLANATION)
    for counts in by_cause.values():
        cause = wording.shared_cause(counts)
        sentences = [f"The study sets apart fewer than {people.min_cell} {people.unit} through {cause}."]
        if not is_printable:
            sentences += _sizes_by_place(counts, people.min_cell)
        yield warning(" ".join(sentences))


def _sizes_by_place(counts: Sequence[Count], min_cell: int) -> list[str]:
    """Return a sentence for the first analysis or subgroup that has each set of small groups."""
    places: dict[str, str] = {}
    for count in counts:
        places.setdefault(_small_groups(count, min_cell), _place(count.analysis, count.subgroup))
    sentences = [f"{place} has {groups}." for groups, place in places.items()]
    if len(sentences) > MAX_PLACES:
        sentences[MAX_PLACES:] = ["The details have more."]
    return sentences


def _small_groups(count: Count, min_cell: int) -> str:
    sizes = {name: size for name, size in count.groups.items() if size < min_cell}
    for name, size in count.groups.items():
        if sizes.get(f"{name} only for this") == size:
            del sizes[f"{name} only for this"]
    groups = [wording.group(name, size) for name, size in sizes.items()]
    if len(groups) > MAX_GROUPS:
        groups[MAX_GROUPS:] = ["and others (see the details)"]
    return "; ".join(groups)
