"""Read one simulated run's journal into a ``Trial``: per-round metrics and costs, and per-site metrics, for reports."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.aggregation import ancestry
from fl.config import load
from fl.journal.event_log import read
from fl.journal.events import Personalised
from fl.journal.state import RunState
from fl.metrics import Metrics, declared_directions, direction_of
from fl.privacy.guarantee import Guarantee
from fl.report.facts import Answer, Facts, Place, Round
from fl.report.facts.gather import gather
from simulations.outcome import PERSONALISED, Expected, figures_of
from simulations.scenario import SIMULATION, AboutSection
from simulations.world.attacks import Attackers, HostileConfig
from simulations.world.faults import FaultConfig

PLACES: tuple[Place, ...] = ("centre", "sites", "training")
"""Where metrics are measured, in order of preference."""

DECILE = 0.1
"""The fraction of worst sites whose mean is reported."""


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    """One committed round.

    Attributes:
        round: From 1.
        at_s: Seconds from the start of the run to this round's model; simulated seconds if the run is timed.
        size_bytes: Cumulative training traffic in both directions, excluding evaluations.
        energy_j: Cumulative training energy; ``None`` if no site reports it.
        metrics: Means by place.
    """

    round: int
    at_s: float
    size_bytes: int
    energy_j: float | None
    metrics: Mapping[Place, Mapping[str, float]]


@dataclasses.dataclass(frozen=True, slots=True)
class Fairness:
    """How one metric of one model varies across sites, excluding hostile sites.

    Attributes:
        round: The model's round.
        num_sites: Number of sites evaluated.
        worst_decile: The mean over the worst 10 % of sites, and at least one site.
        std: The standard deviation over the sites.
        worst_site: The name of the worst site.
        worst: Its value.
    """

    round: int
    num_sites: int
    worst_decile: float
    std: float
    worst_site: str
    worst: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """One simulated run.

    Attributes:
        directory: Its journal.
        facts: The report data, without per-round and per-site details.
        points: The committed rounds.
        at_sites: Evaluation metrics by round and site name.
        hostile: The attack kind of each hostile site that received a request.
        expected: The scenario's expectations and their results.
        is_timed: Whether its time is simulated.
        wall_s: Wall time of the simulation.
        evaluation_rows: The examples of the last evaluation at the sites.
    """

    directory: Path
    facts: Facts
    points: tuple[Point, ...]
    at_sites: Mapping[int, Mapping[str, Mapping[str, float]]]
    hostile: Mapping[str, str]
    expected: tuple[Expected, ...]
    is_timed: bool
    wall_s: float
    evaluation_rows: int = 0

    @property
    def seed(self) -> int:
        """The run's seed; 0 for a deployed Flower app, whose seed is secret."""
        return _seed(self.facts)

    @property
    def directions(self) -> Mapping[str, str]:
        return declared_directions(self.facts.config)

    @property
    def is_finished(self) -> bool:
        """Whether the run completed."""
        return self.facts.run.status == "completed"

    def curve(self, place: Place, metric: str) -> list[tuple[Point, float]]:
        """Return the rounds in which a metric was measured at a place, with its mean. Skips non-finite values."""
        found = ((point, point.metrics.get(place, {}).get(metric, math.nan)) for point in self.points)
        return [(point, value) for point, value in found if math.isfinite(value)]

    def final(self, place: Place, metric: str) -> float | None:
        """Return the value of the run's result, which may be non-finite, or ``None`` if there is none."""
        values = {point.round: point.metrics.get(place, {}).get(metric) for point in self.points}
        number = self._final_round([number for number, value in values.items() if value is not None])
        return None if number is None else values[number]

    def _final_round(self, measured: Sequence[int]) -> int | None:
        """Return the last of these rounds, preferring those up to the one whose model is the run's result."""
        result_round = self.facts.summary.result_round or math.inf
        return max([number for number in measured if number <= result_round] or measured, default=None)

    @property
    def diverged_in(self) -> int | None:
        """The first round with a metric that is neither finite nor undefined; ``None`` if there is none."""
        undefined = self.facts.summary.undefined_in_any_round
        for point in self.points:
            values = (
                value
                for metrics in point.metrics.values()
                for name, value in metrics.items()
                if name.removeprefix(PERSONALISED) not in undefined
            )
            if not all(map(math.isfinite, values)):
                return point.round
        return None

    @property
    def simulated_s(self) -> float | None:
        """Simulated seconds until its last model; ``None`` where nothing takes simulated time."""
        return self.points[-1].at_s if self.is_timed and self.points else None

    def measures(self, place: Place, metric: str) -> bool:
        """Whether a metric was measured at a place."""
        return bool(self.curve(place, metric))

    def spread(self, round: int, metric: str) -> dict[str, float]:
        """Return each honest site's metric for a round's model."""
        return {
            site: metrics[metric]
            for site, metrics in self.at_sites.get(round, {}).items()
            if site not in self.hostile and metric in metrics
        }

    def fairness(self, metric: str) -> Fairness | None:
        """Return the fairness of the run's result at the sites, or ``None`` if there is none.

        No site is worst by a metric without a known direction.
        """
        number = self._final_round([number for number in self.at_sites if self.spread(number, metric)])
        if number is None or not direction_of(metric, self.directions):
            return None
        values = self.spread(number, metric)
        ranked = sorted(
            values, key=lambda site: (badness(metric, values[site], directions=self.directions), site), reverse=True
        )
        last = ranked[: math.ceil(DECILE * len(ranked))]
        return Fairness(
            round=number,
            num_sites=len(ranked),
            worst_decile=float(np.mean([values[site] for site in last])),
            std=float(np.std([*values.values()])),
            worst_site=ranked[0],
            worst=values[ranked[0]],
        )


