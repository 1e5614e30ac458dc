"""Counts the people whom a study sets apart. The counts are only shown to the owner, and never stored or sent."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Literal

from edge.home import Home
from edge.owner import datasets
from edge.owner.approvals import (
    dataset_identity,
    isolation,
    logged_files,
    refusals,
    removed_datasets,
    selected_rows,
    store,
)
from edge.owner.approvals.refusals import Refusal
from edge.owner.approvals.scope import Scope
from edge.owner.approvals.selected_rows import USED, Reading
from fl.analyses.kaplan_meier import KaplanMeier
from fl.analyses.study import Study
from fl.config import load
from fl.config.task_specs import kinds_in
from fl.data import data_warnings, row_rule
from fl.data.column_mapping import SiteTask
from fl.data.declarations import Declarations
from fl.data.holdout import Holdout, holdout_of
from fl.errors import FLError, TaskError
from fl.policy.loader import Policy
from fl.policy.row_selections import COMPLETE_CASES, EXPRESSIONS, HOLDOUT, Selection, selections_of
from fl.protocol.protection import MinimumProtection
from fl.tasks.interface.site import Site

MAX_GROUPS = 4
_Rule = Literal["terms", "columns"]
_FAILURES = (FLError, OSError, ValueError, TypeError)
"""Stored settings are untrusted, and need not be valid."""

_CUSTOM_CODE = "custom code chooses its own rows"
_ONLY_IN_PODS = "only task pods can read this site's data"
_INTERVALS = (
    "A survival curve counts the events and the ends of follow-up in each interval of time, and an interval often has "
    "only one person. This is so for every curve, and needs no accepted risk. The policy's analyses.min_time_step "
    "sets the shortest interval."
)


@dataclasses.dataclass(frozen=True, slots=True)
class Risk:
    """A reason for a closer look, which the owner must accept."""

    kind: Literal["small_group", "custom_code", "not_counted", "small_change", "network", "unconfined"]
    sentence: str
    """Starts with "This study". It has no count, and no text from the centre."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Part:
    """A ``[task]`` table that runs alone, or as an analysis or subgroup of a study."""

    task: Mapping[str, Any]
    analysis: str = ""
    subgroup: str = ""
    variable: str = ""
    """The column or condition that forms the subgroup."""


@dataclasses.dataclass(frozen=True, slots=True)
class Cause:
    """What forms the groups of a count."""

    key: str
    """A selection's key, ``values``, ``baseline``, ``study`` or ``removed``."""
    subject: str = ""
    """The column, expression, study or dataset."""


def _public_reason(err: Exception) -> str:
    if isinstance(err, FLError) and (err.public or err.is_public):
        return err.public or err.message
    return "the data cannot be read with these settings; fl site study show has the details"


def _label(analysis: str, subgroup: str) -> str:
    if subgroup:
        return f"analysis {analysis} ({subgroup})"
    return f"analysis {analysis}" if analysis else "the study"


@dataclasses.dataclass(frozen=True, slots=True)
class Count:
    """The groups that one selection or comparison sets apart, the smallest first, or why they are unknown."""

    what: str
    groups: dict[str, int]
    warning: bool
    not_counted: str = ""
    analysis: str = dataclasses.field(default="", compare=False)
    """The first analysis that has this count; a study's analyses share selections."""
    subgroup: str = dataclasses.field(default="", compare=False)
    is_total: bool = False
    """Whether it counts all people whom an analysis uses and drops."""
    is_inherent: bool = False
    """Whether the groups are a curve's intervals, which ``People.inherent`` covers."""
    public_reason: str = dataclasses.field(default="", compare=False)
    """``not_counted`` without the value or file name that a reader's error may quote."""
    cause: Cause | None = dataclasses.field(default=None, compare=False)
    """``None`` for a total."""

    def describe(self) -> str:
        groups = ", ".join(f"{name}: {size:,}" for name, size in list(self.groups.items())[:MAX_GROUPS])
        found = f"not counted: {self.not_counted}" if self.not_counted else groups
        where = f"{_label(self.analysis, self.subgroup)}: " if self.analysis and not self.is_total else ""
        return f"{where}{self.what} -> {found}{', ...' * (len(self.groups) > MAX_GROUPS)}"


