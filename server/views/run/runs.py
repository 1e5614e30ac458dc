"""Read models of one run: its row, details and curves. See also ``run_list`` and ``run_comparison``."""

from __future__ import annotations

import dataclasses
import json
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, cast

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.config.run_kinds import APP, RunKind, kind_of
from fl.metrics import main_metric
from fl.report.prices import NO_PRICES, Prices
from fl.report.summary import RunSummary
from fl.system.files import state_directory
from server.scheduler.states import State, allowed_actions
from server.store.tables import Metric, Model, Round, Run
from server.views.forecast.completion import completion_s
from server.views.page import Visible, find_run, restrict
from server.views.rows import from_row
from server.views.run import run_condition
from server.views.run.activity import Activity, activity
from server.views.run.delays import MIN_EXCESS_S
from server.views.run.resume_choices import ResumeChoices, resume_choices
from server.views.run.run_metrics import MetricValues
from server.views.run.waits import Waits, waits
from server.views.site.condition import Level
from server.views.usage import NOT_SUMMED, Amount, of_run

Curve = tuple[tuple[float | None, ...], ...]
"""Pairs of round and value; in JSON a value that is not finite is null."""

MAX_HEADLINE_METRICS = 4


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunRow:
    """A run in a list."""

    number: int
    name: str
    title: str
    project: str
    priority: int
    kind: str
    """``run`` or ``app``."""
    state: str
    level: Level
    words: str
    """Status text, e.g. ``round 7 of 20``."""
    advice: str
    """The suggested command; empty if no action is needed."""
    outlook: str = ""
    """When a waiting run continues, and what happens at its deadline; empty for any other."""
    can: tuple[str, ...]
    """The actions that its state allows, out of ``pause``, ``stop`` and ``resume``."""
    rounds_done: int
    rounds_wanted: int
    submitted_by: str
    submitted_s: float
    """All timestamps are Unix times."""
    start_s: float
    """Earliest start; 0 for immediately."""
    changed_s: float
    finished_s: float | None
    lives: int
    """Number of submissions to SuperLink: the first start plus restarts."""
    flower_run: str = ""
    """Flower run id of the current or last attempt; empty before the first."""
    waits: Waits | None = None
    """The sites that the run is waiting for; ``None`` if it is not waiting, and in lists that omit this."""
    dataset: str = ""
    """The dataset that it uses; empty for each site's default dataset."""
    purpose: str = ""
    """The submitter's statement of why the data is needed."""
    has_journal: bool = False
    """Whether its rounds are recorded; false for a Flower app that ran without the launcher."""
    resume_disabled: str = ""
    """Why a Flower app's run cannot continue from where it ended; empty if it can."""
    condition: str
    """The state refined by the run's health, such as ``completed_without_sites``; ``level`` follows from it."""
    label: str
    """The condition as short text for a badge, such as ``completed without oslo``."""
    missing_sites: tuple[str, ...] = ()
    """The sites that the run expected but has lost or never had."""
    category: str
    """``training``, ``analysis``, ``evaluation`` or ``query``."""
    tags: tuple[str, ...] = ()
    note: str = ""
    metrics: Mapping[str, MetricValues] = dataclasses.field(default_factory=dict, hash=False)
    """The last and best value of each metric, by ``place/name``; only in the run list and in comparisons."""
    completes_s: float | None = None
    """The estimated completion time of a running run; ``None`` if it is unknown, and in lists that omit this."""

    @property
    def run_kind(self) -> RunKind:
        """The run's kind."""
        return kind_of(stored_kind=self.kind, category=self.category)

    @property
    def is_app(self) -> bool:
        """Whether it is a Flower app."""
        return self.run_kind is APP


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunDetail:
    """The details of a run; rounds and curves are queried separately."""

    row: RunRow
    reason: str
    config: Mapping[str, Any]
    """The resolved run file, or the overrides of a Flower app's run config."""
    sites: Mapping[str, str]
    """Labels that a site must have to take part."""
    app_digest: str
    flower_run: str
    journal_lines: int
    is_secure: bool
    """Whether it uses secure aggregation."""
    stage: str
    """The stage of secure aggregation that closed last, in the last round."""
    places: Mapping[str, tuple[str, ...]]
    """Names of its metrics by place: ``training``, ``sites``, ``centre``."""
    newest: Mapping[str, Mapping[str, float | None]]
    """The last value of each metric, by place and name."""
    models: tuple[int, ...]
    """Numbers of its registered models."""
    usage: Amount
    summary: RunSummary | None = None
    """Its best round, sites that never trained, undefined metrics and data warnings; ``None`` if none is stored."""
    epsilon: float | None = None
    """The privacy loss so far of a Flower app whose secure rounds are private."""
    activity: Activity | None = None
    """What its sites are doing; ``None`` if it has no unanswered request."""
    resume_choices: ResumeChoices = dataclasses.field(default_factory=ResumeChoices)
    """The choices of ``fl run resume`` that apply now."""

    @property
    def run_kind(self) -> RunKind:
        """The run's kind."""
        return kind_of(self.config, stored_kind=self.row.kind)


