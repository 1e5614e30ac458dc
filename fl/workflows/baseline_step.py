"""The centre's part of ``[baseline]``: has each site train alone and compare, and then sums the differences.

A local training is one request for each round, so that a round's deadlines and limits apply to it.
"""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.aggregation.aggregator import Aggregator, Sum
from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import list_reasons
from fl.arrays import ArrayFile, vector_of
from fl.config import to_dict
from fl.errors import RunError
from fl.journal import checkpoint, events
from fl.journal.best_round import chosen_round, described_round
from fl.journal.state import RunState
from fl.metrics import APPROXIMATE_AUROC, CLIPPED_LOSS, direction_of, estimates, pooled, unit_influence
from fl.metrics.estimates import Baseline, LocalComparison, MetricEstimate, Units, Variance
from fl.projects.script import POOLED
from fl.protocol.operations import CompareBaseline, Operation, Selection, TrainBaseline
from fl.protocol.port import Reply
from fl.queries.baseline_comparison import SiteDifferences
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.secagg.vectors import vector_digest
from fl.system.text import counted
from fl.workflows import complete_model, interval_step, standardisation
from fl.workflows.all_sites import AllSites
from fl.workflows.workflow import Result, Step, Workflow

log = logging.getLogger(__name__)

PURPOSE = "the local baseline"
WORKFLOW = "baseline"
_COMPARISON = "comparison"

BORROWED_KEYS = ("scale", "shares")
"""The results of ``[data]`` that a site computes itself when it is alone. The others define the model's shape or the
unit of its loss."""

UNAVAILABLE = "a class, or the evaluation set, is too small at the site, or it has no values for each example"


def selection_of(config: RunConfig, state: RunState) -> Selection | None:
    """Return the rule by which the sites' evaluations have chosen the run's model, if they have."""
    evaluation = config.evaluation
    chosen = chosen_round(state, config.to_dict())
    if chosen is None or chosen.at != "sites":
        return None
    metric = (evaluation.best_by or "loss").replace(CLIPPED_LOSS, "loss")
    direction: Any = direction_of(metric, evaluation.directions)
    return Selection(
        metric=metric, direction=direction, every=evaluation.sites_every or 1, patience=evaluation.patience
    )


def threshold_of(state: RunState) -> float | None:
    """Return the threshold of the run's model, if it has one."""
    point = state.threshold and state.threshold.operating_point
    return point.threshold if point else None


def num_rounds(config: RunConfig, state: RunState) -> int:
    """Return the rounds of the local training. One that stops by its own validation may use all of the run's."""
    assert config.baseline
    if selection_of(config, state):
        return config.baseline.rounds or config.run.rounds
    return config.baseline.rounds or described_round(state, config.to_dict())


def without_sums(config: RunConfig, state: RunState, cause: str) -> Baseline:
    """Return the result of a run whose centre learns nothing of the comparisons."""
    return Baseline(
        rounds=num_rounds(config, state),
        is_selected=bool(selection_of(config, state)) or None,
        has_own_values=bool(state.measured and POOLED in state.measured.agreed) or None,
        cause=cause,
    )


def lacking_sites(config: RunConfig, state: RunState) -> tuple[str, ...]:
    """Return the sites that trained the federated model, but have not finished their baselines."""
    trained = state.baseline_answers.get(_round_step(num_rounds(config, state)), set())
    compared = state.baseline_answers.get(_COMPARISON, set())
    return tuple(sorted(state.trained - (trained & compared)))


def train_and_compare(exchange: Exchange, config: RunConfig, number: int) -> None:
    """Do what is left of the sites' own work, for a comparison with the model of this round.

    Raises:
        StepFailedError: If it lacks a site that the run cannot continue without.
    """
    state = exchange.journal.state
    if WORKFLOW in state.sums:  # the difference from that sum would reveal the baseline of a site that has returned
        return
    sites = state.trained.union(exchange.online())
    failures = {} if _COMPARISON in state.baseline_answers else _train(exchange, config, sites)
    evaluation = config.evaluation
    is_selected = selection_of(config, state) or threshold_of(state) is not None
    operation = CompareBaseline(
        rounds=num_rounds(config, state),
        main_metric=evaluation.best_by or "",
        directions=evaluation.directions or {},
        is_selected=bool(is_selected and not evaluation.final_test),
        threshold=threshold_of(state),
        is_test=evaluation.final_test or None,
        group_name=evaluation.group_name,
    )
    model = checkpoint.model_path(exchange.journal.directory, number)
    with complete_model.trained_file(model, exchange.journal.directory) as file:
        failures = _ask(exchange, config, _COMPARISON, operation, sites, file) | failures
    if failures:
        exchange.warn(f"{counted(len(failures), 'site has', 'sites have')} no local baseline{list_reasons(failures)}")