def badness(metric: str, value: float, *, directions: Mapping[str, str] | None = None) -> float:
    """Return a sort key for a metric with a known direction: higher is worse, and non-finite values are worst."""
    direction = direction_of(metric, directions)
    assert direction, metric
    if not math.isfinite(value):
        return math.inf
    return -value if direction == "higher" else value


def directions_of(trials: Iterable[Trial]) -> dict[str, str]:
    """Return the directions that any of the runs declares, without those that another run contradicts."""
    pairs = {pair for trial in trials for pair in trial.directions.items()}
    counts = Counter(name for name, _ in pairs)
    return {name: direction for name, direction in sorted(pairs) if counts[name] == 1}


def comparable(trials: Sequence[Trial], stated: Mapping[str, str] | None = None) -> list[Trial]:
    """Give runs the same directions and, if any is personalised, all of them ``personalised_`` metrics.

    Without personalisation, each site uses the global model, so the metrics are those of its evaluation there.
    The ``stated`` directions replace those of the runs.
    """
    directions = {**directions_of(trials), **(stated or {})}
    found = []
    is_personalised = any(trial.facts.summary.personalisation for trial in trials)
    for trial in trials:
        if directions != trial.directions:
            evaluation = {**trial.facts.config.get("evaluation", {}), "directions": directions}
            facts = dataclasses.replace(trial.facts, config={**trial.facts.config, "evaluation": evaluation})
            trial = dataclasses.replace(trial, facts=facts)
        if is_personalised and trial.points and trial.is_finished and not trial.facts.summary.personalisation:
            number = trial.facts.summary.result_round
            result = next((point for point in trial.points if point.round == number), trial.points[-1])
            trial = _with_personalised(trial, result.metrics.get("sites", {}), trial.at_sites.get(result.round, {}))
        found.append(trial)
    return found


def _with_personalised(trial: Trial, overall: Metrics, by_site: Mapping[str, Metrics]) -> Trial:
    """Add metrics with the prefix ``personalised_`` to the last round."""
    if not (overall and trial.points):
        return trial

    def merged(known: Metrics, personalised: Metrics) -> Metrics:
        return {**known, **{PERSONALISED + name: value for name, value in personalised.items()}}

    *earlier, last = trial.points
    last = dataclasses.replace(last, metrics={**last.metrics, "sites": merged(last.metrics.get("sites", {}), overall)})
    sites = dict(trial.at_sites.get(last.round, {}))
    sites |= {site: merged(sites.get(site, {}), metrics) for site, metrics in by_site.items()}
    at_sites = {**trial.at_sites, last.round: sites} if sites else trial.at_sites
    return dataclasses.replace(trial, points=(*earlier, last), at_sites=at_sites)