def run(
    session: Session,
    now_s: float,
    name: str,
    *,
    visible: Visible = None,
    prices: Prices = NO_PRICES,
    with_usage: bool = True,
) -> RunDetail:
    """Return the details of a run. ``with_usage=False`` is faster, because summing usage reads all its replies.

    Raises:
        NotFoundError: If there is none of that name, or it is not visible.
    """
    found = find_run(session, name, visible)
    newest: dict[str, dict[str, float]] = defaultdict(dict)
    for place, metric, value in session.execute(_newest(found.number)):
        newest[place][metric] = value
    config = state_directory.expand(json.loads(found.config or "{}"))
    stage = session.scalar(select(Round.stage).where(Round.run == found.number).order_by(Round.number.desc()).limit(1))
    models = session.scalars(select(Model.number).where(Model.run == found.number).order_by(Model.number))
    wait = waits(session, now_s, [found]).get(found.number)
    return RunDetail(
        row=row_with_completion(session, found, now_s, wait),
        activity=activity(session, now_s, found, wait, visible),
        resume_choices=resume_choices(session, now_s, found, wait),
        reason=found.reason,
        config=config,
        sites=json.loads(found.sites or "{}"),
        app_digest=found.app_digest,
        flower_run=found.flower_run or "",
        journal_lines=found.lines,
        is_secure=bool(found.run_file.get("secagg") or found.app_summary.get("is_secure")),
        stage=stage or "",
        places={place: tuple(sorted(values)) for place, values in newest.items()},
        newest=newest,
        models=tuple(models),
        usage=of_run(session, found, prices) if with_usage else NOT_SUMMED,
        summary=run_condition.summary_of(found),
        epsilon=found.app_summary.get("epsilon"),
    )


def curves(
    session: Session, name: str, *, place: str = "", metric: str = "", visible: Visible = None
) -> dict[str, Curve]:
    """Return metrics by ``place/metric``, as pairs of round and value.

    Raises:
        NotFoundError: If there is no such run, or it is not visible.
    """
    run = find_run(session, name, visible).number
    query = select(Metric.place, Metric.name, Metric.round, Metric.value).where(Metric.run == run)
    if place:
        query = query.where(Metric.place == place)
    if metric:
        query = query.where(Metric.name == metric)
    found: dict[str, list[tuple[float | None, ...]]] = defaultdict(list)
    for where, what, number, value in session.execute(query.order_by(Metric.place, Metric.name, Metric.round)):
        found[f"{where}/{what}"].append((number, value))
    return {key: tuple(points) for key, points in found.items()}


def headline_metrics(places: Mapping[str, Collection[str]]) -> list[str]:
    """Choose a few of a Flower app's metrics, whose names are its own, such as ``train_loss`` and ``eval_acc``."""
    main = {main_metric(kind, names) for names in places.values() for kind in ("loss", "accuracy")}
    chosen = {name for name in main if name} or {name for names in places.values() for name in names}
    return sorted(chosen)[:MAX_HEADLINE_METRICS]


def projects(session: Session, *, visible: Visible = None) -> tuple[str, ...]:
    """The projects that have runs."""
    return tuple(session.scalars(restrict(select(Run.project).distinct(), visible).order_by(Run.project)))


def counts(session: Session, *, visible: Visible = None) -> dict[str, int]:
    """Return the number of runs per state."""
    found = session.execute(restrict(select(Run.state, func.count()), visible).group_by(Run.state))
    return dict(found.all())


def row_with_completion(session: Session, run: Run, now_s: float, waits: Waits | None) -> RunRow:
    """Convert a stored run to its read model, with its estimated completion time."""
    completes_s = completion_s(session, now_s, run, waits)
    if completes_s and waits and not waits.is_held_up and _contradicts(waits, run, now_s, completes_s):
        completes_s = None
    return dataclasses.replace(run_row(run, now_s, waits), completes_s=completes_s)


def _contradicts(waits: Waits, run: Run, now_s: float, completes_s: float) -> bool:
    """Return whether the current round shows that an estimated completion time is wrong."""
    if waits.delay:
        return True
    began_s = max(waits.since_s, run.changed_s)
    round_s = (completes_s - began_s) / max(1, run.rounds_wanted - run.rounds_done)
    if waits.queued:
        return now_s - began_s >= round_s
    return now_s - began_s > max(2 * round_s, MIN_EXCESS_S)


def run_row(run: Run, now_s: float, waits: Waits | None = None) -> RunRow:
    """Convert a stored run to its read model."""
    found = run_condition.of(run, now_s, waits)
    return from_row(
        RunRow,
        run,
        condition=found.condition,
        level=found.level,
        label=found.label,
        words=found.words,
        advice=found.advice,
        outlook=found.outlook,
        missing_sites=found.missing_sites,
        can=tuple(_allowed_actions(run)),
        dataset=run.dataset or "",
        purpose=run.purpose or "",
        flower_run=run.flower_run or "",
        waits=waits,
        category=run.category or "training",
        tags=tuple(run.tag_list),
        note=run.note or "",
        metrics={},
        completes_s=None,
    )


def _allowed_actions(run: Run) -> list[str]:
    if not run.has_journal:
        return allowed_actions(cast(State, run.state), kind="app")
    return allowed_actions(cast(State, run.state), is_resumable=not run.resume_disabled)


def _newest(number: int) -> Any:
    """Build the query for the last value of each of a run's metrics; it uses the primary key index."""
    last = (
        select(Metric.place, Metric.name, func.max(Metric.round).label("round"))
        .where(Metric.run == number)
        .group_by(Metric.place, Metric.name)
        .subquery()
    )
    return select(Metric.place, Metric.name, Metric.value).join(
        last,
        (Metric.place == last.c.place)
        & (Metric.name == last.c.name)
        & (Metric.round == last.c.round)
        & (Metric.run == number),
    )


def flatten(table: Mapping[str, Any], prefix: str = "") -> list[tuple[str, str]]:
    """A run file's settings by dotted key, each as JSON."""
    flat: list[tuple[str, str]] = []
    for key, value in table.items():
        if isinstance(value, Mapping):
            flat += flatten(value, f"{prefix}{key}.")
        else:
            flat.append((f"{prefix}{key}", json.dumps(value)))
    return flat