def _train(exchange: Exchange, config: RunConfig, sites: set[str]) -> dict[str, str]:
    """Have the sites train, and return those that the run has continued without, with the reasons."""
    assert config.baseline
    journal = exchange.journal
    rounds = num_rounds(config, journal.state)
    settings = to_dict(dataclasses.replace(config.baseline, rounds=rounds))
    schedule_rounds = config.baseline.rounds or config.run.rounds
    initial_model = checkpoint.model_path(journal.directory, 0)
    agreed = exchange.agreed
    if journal.state.measured:  # otherwise they belong to the initial model
        not_borrowed = {key: value for key, value in agreed.items() if key not in BORROWED_KEYS}
        exchange.amend(standardisation.with_own_values(not_borrowed))
    failures: dict[str, str] = {}
    # After a resume, the sites that have missed the last request get it again.
    selection = selection_of(config, journal.state)
    may_stop_after = journal.state.committed_rounds if selection and selection.patience else rounds
    for number in _requested_rounds(min(journal.state.baseline_rounds, rounds - 1), rounds, may_stop_after):
        operation = TrainBaseline(
            settings=settings,
            through=number,
            schedule_rounds=schedule_rounds,
            selection=selection,
            threshold_for=None if threshold_of(journal.state) is None else config.evaluation.threshold_for,
            has_test=config.evaluation.final_test or None,
        )
        failures |= _ask(exchange, config, _round_step(number), operation, sites - failures.keys(), initial_model)
        if failures.keys() == sites:
            break
        if number > journal.state.baseline_rounds:
            journal.append(events.BaselineTrained(round=number, rounds=rounds))
            log.info("baseline round %d of %d: %s", number, rounds, counted(len(sites) - len(failures), "site"))
    exchange.amend(agreed)
    return failures


