"""Runs that differ only in their seed form one variant, with a short, unique label."""

from __future__ import annotations

import dataclasses
import itertools
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl.strategies import registry as strategies
from simulations.report.find import find
from simulations.report.trial import Trial, read_trial
from simulations.report.variants import Stat, metrics_of, place_of, variants


def changed(trial: Trial, seed: int = 1, **tables: dict[str, Any]) -> Trial:
    """The trial as if its configuration had been another."""
    config = {**trial.facts.config, "run": {**trial.facts.config["run"], "seed": seed}}
    for name, table in tables.items():
        config[name] = {**config[name], **table} if config.get(name) else table
    facts = dataclasses.replace(
        trial.facts, config=config, run=dataclasses.replace(trial.facts.run, seed=seed, directory=str(seed))
    )
    return dataclasses.replace(trial, facts=facts)


def labels(*trials: Trial) -> list[str]:
    return [variant.label for variant in variants(trials)]


@pytest.fixture(scope="module")
def trial(run: Path) -> Trial:
    return read_trial(run)


def test_runs_of_a_sweep_are_its_variants_over_their_seeds(sweep: Path) -> None:
    fedadam, fedavg = variants(find(sweep).trials)
    assert (fedadam.label, fedadam.seeds) == ("fedadam", (1, 2))
    assert (fedavg.label, fedavg.seeds) == ("fedavg", (1, 2))
    assert fedadam.settings == {"strategy.name": "fedadam", "strategy.server_learning_rate": 0.03}
    assert fedavg.settings == {"strategy.name": "fedavg", "strategy.server_learning_rate": None}


def test_a_single_variant_is_named_after_its_run(trial: Trial) -> None:
    assert labels(trial, changed(trial, seed=2)) == ["small-strategy-fedavg"]


def test_engine_journal_and_name_do_not_create_a_variant(trial: Trial) -> None:
    other = changed(trial, seed=2, journal={"keep_updates": True}, run={"name": "else"})
    simulation = {**other.facts.config["simulation"], "engine": {"mode": "pool"}, "scenario": {"title": "x"}}
    assert len(variants([trial, changed(other, seed=2, simulation=simulation)])) == 1


def test_a_label_has_every_setting_that_differs_except_the_options_of_a_strategy(trial: Trial) -> None:
    one, other = changed(trial, training={"learning_rate": 0.1}), changed(trial, training={"learning_rate": 1e-6})
    assert labels(one, other) == ["learning_rate 0.1", "learning_rate 1e-06"]
    assert labels(one, changed(one, strategy={"name": "fedyogi", "tau": 0.1}, training={"epochs": 3})) == [
        "fedavg, epochs 1",
        "fedyogi, epochs 3",
    ]
    rates, names = (0.1, 0.2), ("fedavg", "median")
    product = [
        changed(trial, strategy={"name": name}, training={"learning_rate": rate})
        for name, rate in itertools.product(names, rates)
    ]
    assert labels(*product) == [
        "fedavg, learning_rate 0.1",
        "fedavg, learning_rate 0.2",
        "median, learning_rate 0.1",
        "median, learning_rate 0.2",
    ]


def test_ambiguous_settings_use_their_full_key_and_absent_ones_are_marked(trial: Trial) -> None:
    variations = [
        changed(trial, strategy={"learning_rate": rate}, training={"learning_rate": other})
        for rate, other in itertools.product((1.0, 2.0), (0.1, 0.2))
    ]
    assert labels(*variations)[0] == "strategy.learning_rate 1, training.learning_rate 0.1"
    assert labels(trial, changed(trial, secagg={"clip": 1.0})) == ["no secagg", "secagg"]


def test_a_table_that_one_run_omits_is_labelled_by_the_key_that_is_not_at_its_default(trial: Trial) -> None:
    data = {"scale": "all", "categories": "listed", "classes": "listed", "min_count": 10, "cohort": 1.0}
    assert labels(trial, changed(trial, data=data)) == ["scale site", "scale all"]
    assert labels(trial, changed(trial, round={"encoding": "bfloat16"})) == ["encoding float32", "encoding bfloat16"]


