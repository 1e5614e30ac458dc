"""Reading a trial from a journal, checked against the journal's records."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl.journal import events
from fl.journal.event_log import read
from fl.report.facts import Place
from simulations import Scenario
from simulations.report.trial import Point, Trial, badness, read_trial
from simulations.world.attacks import Attackers


@pytest.fixture(scope="module")
def trial(run: Path) -> Trial:
    return read_trial(run)


def with_values(trial: Trial, values: list[float], *, place: Place = "centre", metric: str = "loss") -> Trial:
    """Return the trial with a different curve, one value per round."""
    points = [
        Point(i + 1, 10.0 * (i + 1), 100 * (i + 1), 1.0 * (i + 1), {place: {metric: value}})
        for i, value in enumerate(values)
    ]
    return dataclasses.replace(trial, points=tuple(points))


def with_sites(trial: Trial, values: dict[str, float], hostile: tuple[str, ...] = ()) -> Trial:
    at_sites = {2: {site: {"accuracy": value} for site, value in values.items()}}
    return dataclasses.replace(trial, at_sites=at_sites, hostile=dict.fromkeys(hostile, "scale"))


def test_a_point_has_the_clock_the_bytes_the_energy_and_the_metrics_of_its_round(run: Path, trial: Trial) -> None:
    sent = received = 0
    energy_j, found, parameters = 0.0, [], 0
    began_s = read(run)[0].clock_s
    for record in read(run):
        event = record.event
        if isinstance(event, events.ModelInitialised):
            parameters = event.parameters
        elif isinstance(event, events.RoundOpened):
            sent += 4 * parameters * len(event.cohort)
        elif isinstance(event, events.UpdateLanded):
            received += event.size_bytes
            energy_j += event.report["energy_j"]
        elif isinstance(event, events.RoundCommitted):
            found.append((event.round, record.clock_s - began_s, sent + received, energy_j))
    assert [point.round for point in trial.points] == [1, 2, 3, 4]
    for point, (number, at_s, size_bytes, joules) in zip(trial.points, found, strict=True):
        assert point.round == number
        assert point.at_s == pytest.approx(at_s, abs=2e-3)
        assert point.size_bytes == size_bytes
        assert point.energy_j == pytest.approx(joules)
    evaluated = {
        (record.event.round, record.event.at): record.event.metrics
        for record in read(run)
        if isinstance(record.event, events.Evaluated)
    }
    for point in trial.points:
        assert point.metrics["centre"] == evaluated[point.round, "centre"]
        assert ("sites" in point.metrics) == (point.round % 2 == 0)


def test_every_site_that_is_hostile_is_known_also_if_it_never_trained(run: Path, trial: Trial) -> None:
    scenario = Scenario.from_journal(run)
    conspiracy = Attackers(scenario.hostile, 1)
    names = {site for sites in trial.at_sites.values() for site in sites}
    hostile = {site for site in names if conspiracy.of(site)}
    assert 0 < len(hostile) < len(names)
    assert hostile <= set(trial.hostile)
    assert not hostile & set(trial.spread(4, "accuracy"))
    assert set(trial.spread(4, "accuracy")) == set(trial.at_sites[4]) - hostile


def test_time_is_simulated_where_something_takes_simulated_time(trial: Trial, untimed: Path) -> None:
    assert trial.is_timed
    assert trial.simulated_s == trial.points[-1].at_s
    plain = read_trial(untimed)
    assert not plain.is_timed
    assert plain.simulated_s is None
    assert plain.points[-1].energy_j is None


def test_non_finite_values_are_reported_and_excluded_from_curves(trial: Trial) -> None:
    odd = with_values(trial, [2.0, math.inf, math.nan])
    assert [value for _, value in odd.curve("centre", "loss")] == [2.0]
    assert odd.diverged_in == 2
    assert math.isnan(odd.final("centre", "loss") or 0.0)
    assert with_values(trial, [2.0, 1.0]).diverged_in is None
    assert odd.final("sites", "loss") is None


@given(st.lists(st.floats(0, 1), min_size=1, max_size=40))
def test_the_worst_decile_is_the_mean_of_the_worst_ten_per_cent(trial: Trial, values: list[float]) -> None:
    fair = with_sites(trial, {f"site-{i}": value for i, value in enumerate(values)}).fairness("accuracy")
    assert fair is not None
    worst = sorted(values)[: math.ceil(len(values) / 10)]
    assert fair.worst_decile == pytest.approx(np.mean(worst))
    assert fair.worst == min(values)
    assert fair.std == pytest.approx(np.std(values))
    assert fair.num_sites == len(values)


def test_the_worst_decile_excludes_hostile_sites_and_ranks_non_finite_values_worst(trial: Trial) -> None:
    fair = with_sites(trial, {"a": 0.0, "b": 0.5, "c": 0.9}, hostile=("a",)).fairness("accuracy")
    assert fair is not None
    assert (fair.num_sites, fair.worst_site, fair.worst, fair.round) == (2, "b", 0.5, 2)
    lost = with_sites(trial, {"b": 0.5, "c": 0.9, "d": math.nan}).fairness("accuracy")
    assert lost is not None
    assert lost.worst_site == "d"
    assert math.isnan(lost.worst_decile)
    assert with_sites(trial, {"a": 0.0}, hostile=("a",)).fairness("accuracy") is None


@pytest.mark.parametrize(
    ("metric", "is_higher"),
    [
        ("accuracy", True),
        ("balanced_accuracy", True),
        ("f1", True),
        ("loss", False),
        ("val_loss", False),
        ("personalised_auc_site_mean", True),
        ("mse", False),
    ],
)
def test_a_built_in_metric_has_its_direction(metric: str, is_higher: bool) -> None:
    assert (badness(metric, 1.0) < badness(metric, 0.0)) == is_higher