@dataclasses.dataclass(kw_only=True)
class People:
    """The counts of a study."""

    min_cell: int
    unit: str = "people"
    counts: list[Count] = dataclasses.field(default_factory=list)
    risks: list[Risk] = dataclasses.field(default_factory=list)
    """At most one of each kind."""
    inherent: list[str] = dataclasses.field(default_factory=list)
    """Sentences on the small groups that a kind of analysis always forms."""
    refusals: list[Refusal] = dataclasses.field(default_factory=list)

    @property
    def warning(self) -> str:
        """The risks as a phrase that follows "this study"; empty if there are none."""
        return "; it also ".join(risk.sentence.removeprefix("This study ").removesuffix(".") for risk in self.risks)

    @property
    def removed_datasets(self) -> list[str]:
        """The removed datasets whose studies could not be compared, until the owner settles them."""
        return sorted({count.cause.subject for count in self.counts if count.cause and count.cause.key == "removed"})

    def add(
        self,
        what: str,
        sizes: Iterable[tuple[str, int]],
        part: _Part | None = None,
        *,
        cause: Cause | None = None,
        is_required: bool = True,
        is_total: bool = False,
        is_inherent: bool = False,
    ) -> None:
        """Evaluate ``sizes``, and keep the smallest size above 0 of each name."""
        groups: dict[str, int] = {}
        try:
            for size, name in sorted((size, name) for name, size in sizes if size):
                groups.setdefault(name, size)
        except _FAILURES as err:
            reason = err.message if isinstance(err, FLError) else repr(err)
            counted = Count(what, {}, is_required, reason, is_total=is_total, public_reason=_public_reason(err))
        else:
            is_small = any(size < self.min_cell for size in groups.values())
            counted = Count(what, groups, is_small and not is_inherent, is_total=is_total, is_inherent=is_inherent)
        counted = dataclasses.replace(counted, cause=cause)
        if part:
            counted = dataclasses.replace(counted, analysis=part.analysis, subgroup=part.subgroup)
        if counted not in self.counts:
            self.counts.append(counted)
        if counted.warning:
            risk = self._risk_of(counted)
            self.risks = [*(other for other in self.risks if other.kind != risk.kind), risk]

    def _risk_of(self, counted: Count) -> Risk:
        if counted.groups:
            return Risk(
                "small_group",
                f"This study sets apart fewer than {self.min_cell} {self.unit}, whose records its results can reveal.",
            )
        if not counted.is_total:
            cause = "the site cannot count the effect of a setting, or the difference from an earlier study"
        elif counted.not_counted == _CUSTOM_CODE:
            return Risk(
                "custom_code",
                "This study runs custom code, which can read the whole dataset, set apart single people and send "
                "their records.",
            )
        elif counted.not_counted == _ONLY_IN_PODS:
            cause = f"{_ONLY_IN_PODS}, so the review can neither count people nor check the policy's minimums"
        else:
            cause = "the review cannot read its data, and so cannot count people"
        return Risk("not_counted", f"This study may set apart single people, because {cause}.")


def count(home: Home, policy: Policy, entry: store.Entry) -> People:
    """Count a study on today's data: by itself, and against the declarations and the studies that were answered."""
    people = People(min_cell=policy.data.min_cell)
    if entry.hold:
        people.risks.append(Risk("small_change", entry.hold.risk))
    if _has_exact_curve(entry.scope):
        people.inherent.append(_INTERVALS)
    history = dataset_identity.peek(home)
    identity = dataset_identity.follow(history, entry.scope.dataset, entry.notes.dataset_id)
    source = _Source(home, policy, entry.scope, identity.name if identity else entry.scope.dataset)
    with data_warnings.collect():  # fl site dataset check shows them
        people.refusals = source.refusals()
        if readings := _count_itself(people, source):
            _count_against_earlier(people, source, readings, history)
    people.risks += [Risk(kind, sentence) for kind, sentence in isolation.risks(home, policy, entry).items()]
    return people


@dataclasses.dataclass(frozen=True, slots=True)
class _Source:
    """A study, with the name that its dataset has today."""

    home: Home
    policy: Policy
    scope: Scope
    dataset_name: str

    def dataset(self) -> datasets.Dataset:
        return datasets.resolve(self.home, self.home.site(), self.dataset_name)

    def site(self, rule: _Rule) -> Site:
        scope = self.scope
        if scope.kind != "built-in task":
            raise TaskError(_CUSTOM_CODE, public=True)
        dataset = self.dataset()
        if self.home.site().pods and not _is_mounted(dataset):
            raise TaskError(_ONLY_IN_PODS, public=True)
        access = dataset.access(self.policy)
        columns = None if access.columns is None else (*access.columns, *(scope.columns or ()))
        mapping = dataset.task if scope.mapping is None else load(SiteTask, scope.mapping)
        return Site(
            self.home.site().id,
            dataset.path,
            task=dataclasses.replace(mapping, encoding=dataset.task.encoding),
            split=load(Holdout, scope.holdout or {}).as_split(),
            access=dataclasses.replace(
                access, columns=columns, id_column=access.id_column or self.policy.privacy.group, row_rule=rule
            ),
        )

    def refusals(self) -> list[Refusal]:
        with contextlib.suppress(*_FAILURES):  # invalid data is no refusal by the policy; the data check reports it
            site = self.site(row_rule.BY_TERM)
            task = _parts(self.scope)[0].task
            return list(refusals.find(self.policy, self.scope, site, lambda: selected_rows.read(task, site)))
        return []

    def always_withheld(self, since_s: float) -> set[str]:
        """Return the subgroup variables that no policy since a time would send from today's data."""
        has_subgroups = any(part.variable for part in _parts(self.scope))
        withheld = _withheld(self.refusals()) if has_subgroups else set()
        for policy in logged_files.policies_since(self.home, since_s) if withheld else ():
            if policy != self.policy:
                withheld &= _withheld(dataclasses.replace(self, policy=policy).refusals())
        return withheld


