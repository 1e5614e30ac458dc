"""Equal-time rounds: sites of different speeds each train as much as fits into the same time."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fl import seeding
from fl.arrays import vector_of
from fl.errors import ConfigError
from fl.journal import events
from fl.journal.event_log import read
from fl.policy.request_checks import RULES
from fl.protocol.operations import Train
from fl.protocol.port import Request
from fl.runfile import RunConfig
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.loop import initial_arrays, train
from fl.worker.worker import Worker
from simulations import Scenario, simulate
from simulations.parity import prove
from simulations.progress_line import Progress

RUN: dict[str, Any] = {
    "task": {"name": "digits", "network": "mlp"},
    "run": {"rounds": 4, "seed": 5},
    "training": {"batch_size": 128, "epochs": 2},
    "evaluation": {"sites_every": 0},
    "population": {"sites": 8},
    "devices": [{"name": "pc", "samples_per_s": 1.0}, {"name": "server", "samples_per_s": 10.0}],
}


def of_kind(directory: Path, kind: type[events.Event]) -> list[Any]:
    return [record.event for record in read(directory) if isinstance(record.event, kind)]


def test_from_the_second_round_on_all_sites_take_about_the_same_time(tmp_path: Path) -> None:
    simulate(Scenario.from_dict({**RUN, "round": {"work": "equal_time"}}), tmp_path / "run")
    times: dict[int, list[float]] = {}
    for landed in of_kind(tmp_path / "run", events.UpdateLanded):
        times.setdefault(landed.round, []).append(landed.waited_s)
    assert max(times[1]) > 9 * min(times[1])
    for number in (2, 3, 4):
        assert max(times[number]) < 1.5 * min(times[number])
    opened = of_kind(tmp_path / "run", events.RoundOpened)
    assert opened[0].work == {}
    assert {epochs for epochs, _ in opened[1].work.values()} > {1}
    assert opened[1].work.keys() == set(opened[1].cohort)


@pytest.mark.parametrize(("told", "done"), [(2.0, 2.0), (400.0, 4.0), (0.0, 0.1)])
def test_a_site_never_masks_more_than_its_share_whatever_the_server_requests(told: float, done: float) -> None:
    task, site, training = registry.create("digits", {"network": "mlp"}), Site(id="site-1"), TrainingConfig()
    arrays = initial_arrays(task, 1)
    request = Request(phase="secagg", stage="mask", round=2, attempt=1, seed=1, options={"effort": {"site-1": told}})
    worker = Worker(task, training, site)
    masked = worker._releasable_result(worker._decode(request, arrays, None), RULES[Train])
    trained = train(task, arrays, site, training, seed=seeding.derive(1, "site-1"), effort=done)
    expected_P = vector_of(trained.update) / math.sqrt(trained.effort)
    assert trained.effort == pytest.approx(done, abs=0.05)
    np.testing.assert_allclose(masked.vector_P, expected_P, rtol=1e-6)


SECURE: dict[str, Any] = {**RUN, "secagg": {"weight_cap": 100}, "round": {"work": "equal_time"}}


def test_equal_time_also_works_with_secure_aggregation(tmp_path: Path) -> None:
    simulate(Scenario.from_dict(SECURE), tmp_path / "run")
    masked = [it for it in of_kind(tmp_path / "run", events.StageClosed) if it.stage == "mask"]
    first, *later = [list(it.each_s.values()) for it in masked]
    assert max(first) > 9 * min(first)
    assert len(later) == 3
    for times in later:
        assert max(times) < 2.5 * min(
            times
        )  # a site of 100 examples does one batch at least, and 4 times the work at most
    opened = of_kind(tmp_path / "run", events.RoundOpened)
    assert opened[0].effort == {}
    assert opened[1].effort.keys() == set(opened[1].cohort)
    assert not any(it.work for it in opened)


class Killed(BaseException):
    """Simulates a process crash."""


def test_a_run_that_is_resumed_asks_for_the_same_work(tmp_path: Path) -> None:
    scenario = Scenario.from_dict({**RUN, "round": {"work": "equal_time"}})
    whole = simulate(scenario, tmp_path / "whole")

    def killed(progress: Progress) -> None:
        if progress.round == 2:
            raise Killed

    with pytest.raises(Killed):
        simulate(scenario, tmp_path / "cut", progress=killed)
    assert simulate(scenario, tmp_path / "cut").model_digest == whole.model_digest


@pytest.mark.extended
def test_a_resumed_secure_run_requests_the_same_work(tmp_path: Path) -> None:
    scenario = Scenario.from_dict(SECURE)
    simulate(scenario, tmp_path / "whole")

    def killed(progress: Progress) -> None:
        if progress.round == 2:
            raise Killed

    with pytest.raises(Killed):
        simulate(scenario, tmp_path / "cut", progress=killed)
    simulate(scenario, tmp_path / "cut")
    whole, cut = (of_kind(tmp_path / name, events.RoundOpened) for name in ("whole", "cut"))
    assert [it.effort for it in cut] == [it.effort for it in whole]


def test_features_incompatible_with_equal_time_are_rejected(tmp_path: Path) -> None:
    run = {key: value for key, value in RUN.items() if key not in ("population", "devices")}
    simulate(RunConfig.from_dict({**run, "round": {"work": "equal_time"}}), tmp_path / "run")
    with pytest.raises(ConfigError, match="amount of training depended on its speed"):
        prove(tmp_path / "run", tmp_path / "again")
