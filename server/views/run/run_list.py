"""Read model of the run list: filters, sorting by a metric, and the counts and choices that a list page offers.

Pagination is by keyset. The order is total, because runs with equal values follow each other newest first, so that
consecutive pages neither repeat nor skip a run whose value has not changed.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import math
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from sqlalchemy import Row, Select, case, func, or_, select
from sqlalchemy.orm import Session

from fl.config.run_kinds import CATEGORY_TITLES
from fl.errors import InputError
from fl.metrics import base_name, declared_directions, direction_of
from fl.report.formatting import names
from server.scheduler.states import FINISHED, states_named
from server.store.tables import MetricSummary, Run
from server.store.tables.conditions import TAGGED, WITH_DIRECTIONS
from server.views.page import Page, Query, Visible, check_limit, number_of, restrict
from server.views.run import run_condition, run_metrics
from server.views.run.run_metrics import MetricValues
from server.views.run.run_tags import MAX_TAGS, normalise_tags
from server.views.run.runs import RunRow, row_with_completion, run_row
from server.views.run.waits import waits

CATEGORIES = tuple(CATEGORY_TITLES)
"""See ``server.store.tables.Run.category``."""

RECENT_RUNS = 50
"""The default metric columns are chosen from this many of the newest matching runs."""

MAX_CHOICES = 100
"""Maximum number of metrics, and of tags, in ``Facets``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunFilter:
    """The conditions that a listed run meets; an empty one matches every run."""

    state: str = ""
    """A state, or ``active``, ``waiting`` or ``finished``."""
    project: str = ""
    text: str = ""
    """Substring of the name, title or note."""
    category: str = ""
    tags: Sequence[str] = ()
    """The run has all of these."""
    visible: Visible = None

    def apply(self, query: Query) -> Query:
        """Restrict a query over runs.

        Raises:
            InputError: If the state, the category or a tag is invalid.
        """
        query = restrict(query, self.visible)
        if self.state:
            query = query.where(Run.state.in_(sorted(states_named(self.state))))
        if self.project:
            query = query.where(Run.project == self.project)
        if self.text:
            name, title, note = (each.icontains(self.text, autoescape=True) for each in (Run.name, Run.title, Run.note))
            query = query.where(name | title | note)
        if _choice("category", self.category, CATEGORIES):
            query = query.where(Run.category == self.category)
        if len(self.tags) > MAX_TAGS:
            raise InputError(f"the filter has {len(self.tags)} tags, but a run has at most {MAX_TAGS}")
        for tag in normalise_tags(self.tags):
            query = query.where(Run.tags.contains(json.dumps(tag), autoescape=True))
        return query


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Facets:
    """An overview of the runs that match a filter."""

    categories: Mapping[str, int]
    """The number of runs in each category, regardless of the filter's category."""
    tags: Mapping[str, int]
    """The most frequent tags, with their numbers of runs."""
    metrics: tuple[str, ...]
    """The metrics of the newest runs, as ``place/name``."""
    key_metrics: tuple[str, ...]
    """The metrics that a list shows by default."""


def runs(
    session: Session,
    now_s: float,
    *,
    state: str = "",
    project: str = "",
    text: str = "",
    category: str = "",
    tags: Sequence[str] = (),
    sort: str = "",
    value: str = "last",
    order: str = "",
    limit: int = 50,
    after: str = "",
    visible: Visible = None,
    with_metrics: bool = True,
) -> Page[RunRow]:
    """Return a page of runs with their metrics.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        state: See ``RunFilter``.
        project: Only runs of this project.
        text: Substring of a name, title or note.
        category: One of ``CATEGORIES``.
        tags: Only runs with all of these tags.
        sort: A metric, as for ``find_metric``; empty to sort by submission. Runs without a finite value come last.
        value: Whether to sort by the metric's ``last`` or ``best`` value.
        order: ``asc`` or ``desc``; by default the newest or best run comes first.
        limit: Page size.
        after: ``next`` of the previous page.
        visible: Projects whose runs may be seen.
        with_metrics: If false, the metrics of finished runs are not read.

    Raises:
        InputError: If an argument is invalid.
    """
    check_limit(limit)
    _choice("value", value, ("last", "best"))
    wanted = RunFilter(state=state, project=project, text=text, category=category, tags=tags, visible=visible)
    key = find_metric(session, sort, wanted) if sort else ""
    is_descending = (_choice("order", order, ("asc", "desc")) or best_first(session, key, wanted)) == "desc"
    query = _by_metric(key, value, is_descending, after) if key else _by_submission(is_descending, after)
    # Only the keys are sorted, because a run's row holds its whole configuration.
    found = session.execute(wanted.apply(query).limit(limit + 1)).all()
    numbers = [row[0] for row in found[:limit]]
    rows = _listed_rows(session, now_s, numbers, with_metrics=with_metrics)
    cursor = None
    if len(found) > limit:
        number, *position = found[limit - 1]
        cursor = "~".join([*("" if each is None else repr(each) for each in position), str(number)])
    return Page(rows, cursor)