def _withheld(refusals: Iterable[Refusal]) -> set[str]:
    return {refusal.subgroup for refusal in refusals if not refusal.is_fatal}


def _count_itself(people: People, source: _Source) -> list[Reading]:
    """Count each part that the site would send, and return their rows; nothing if one cannot be read."""
    scope = source.scope
    readings: list[Reading] = []
    parts: list[tuple[_Part, str]] = []

    def itself(task: Mapping[str, Any], rule: _Rule) -> Iterator[tuple[str, int]]:
        readings.append(own := selected_rows.read(task, source.site(rule)))
        people.unit = "rows" if own.people_N is None else "people"
        yield from (("used", len(own.who(own.sets[USED]))), ("dropped", len(own.who(~own.sets[USED]))))
        for sibling in readings[:-1]:
            found = selected_rows.differences(own, sibling, with_split=False)
            yield from ((f"other {what} than an earlier analysis", size) for what, size in found)

    for part, rule in _variants(scope, _withheld(people.refusals)):
        task = part.task
        suffix = ", if all incomplete rows are dropped" if rule == row_rule.BY_COLUMN else ""
        what = _label(part.analysis, part.subgroup) + suffix
        people.add(what, itself(task, rule), part, is_total=True)
        if people.counts[-1].not_counted:
            return []
        site = source.site(rule)
        own = readings[-1]
        for it in (selections := selections_of(task, site.split)):
            if _is_tiny(own, people.min_cell) and it.key != "task.filter":
                continue
            sizes = _set_apart(it, selections, task, site, own)
            cause = Cause(it.key, it.column or str(it.value))
            people.add(it.description + suffix, sizes, part, cause=cause, is_inherent=it.key in own.intervals)
        parts.append((part, suffix))
        sizes = _baseline(task, site, own, source.dataset().allow)
        people.add(f"against the declared baseline{suffix}", sizes, part, cause=Cause("baseline"))
    for (part, suffix), own in zip(parts, readings, strict=True):
        if own.columns and not _is_tiny(own, people.min_cell):
            people.add(f"the values of the columns{suffix}", selected_rows.cells(own), part, cause=Cause("values"))
    return readings


def _count_against_earlier(
    people: People, source: _Source, readings: list[Reading], history: dataset_identity.History
) -> None:
    """Compare with each study of the population that may have been answered."""
    home = source.home

    def against(other: store.Entry, dataset_name: str | None) -> Iterator[tuple[str, int]]:
        if dataset_name is None:
            raise TaskError("the dataset is no longer offered", public=True)
        earlier = dataclasses.replace(source, scope=other.scope, dataset_name=dataset_name)
        for part, rule in _variants(other.scope, earlier.always_withheld(other.first_s)):
            theirs = selected_rows.read(part.task, earlier.site(rule))
            for own in readings:
                yield from selected_rows.differences(
                    own, theirs, with_split=bool(source.scope.holdout or other.scope.holdout)
                )

    population = source.dataset().population
    unrelated = {name for name, dataset in datasets.load(home).items() if dataset.population != population}
    for other in store.entries(home):
        was_approved = store.was_approved(home, other.scope)
        was_allowed = other.standing == "allowed" and not other.notes.was_always_held
        if other.scope.digest == source.scope.digest or not (was_approved or was_allowed):
            continue
        is_required = was_approved and not other.scope.app
        name = removed_datasets.current_name(home, history, other)
        if name is None:
            removed = removed_datasets.last_name(history, other)
            if removed_datasets.needs_warning(home, removed, other, population):
                what = f"against the studies on the removed dataset {removed}"
                people.add(what, against(other, None), cause=Cause("removed", removed), is_required=is_required)
        elif name not in unrelated:
            what = f"against study {other.id} on {other.scope.dataset or 'data_dir'}"
            people.add(what, against(other, name), cause=Cause("study", other.id), is_required=is_required)