def _requested_rounds(done: int, rounds: int, may_stop_after: int) -> Iterator[int]:
    """Yield the round up to which each request trains.

    The centre does not learn when a site has stopped early, so requests beyond the federation's rounds cover more.

    Example:
        >>> list(_requested_rounds(0, 20, 3))
        [1, 2, 3, 4, 5, 6, 7, 9, 11, 14, 17, 20]
    """
    while done < rounds:
        done = min(rounds, done + 1 + max(0, done - may_stop_after) // 4)
        yield done


def _round_step(number: int) -> str:
    return f"round {number}"


def _ask(
    exchange: Exchange, config: RunConfig, step: str, operation: Operation, sites: set[str], model: Path
) -> dict[str, str]:
    """Ask the sites that have not finished a step, and return those that the run has continued without."""

    def record(replies: Sequence[Reply]) -> None:
        exchange.journal.append(events.BaselineAnswered(step=step, sites=tuple(sorted(it.site for it in replies))))

    pending = sites.difference(exchange.journal.state.baseline_answers.get(step, ()))
    return AllSites(exchange, config, PURPOSE, pending).request(operation, config.run.seed, model, record)


def summarise(
    aggregator: Aggregator, config: RunConfig, model: interval_step.Evaluated, sites: Sequence[str]
) -> Baseline:
    """Return the means of the differences at the sites of the federated model's evaluation."""
    journal = aggregator.exchange.journal
    with ArrayFile(checkpoint.model_path(journal.directory, 0)) as file:
        initial_model = vector_digest(vector_of(file.arrays())).hex()
    names = tuple("auroc" if name == APPROXIMATE_AUROC else name for name in model.result["metrics"])
    count = SiteDifferences(
        model=model.result["model"], initial_model=initial_model, counted=names, is_test=model.is_test
    )
    minimum = MIN_SITES if aggregator.masking else 1
    workflow = _Differences(count, minimum, _means_among(names, model.asked))
    try:
        result = interval_step.run_at_all(aggregator, WORKFLOW, workflow, sites)
    except RunError as err:
        return without_sums(config, journal.state, err.message)
    found = result.value
    units = Units(
        count=found["units"],
        rows=found["rows"],
        sites=len(sites),
        sites_with_patients=found["sites_with_patients"],
        group_name=config.evaluation.group_name,
    )
    metrics = {}
    for name, num_sites in found["counts"].items():
        if name in found["withheld"]:
            metrics[name] = LocalComparison(difference=MetricEstimate(cause=pooled.SMALL_CELLS), num_sites=num_sites)
        elif name in found["metrics"]:
            metrics[name] = _comparison(found, name, model.asked, has_values=name in found["with_values"])
        else:
            cause = "fewer than three sites have a comparison" if minimum > 1 else "no site has a comparison"
            cause = unit_influence.obstacle(name, model.asked, model.sums) or cause
            metrics[name] = LocalComparison(difference=MetricEstimate(cause=cause), num_sites=num_sites)
    own = {site: _of_site(sums, names, model.asked) for site, sums in found["sites"].items()}
    return dataclasses.replace(without_sums(config, journal.state, ""), units=units, metrics=metrics, sites=own)


def _means_among(names: Sequence[str], asked: Sequence[str]) -> frozenset[str]:
    """Return the metrics whose pooled value is the mean of the sites' values, weighted as the differences are."""
    not_linear = {*pooled.of_classes(asked), *pooled.REGRESSION_METRICS} - {"brier"}
    return frozenset(names) - not_linear


@dataclasses.dataclass(frozen=True)
class _Differences(Workflow[tuple[Sum, ...]]):
    """Counts the sites that contribute to each metric, and then sums the metrics that have at least ``minimum``."""

    count: SiteDifferences
    minimum: int
    means: frozenset[str]

    def start(self) -> tuple[Sum, ...]:
        return ()

    def next(self, state: tuple[Sum, ...]) -> Step | Result:
        if not state:
            return Step(self.count)
        counted = self.count.read(state[0].vector_P)
        counts = counted["counts"]
        query = self._query(counts, len(state[0].survivors))
        if len(state) == 1:
            return Step(query)
        total = state[1]
        own = {site: query.read(numbers_P) for site, numbers_P in total.per_site.items()}
        found = query.read(total.vector_P) | {"counts": counts, "with_values": query.with_values, "sites": own}
        return Result(found | {"withheld": counted["withheld"]}, total)

    def absorb(self, state: tuple[Sum, ...], total: Sum) -> tuple[Sum, ...]:
        return (*state, total)

    def _query(self, counts: Mapping[str, int], num_sites: int) -> SiteDifferences:
        metrics = tuple(name for name, count in counts.items() if count >= self.minimum)
        # Subtracted from the pooled mean, the mean of the other sites would reveal that of the few without a baseline.
        revealing = {name for name in self.means.intersection(metrics) if 0 < num_sites - counts[name] < self.minimum}
        with_values = tuple(name for name in metrics if name not in revealing)
        return dataclasses.replace(self.count, counted=(), metrics=metrics, with_values=with_values)


def _comparison(answer: Mapping[str, Any], name: str, asked: Sequence[str], *, has_values: bool) -> LocalComparison:
    """Return a metric's comparison from one site's answer, or from the sum of all."""
    sums = answer["metrics"][name]
    weight = sums["weight"]
    if weight <= 0 or sums["df"] <= 0:
        return LocalComparison(difference=MetricEstimate(cause=UNAVAILABLE))
    difference = sums["difference"] / weight
    federated = sums["federated"] / weight
    is_delong = name == "auroc" and name in asked and answer["units"] == answer["rows"]
    variance = Variance(sums["variance"] / weight**2, math.inf if is_delong else sums["df"])
    return LocalComparison(
        federated=federated if has_values else None,
        local=federated - difference if has_values else None,
        difference=estimates.of_difference(difference, variance, magnitude=abs(federated)),
        num_sites=sums["sites"],
    )


def _of_site(answer: Mapping[str, Any], names: Sequence[str], asked: Sequence[str]) -> dict[str, LocalComparison]:
    unavailable = dict.fromkeys(names, LocalComparison(difference=MetricEstimate(cause=UNAVAILABLE)))
    return unavailable | {name: _comparison(answer, name, asked, has_values=True) for name in answer["metrics"]}
