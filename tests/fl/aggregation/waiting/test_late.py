"""Stragglers: updates that arrive after their round has closed, and count in the next one."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest

from fl.arrays import ArrayFile
from fl.errors import ConfigError
from fl.journal import events
from fl.journal.checkpoint import model_path
from tests.fl.workflows.test_training import final_model, happened, run
from tests.support.rounds.simulator import SimulatedSite, SiteSimulator, federation, honest_update, run_config

COUNTED = {"count_late": True, "deadline_s": 10.0, "quorum": 2}


def with_a_slow_site(delay_s: float) -> SiteSimulator:
    return SiteSimulator(federation(3, site_3=SimulatedSite(num_examples=30, delay_s=delay_s)))


def late(directory: Path) -> list[tuple[int, str, int, int]]:
    landed = [event for event in happened(directory, events.UpdateLanded) if event.late_from]
    return [(event.round, event.site, event.late_from, event.num_examples) for event in landed]


def test_an_update_that_is_late_counts_in_the_next_round_with_less_weight(tmp_path: Path) -> None:
    sites = with_a_slow_site(11.0)
    config = run_config(3, round=COUNTED, journal={"keep_updates": True, "keep_models": 5})
    state = run(tmp_path / "run", sites, config)
    assert late(tmp_path / "run")[0] == (2, "site-3", 1, round(30 / math.sqrt(2)))
    assert state.rounds[2].closed.survivors == ("site-1", "site-2", "site-3")
    # The round's mean, including site-3's update of the previous model.
    models = [final_model(tmp_path / "run", number) for number in range(3)]
    with ArrayFile(model_path(tmp_path / "run", 0)) as file:
        layout = file.layout
    requests = {request.round: request for request in sites.sites["site-1"].asked if request.phase == "train"}
    expected, weights = models[1].astype(np.float64), {"site-1": 10, "site-2": 20, "site-3": 21}
    for name, weight in weights.items():
        number = 1 if name == "site-3" else 2
        update = honest_update(name, requests[number], layout.split(models[number - 1]))
        vector = np.concatenate([update[key].reshape(-1) for key, _ in layout.entries])
        expected += vector.astype(np.float64) * weight / sum(weights.values())
    np.testing.assert_allclose(models[2], expected, rtol=1e-6, atol=1e-7)


def test_staler_updates_weigh_less_and_are_ignored_after_the_last_round(tmp_path: Path) -> None:
    run(tmp_path / "run", with_a_slow_site(25.0), run_config(4, round=COUNTED))
    assert late(tmp_path / "run")[0] == (3, "site-3", 1, round(30 / math.sqrt(3)))
    run(tmp_path / "short", with_a_slow_site(25.0), run_config(2, round=COUNTED))
    assert late(tmp_path / "short") == []


def test_without_count_late_a_late_update_is_recorded_but_not_used(tmp_path: Path) -> None:
    run(tmp_path / "run", with_a_slow_site(11.0), run_config(3, round={**COUNTED, "count_late": False}))
    assert happened(tmp_path / "run", events.ReplyLate)
    assert late(tmp_path / "run") == []


def test_an_update_that_arrives_during_evaluation_counts_in_the_next_round(tmp_path: Path) -> None:
    sites = with_a_slow_site(10.4)
    run(tmp_path / "run", sites, run_config(2, round=COUNTED, evaluation={"sites_every": 1, "cohort": 3}))
    assert late(tmp_path / "run")[0][:3] == (2, "site-3", 1)


def test_a_late_update_that_cannot_be_used_changes_nothing(tmp_path: Path) -> None:
    sites = with_a_slow_site(11.0)
    sites.sites["site-3"].update = lambda site, request, model: {"bias": np.full(5, np.nan, np.float32)}
    assert run(tmp_path / "run", sites, run_config(3, round=COUNTED)).status == "completed"
    assert late(tmp_path / "run") == []


def test_secure_aggregation_has_no_late_updates() -> None:
    with pytest.raises(ConfigError, match=r"round\.count_late needs individual updates"):
        run_config(round={"count_late": True}, secagg={})