def test_an_explicit_default_does_not_create_a_variant(trial: Trial) -> None:
    assert len(variants([trial, changed(trial, seed=2, data={"scale": "site"}, round={"work": "epochs"})])) == 1
    fedprox = changed(trial, strategy={"name": "fedprox"})
    default = dataclasses.asdict(strategies.create("fedprox", {}))  # type: ignore[call-overload]
    assert len(variants([fedprox, changed(fedprox, seed=2, strategy=default)])) == 1


def test_an_option_is_named_only_for_the_strategy_that_has_it(trial: Trial) -> None:
    fedadam = [changed(trial, strategy={"name": "fedadam", "server_learning_rate": rate}) for rate in (0.1, 0.2)]
    assert labels(trial, *fedadam) == [
        "fedavg",
        "fedadam, server_learning_rate 0.1",
        "fedadam, server_learning_rate 0.2",
    ]


def test_a_long_label_counts_the_remaining_differences(trial: Trial) -> None:
    training = {"epochs": 7, "batch_size": 7, "learning_rate": 0.7, "momentum": 0.7, "weight_decay": 0.7}
    assert labels(trial, changed(trial, training=training))[1].endswith(" 0.7, +1 more")


@given(st.lists(st.tuples(*[st.integers(0, 2)] * 4), min_size=1, max_size=12))
def test_variant_labels_are_unique(trial: Trial, points: list[tuple[int, ...]]) -> None:
    runs = [
        changed(trial, training={"epochs": a + 1, "batch_size": b + 1}, strategy={"name": f"s{c}"}, split={"alpha": d})
        for a, b, c, d in points
    ]
    found = labels(*runs)
    assert len(found) == len(set(found)) == len(set(points))


def test_a_seed_that_was_run_twice_counts_once_with_the_run_that_came_furthest(trial: Trial) -> None:
    short = dataclasses.replace(trial, points=trial.points[:2], directory=Path("short"))
    (variant,) = variants([trial, short])
    assert variant.trials == (trial,)
    (variant,) = variants([short, trial])
    assert variant.trials == (trial,)


def test_a_metric_is_compared_where_all_runs_that_have_it_measured_it(sweep: Path, untimed: Path) -> None:
    trials = list(find(sweep).trials)
    assert metrics_of(trials) == ["accuracy", "loss"]
    assert place_of(trials, "accuracy") == "centre"
    assert place_of([*trials, *find(untimed).trials], "accuracy") == "training"
    nothing = dataclasses.replace(trials[0], points=())
    assert place_of([*trials, nothing], "accuracy") == "centre"
    assert place_of([nothing], "accuracy") is None
    at_sites = [dataclasses.replace(point, metrics={"sites": {"f1": 0.5}}) for point in trials[0].points]
    at_centre = [dataclasses.replace(point, metrics={"centre": {"f1": 0.5}}) for point in trials[0].points]
    ones = [dataclasses.replace(trials[0], points=tuple(points)) for points in (at_sites, at_centre)]
    assert place_of(ones, "f1") is None


@given(st.lists(st.one_of(st.none(), st.floats(-1e6, 1e6), st.just(math.nan), st.just(math.inf))))
def test_a_statistic_skips_seeds_without_a_value(values: list[float | None]) -> None:
    there = [value for value in values if value is not None]
    stat = Stat.of(values)
    if not there:
        assert stat is None
        return
    assert stat is not None
    assert stat.count == len(there)
    if not all(map(math.isfinite, there)):
        assert math.isnan(stat.mean)
        return
    assert (stat.low, stat.high) == (min(there), max(there))
    assert stat.mean == pytest.approx(np.mean(there))
    deviation = math.sqrt(sum((value - stat.mean) ** 2 for value in there) / (len(there) - 1)) if len(there) > 1 else 0
    assert stat.std == pytest.approx(deviation, abs=1e-6)