def rows_with_metrics(session: Session, now_s: float, found: Sequence[Run]) -> tuple[RunRow, ...]:
    """Convert stored runs to their read models, with ``waits`` and ``metrics``."""
    stored = _summaries(session, [run.number for run in found])
    waiting = waits(session, now_s, found)
    return tuple(
        dataclasses.replace(
            row_with_completion(session, run, now_s, waiting.get(run.number)), metrics=_values(run, stored[run.number])
        )
        for run in found
    )


def _listed_rows(session: Session, now_s: float, numbers: Sequence[int], *, with_metrics: bool) -> tuple[RunRow, ...]:
    """Like ``rows_with_metrics``, but reuse the rows of finished runs, which most of a list consists of."""
    query = select(Run.__table__).where(Run.number.in_(numbers))
    stored = {run.number: run for run in session.execute(query).all() if run.state in FINISHED}
    summaries = _summaries(session, list(stored) if with_metrics else [])
    rows = {number: _finished_row(run, *summaries[number]) for number, run in stored.items()}
    if others := set(numbers) - rows.keys():
        unfinished = session.scalars(select(Run).where(Run.number.in_(others))).all()
        rows |= {row.number: row for row in rows_with_metrics(session, now_s, unfinished)}
    return tuple(rows[number] for number in numbers)


@functools.lru_cache(maxsize=256)
def _finished_row(stored: Row[Any], *summaries: Row[Any]) -> RunRow:
    """Convert a finished run. Its row does not depend on the time, and any stored change is a new key of the cache."""
    run = Run(**stored._asdict())
    return dataclasses.replace(run_row(run, run.changed_s), metrics=_values(run, summaries))


def _summaries(session: Session, numbers: Sequence[int]) -> dict[int, list[Row[Any]]]:
    by_run: dict[int, list[Row[Any]]] = defaultdict(list)
    for row in session.execute(select(MetricSummary.__table__).where(MetricSummary.run.in_(numbers))).all():
        by_run[row.run].append(row)
    return by_run


def facets(session: Session, wanted: RunFilter) -> Facets:
    """Count the matching runs by category and tag, and list their metrics.

    Raises:
        InputError: If the filter is invalid.
    """
    tags: Counter[str] = Counter()
    tagged = wanted.apply(select(Run.tags, func.count())).where(TAGGED).group_by(Run.tags)
    for stored, count in session.execute(tagged):
        tags.update(dict.fromkeys(json.loads(stored), count))
    has_metrics = select(MetricSummary.run).where(MetricSummary.run == Run.number).exists()
    recent = wanted.apply(select(Run.number)).where(has_metrics).order_by(Run.number.desc()).limit(RECENT_RUNS)
    query = select(MetricSummary.run, MetricSummary.place, MetricSummary.name)
    by_run: dict[int, list[str]] = defaultdict(list)
    for run, place, name in session.execute(query.where(MetricSummary.run.in_(session.scalars(recent).all()))).all():
        by_run[run].append(f"{place}/{name}")
    metrics = Counter(key for keys in by_run.values() for key in keys)
    return Facets(
        categories=count_by_category(session, wanted),
        tags={tag: tags[tag] for tag in sorted(_most_frequent(tags))},
        metrics=tuple(sorted(_most_frequent(metrics), key=run_metrics.display_order)),
        key_metrics=tuple(run_metrics.key_metrics(by_run.values())),
    )


def count_by_category(session: Session, wanted: RunFilter) -> dict[str, int]:
    """Return ``Facets.categories``."""
    query = dataclasses.replace(wanted, category="").apply(select(Run.category, func.count()))
    counts = dict(session.execute(query.group_by(Run.category)).all())
    return {name: counts.get(name, 0) for name in CATEGORIES}


def find_metric(session: Session, metric: str, wanted: RunFilter) -> str:
    """Return the key of a metric that is given as ``place/name``, or by name alone.

    A name alone means the first of ``run_metrics.PLACES`` at which a matching run has measured it.

    Raises:
        InputError: If no visible run has this metric.
    """
    measured = select(MetricSummary.place, MetricSummary.name).join(Run, Run.number == MetricSummary.run)
    place, _, name = metric.partition("/")
    for scope in (wanted, RunFilter(visible=wanted.visible)):
        for where, what in ((place, name), *((each, metric) for each in run_metrics.PLACES)):
            query = scope.apply(measured).where(MetricSummary.place == where, MetricSummary.name == what)
            if where in run_metrics.PLACES and session.execute(query.limit(1)).first():
                return f"{where}/{what}"
    known = facets(session, RunFilter(visible=wanted.visible)).metrics
    raise InputError(
        f"no run has the metric {metric[:80]!r}", hint=f"recent runs have {names(known, 8) if known else 'no metrics'}"
    )