def _is_tiny(reading: Reading, min_cell: int) -> bool:
    """Whether so few people are used that counts by category would show their records. The total is a risk already."""
    return 0 < len(reading.who(reading.sets[USED])) < min_cell


def _is_mounted(dataset: datasets.Dataset) -> bool:
    path = dataset.path
    return path is not None and (any(path.iterdir()) if path.is_dir() else path.exists())


def _has_exact_curve(scope: Scope) -> bool:
    if scope.kind != "built-in task" or MinimumProtection.decode(scope.protection).epsilon is not None:
        return False
    return KaplanMeier.kind in kinds_in(scope.settings)


def _variants(scope: Scope, withheld: Container[str] = ()) -> Iterator[tuple[_Part, _Rule]]:
    """Yield each of ``_parts`` under each row rule that an approval covers, because the centre can subtract them."""
    for part in _parts(scope):
        if part.variable in withheld:
            continue
        yield part, row_rule.BY_TERM
        if row_rule.nullable_in_task(part.task):
            yield part, row_rule.BY_COLUMN


def _parts(scope: Scope) -> list[_Part]:
    options = dict(scope.settings)
    if options.pop("name", "") == Study.kind:
        with contextlib.suppress(*_FAILURES):  # reading the rows reports the fault
            return [
                _Part(table, subgroup.parent, f"{subgroup.by}: {subgroup.level}", subgroup.by)
                if subgroup
                else _Part(table, name)
                for name, (table, _, subgroup) in load(Study, options).expanded.items()
            ]
    return [_Part(scope.settings)]


def _set_apart(
    it: Selection, selections: Iterable[Selection], task: Mapping[str, Any], site: Site, own: Reading
) -> Iterator[tuple[str, int]]:
    """Yield the groups that a selection forms. By default they follow from reading the rows again without it."""
    key = it.key.removeprefix("task.")
    if it.key == HOLDOUT:
        groups = {name: rows_N for name, rows_N in own.sets.items() if name != USED}
    elif it.key in EXPRESSIONS:
        groups = own.apart[it.value]
        levels = own.levels.get(it.key, {})  # two cut points that lie close together enclose few people
        for rows_N in (rows_N for name, rows_N in levels.items() if name.startswith(it.value)):
            yield from (("between two levels", len(own.who(rows_N ^ other_N))) for other_N in levels.values())
    elif key == "dates" and (task.get("filter") or task.get("formula")):
        groups = {}  # an expression cannot be read without its dates, and does not depend on their day 0
    elif it.key in (COMPLETE_CASES, "task.missing_target") and it.column in own.gaps:
        gaps_N = own.gaps[it.column]
        groups = {"dropped": gaps_N, "dropped only for this": gaps_N & (sum(own.gaps.values()) == 1)}
    else:
        levels = own.levels.get(it.column if it.column or key == "classes" else it.key, {})
        groups = {name: rows_N & (own.sets[USED] | (name == "unlisted")) for name, rows_N in levels.items()}
        if key not in ("categories", "classes") and it.key not in own.levels:
            rest = {other.column: other.value for other in selections if other.key == it.key and other != it}
            without = selected_rows.read(
                {k: v for k, v in task.items() if k != key} | ({key: rest} if rest else {}), site
            )
            is_role = key in ("offset", "trials") or (key == "entry" and "task.step" in own.levels)
            if (is_role and task.get("formula")) or own.values.keys() != without.values.keys():
                raise TaskError("it adds a term that can give one person most of the weight", public=True)
            yield from (
                (f"change in {name}", n) for name, n in selected_rows.differences(own, without, with_split=False)
            )
    yield from ((name, len(own.who(rows_N))) for name, rows_N in groups.items())


def _baseline(task: Mapping[str, Any], site: Site, own: Reading, allow: Declarations) -> Iterator[tuple[str, int]]:
    """Compare with the same task under the owner's codes and maps, and the default test set."""
    declared = {key: value for key, value in task.items() if key not in ("missing_values", "value_map")}
    for key, columns in (("missing_values", own.levels), ("value_map", task.get("value_map") or ())):
        if table := {column: value for column, value in getattr(allow, key).items() if column in columns}:
            declared[key] = table
    at = site if holdout_of(site.split).entry else dataclasses.replace(site, split="hash")
    yield from selected_rows.differences(
        own, selected_rows.read(declared, at, may_skip=allow.skip_missing), with_split=at != site
    )
