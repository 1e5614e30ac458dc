"""Stages of secure aggregation in forked processes."""

import multiprocessing
import os

import numpy as np
import pytest

from fl.errors import ProcessError
from fl.runfile import RunConfig
from simulations import simulate
from simulations.engine import secure
from tests.support.rounds.killed import model_after

RUN = {"run": {"rounds": 1}, "task": {"name": "digits", "network": "linear"}, "training": {"max_batches": 1}}


@pytest.fixture(autouse=True)
def forks_for_few(monkeypatch):
    monkeypatch.setattr(secure, "MIN_SITES_TO_FORK", 3)
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: {0, 1})


def test_the_sum_is_the_plain_one_and_no_process_is_left(tmp_path):
    before = {*multiprocessing.active_children()}
    simulate(RunConfig.from_dict(RUN | {"secagg": {}}), tmp_path / "masked", sites=5)
    assert {*multiprocessing.active_children()} <= before
    simulate(RunConfig.from_dict(RUN), tmp_path / "plain", sites=5)
    np.testing.assert_allclose(model_after(tmp_path / "masked", 1), model_after(tmp_path / "plain", 1), atol=1e-5)


def test_a_crashed_worker_raises_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(secure.ParallelStages, "_answer", lambda *arguments: os._exit(9))
    with pytest.raises(ProcessError, match="the process that simulated site-1 died"):
        simulate(RunConfig.from_dict(RUN | {"secagg": {}}), tmp_path / "run", sites=3)