def default_order(key: str, *, direction: str | None = None) -> str:
    """Return the order that puts the best run first; the highest without a direction, or the newest without a key."""
    return "asc" if (direction or direction_of(run_metrics.name_of(key))) == "lower" else "desc"


def best_first(session: Session, key: str, wanted: RunFilter) -> str:
    """Return ``default_order`` for the direction of the newest matching run that declares one."""
    if not key:
        return default_order(key)
    declaring = wanted.apply(select(Run)).where(WITH_DIRECTIONS, _declares(key, "higher") | _declares(key, "lower"))
    newest = session.scalar(declaring.order_by(Run.number.desc()).limit(1))
    declared = declared_directions(newest.run_file) if newest else {}
    return default_order(key, direction=direction_of(run_metrics.name_of(key), declared))


def _declares(key: str, direction: str) -> Any:
    """Match the text of the stored run file, because the two databases have different JSON operators."""
    name = run_metrics.name_of(key)
    pairs = (json.dumps({each: direction})[1:-1] for each in dict.fromkeys((name, base_name(name))))
    has_pair = or_(*(Run.config.contains(pair, autoescape=True) for pair in pairs))
    return ~Run.is_app & Run.config.contains('"directions": {') & has_pair


def _by_submission(is_descending: bool, after: str) -> Select[*tuple[Any, ...]]:
    query = select(Run.number).order_by(Run.number.desc() if is_descending else Run.number)
    if (last := number_of(after)) is not None:
        query = query.where(Run.number < last if is_descending else Run.number > last)
    return query


def _by_metric(key: str, value: str, is_descending: bool, after: str) -> Select[*tuple[Any, ...]]:
    """Build the query for run numbers and values. Its cursor is ``value~number``, or ``~number`` without a value."""
    place, _, name = key.partition("/")
    column: Any = case((func.abs(MetricSummary.last) <= sys.float_info.max, MetricSummary.last))
    if value == "best":
        ends = {"higher": MetricSummary.highest, "lower": MetricSummary.lowest}
        declared = ((_declares(key, direction), end) for direction, end in ends.items())
        column = case(*declared, else_=ends.get(run_metrics.best_end(key) or ""))
    is_metric = (MetricSummary.run == Run.number) & (MetricSummary.place == place) & (MetricSummary.name == name)
    query = select(Run.number, column).outerjoin(MetricSummary, is_metric)
    query = query.order_by((column.desc() if is_descending else column.asc()).nulls_last(), Run.number.desc())
    if not after:
        return query
    last_value, last_number = _parse_cursor(after)
    if last_value is None:
        return query.where(column.is_(None), Run.number < last_number)
    is_later = column < last_value if is_descending else column > last_value
    return query.where(is_later | column.is_(None) | (column == last_value) & (Run.number < last_number))


def _parse_cursor(after: str) -> tuple[float | None, int]:
    text, separator, number_text = after.partition("~")
    try:
        value, number = float(text) if text else None, number_of(number_text)
    except (ValueError, InputError):
        value = number = None
    if not separator or number is None or (value is not None and not math.isfinite(value)):
        raise InputError(
            f"after is {after[:40]!r}, which is not a valid cursor", hint="omit after to get the first page"
        )
    return value, number


def _values(run: Run, stored: Sequence[Row[Any]]) -> dict[str, MetricValues]:
    is_finite = all(math.isfinite(row.last) for row in stored)
    summary = None if is_finite else run_condition.summary_of(run)
    values, declared = {}, declared_directions(run.run_file)
    for row in stored:
        key = f"{row.place}/{row.name}"
        direction = direction_of(row.name, declared)
        end = run_metrics.best_end(key, direction=direction)
        values[key] = MetricValues(
            last=run_metrics.finite(row.last),
            last_round=row.round,
            best={"higher": row.highest, "lower": row.lowest}.get(end or ""),
            direction=direction,
            is_undefined=summary is not None and row.name in summary.undefined_in_any_round,
        )
    return {key: values[key] for key in sorted(values, key=run_metrics.display_order)}


def _most_frequent(counts: Counter[str]) -> list[str]:
    return sorted(counts, key=lambda name: (-counts[name], name))[:MAX_CHOICES]


def _choice(what: str, given: str, allowed: Collection[str]) -> str:
    if given and given not in allowed:
        raise InputError(f"{what} is {given[:40]!r}", hint=f"one of {', '.join(allowed)}")
    return given