def read_trial(directory: Path) -> Trial:
    """Read a journal, which may belong to a run in progress.

    Raises:
        JournalError: If it is not a journal, or damaged.
    """
    records = read(directory)
    facts = gather(directory, records)
    tables = facts.config.get(SIMULATION) or {}
    figures = ancestry.with_model_epsilon(figures_of(records, is_timed=_is_timed(tables)), facts.summary.guarantee)
    points = tuple(_points(facts.rounds))
    if facts.summary.guarantee:
        state = RunState.of(records)
        points = tuple(_with_ancestors(point, ancestry.of_round(state, facts.config, point.round)) for point in points)
    answers = [answer for entry in facts.rounds for answer in entry.answers]
    sessions = facts.run.sessions
    evaluations = [entry.measured["sites"] for entry in facts.rounds if "sites" in entry.measured]
    trial = Trial(
        directory=directory,
        facts=dataclasses.replace(facts, rounds=(), sites=(), initialisation=()),
        points=points,
        at_sites={entry.number: found for entry in facts.rounds if (found := _at_sites(entry.answers))},
        hostile=_hostile(tables, answers, _seed(facts)),
        expected=tuple(Expected(name, bound, figures.get(name)) for name, bound in _expect(tables).items()),
        is_timed=_is_timed(tables),
        wall_s=sum((session.updated - session.started).total_seconds() for session in sessions),
        evaluation_rows=evaluations[-1].num_examples if evaluations else 0,
    )
    event = next((record.event for record in reversed(records) if isinstance(record.event, Personalised)), None)
    return _with_personalised(trial, event.metrics, event.site_metrics) if event else trial


def _with_ancestors(point: Point, guarantee: Guarantee | None) -> Point:
    training = ancestry.with_model_epsilon(point.metrics.get("training", {}), guarantee)
    return dataclasses.replace(point, metrics={**point.metrics, "training": training})


def _seed(facts: Facts) -> int:
    return int(facts.config["run"]["seed"]) if facts.run.seed is None else facts.run.seed


def _points(rounds: Iterable[Round]) -> Iterable[Point]:
    size_bytes, energy_j = 0, None
    for entry in rounds:
        training = [answer for answer in entry.answers if answer.phase == "train"]
        size_bytes += sum(answer.sent_bytes + answer.received_bytes for answer in training)
        used = [answer.energy_j for answer in training if answer.energy_j is not None]
        energy_j = (energy_j or 0.0) + sum(used) if used else energy_j
        if entry.folded_s is not None:
            metrics = {place: measured.metrics for place, measured in entry.measured.items()}
            yield Point(entry.number, entry.folded_s, size_bytes, energy_j, metrics)


def _at_sites(answers: Sequence[Answer]) -> dict[str, Mapping[str, float]]:
    return {
        answer.site: answer.metrics
        for answer in answers
        if answer.phase == "evaluate" and answer.outcome == "answered" and answer.metrics
    }


def _hostile(tables: Mapping[str, Any], answers: Iterable[Answer], seed: int) -> dict[str, str]:
    """Derive the hostile sites from their names and the seed, because evaluation replies do not identify them."""
    configs = [load(HostileConfig, entry, table=HostileConfig.TABLE) for entry in tables.get("hostile") or ()]
    attackers = Attackers(configs, (tables.get("population") or {}).get("seed", seed))
    sites = {answer.site for answer in answers} if configs else set()
    return {site: config.kind for site in sorted(sites) if (config := attackers.of(site)) is not None}


def _is_timed(tables: Mapping[str, Any]) -> bool:
    """Return whether the scenario uses simulated time, by the same rule as ``simulations.world.simulated``."""
    faults = load(FaultConfig, tables.get("faults") or {}, table="faults")
    return bool(tables.get("devices") or tables.get("links")) or faults != FaultConfig()


def _expect(tables: Mapping[str, Any]) -> Mapping[str, Any]:
    return load(AboutSection, tables.get("scenario") or {}, table="scenario").expect
