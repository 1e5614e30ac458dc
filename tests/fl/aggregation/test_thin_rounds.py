"""Thin runs with the real engine and request pipeline: rings, bytes, dropouts and crashes."""

from __future__ import annotations

import dataclasses
import io
import json

import numpy as np
import pytest
import torch
from torch import nn

import fl
from fl.aggregation.encoding import rounding_for
from fl.errors import ConfigError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.checkpoint import DIFFERENCE, model_path
from fl.journal.event_log import Journal
from fl.runfile import RunConfig
from fl.secagg.documents import text_of
from fl.tasks.base import Site
from fl.updates import difference
from fl.worker.error_feedback import ErrorFeedback
from fl.worker.state_store import DirectoryStore
from fl.worker.worker import Worker
from fl.workflows.training import Engine
from simulations import simulate
from simulations.engine.secure import secure_federation
from tests.support.errors import raises_error
from tests.support.rounds.killed import Killed, model_after
from tests.support.rounds.secure_simulator import SecureSimulator, secure_sites


@dataclasses.dataclass(frozen=True, kw_only=True)
class Drift(fl.Task):
    """Each site adds its own fixed direction to the weights, times the round's scale."""

    sizes: tuple[int, ...] = (30, 20, 10)
    scales: tuple[float, ...] = (0.01,) * 4
    width: int = 2048
    has_buffer: bool = False

    def model(self):
        model = nn.Linear(self.width, 1, bias=False)
        nn.init.constant_(model.weight, 0.5)
        if self.has_buffer:
            model.register_buffer("level", torch.zeros(300))
        return model

    def train_data(self, site):
        size = self.sizes[site.partition_id]
        return torch.zeros(size, 1), torch.zeros(size, 1)

    evaluation_data = train_data

    def direction(self, index):
        return np.random.default_rng(index).normal(size=self.width).astype(np.float32)

    def fit(self, model, data, training, seed):
        site = fl.current_site()
        model.weight.data += self.scales[site.round - 1] * torch.from_numpy(self.direction(site.partition_id))
        if self.has_buffer:
            model.level += torch.logspace(-6, 6, 300)
        return {"loss": float(site.partition_id)}


class ThinSites(SecureSimulator):
    """Sites with the real request pipeline and stored errors, and the run that they belong to."""

    def __init__(self, directory, task, **tables):
        names = secure_sites(len(task.sizes))
        (directory / "keys").mkdir(parents=True)
        self.credentials, secure = secure_federation(directory / "keys", list(names), has_public_rounding=True)
        super().__init__(names, secure)
        self.task, self.directory, self.before = task, directory / "run", lambda request: None
        self.config = RunConfig.from_dict(
            {
                "task": {"name": f"{__name__}:Drift"},
                "run": {"rounds": len(task.scales), "seed": 1, "trial": False},
                "evaluation": {"sites_every": 0},
                "round": {"quorum": 3, "deadline_s": 60.0},
                "secagg": {"profile": "thin"},
                **tables,
            }
        )
        Journal.create(self.directory, self.config.to_dict(), clock=self.time.clock).close()

    def run(self):
        with Journal(self.directory, clock=self.time.clock) as self.journal:
            strategy = create_aggregator(self.config.strategy)
            self.state = Engine(self.journal, self.config, self, strategy, credentials=self.credentials).run()
        self.sums = [self.state.round(number).sum for number in range(1, len(self.task.scales) + 1)]
        self.rings = [total.thin.profile for total in self.sums]
        self.attempts = [total.attempt for total in self.sums]
        self.model = model_after(self.directory, len(self.sums))
        return self

    def _reply(self, name, site, request, arrays):
        self.before(request)
        where = Site(id=name, partition_id=index_of(name), num_partitions=len(self.sites))
        rounding = rounding_for(self.config, self.journal, name, request)
        rounder = rounding and ErrorFeedback(rounding, DirectoryStore(self.secure[name].directory, durable=False))
        worker = Worker(self.task, self.config.training, where, self.secure[name], rounder=lambda _: rounder)
        return worker.answer(request, arrays, self._payloads[name, request.round, request.attempt, request.stage])

    def error(self):
        """Return the distance from FedAvg over each round's survivors, relative to the last round's change."""
        task, expected = self.task, 0.5
        for scale, total in zip(task.scales, self.sums, strict=True):
            indices = list(map(index_of, total.survivors))
            weights = [task.sizes[index] for index in indices]
            change = scale * np.average(list(map(task.direction, indices)), axis=0, weights=weights)
            expected = expected + change
        return np.linalg.norm(self.model[: task.width] - expected) / np.linalg.norm(change)


def index_of(name):
    return int(name.rpartition("-")[2]) - 1


@pytest.mark.parametrize(
    ("sizes", "ring"),
    [
        ((30, 20, 10), "thin"),
        ((500, 500, 500, 5), "thin"),
        ((500, 5, 5), "packed16"),
        ((500, 500, 5, 5), "packed16"),
        ((10,) * 11, "packed16"),
    ],
)
def test_one_byte_needs_three_sites_with_enough_steps_and_at_most_ten(tmp_path, sizes, ring):
    sites = ThinSites(tmp_path, Drift(sizes=sizes, scales=(0.01,) * 3)).run()
    assert (sites.rings, sites.attempts, sites.state.warnings) == (["standard", ring, ring], [1, 1, 1], [])
    assert sites.error() < (0.06 if ring == "thin" else 0.02)
    assert sites.sums[-1].metrics == {"loss": pytest.approx(np.average(range(len(sizes)), weights=sizes))}


def test_ten_sites_transfer_two_bytes_for_each_parameter_and_get_the_centres_file(tmp_path):
    task = Drift(sizes=(100,) * 9 + (1,), scales=(0.01, 0.01), width=300_000)
    sites = ThinSites(tmp_path, task).run()
    path, rebuilt = model_path(sites.directory, 2).with_name(DIFFERENCE), io.BytesIO()
    assert sites.sums[1].size_bytes + path.stat().st_size < 2.04 * task.width
    with model_path(sites.directory, 1).open("rb") as old, path.open("rb") as changes:
        difference.apply(old, changes, rebuilt.write)
    assert rebuilt.getvalue() == model_path(sites.directory, 2).read_bytes()
    assert list(sites.directory.rglob(DIFFERENCE)) == [path]
    assert sites.error() < 0.15


def test_what_the_range_clips_arrives_later_without_another_attempt(tmp_path):
    sites = ThinSites(tmp_path, Drift(scales=(0.01, 100.0, 0.01, 0.01, 0.01))).run()
    (warning,) = sites.state.warnings
    assert "they grew too fast in round 2" in warning
    assert sites.attempts == [1] * 5
    assert sites.error() < 0.01 * 10_000  # the download's rounding of the large change


@pytest.mark.guarantee
@pytest.mark.parametrize("absent", [{"site-1": (2,)}, {"site-4": (3, 4), "site-5": (3, 4)}], ids=["large", "small"])
def test_a_large_site_keeps_its_share_whichever_sites_were_in_the_previous_sum(tmp_path, absent):
    sites = ThinSites(tmp_path, Drift(sizes=(1000, 10, 10, 10, 10), scales=(0.01,) * 3))
    for site, numbers in absent.items():
        sites.sites[site].silent_at = {(number, 0, "advertise") for number in numbers}
    assert sites.run().error() < 0.03


def test_buffers_keep_their_precision_and_sites_learn_only_a_rough_total(tmp_path):
    sites = ThinSites(tmp_path, Drift(sizes=(301, 200, 100), has_buffer=True)).run()
    np.testing.assert_allclose(sites.model[-300:], 4 * np.logspace(-6, 6, 300), rtol=1e-5)
    receipt = (sites.directory / "rounds" / "0004" / "receipt.json").read_bytes()
    assert json.loads(json.loads(text_of(receipt))["config"])["thin"]["total"] == 608


@pytest.mark.parametrize(
    ("secagg", "ring"), [({"weight_cap": 0}, "thin"), ({"weight_cap": 10_000}, "packed16"), ({"clip": 1.0}, "thin")]
)
def test_a_written_cap_that_is_far_too_high_costs_one_round(tmp_path, secagg, ring):
    sites = ThinSites(tmp_path, Drift(sizes=(10, 10, 10)), secagg={"profile": "thin", **secagg}).run()
    assert sites.rings == ["standard", ring, "thin", "thin"]
    assert sites.error() < 0.06


@pytest.mark.parametrize(("key", "bound", "norm"), [("clip", 1e-4, 1e-4 * 2048**0.5), ("l2_clip", 0.1, 0.1)])
def test_a_written_bound_clips_for_good_and_warns(tmp_path, key, bound, norm):
    sites = ThinSites(tmp_path, Drift(sizes=(10, 10, 10)), secagg={"profile": "thin", key: bound}).run()
    assert np.linalg.norm(sites.model - 0.5) == pytest.approx(4 * norm / 3**0.5, rel=0.05)
    assert "secure aggregation clipped" in sites.state.warnings[0]


@pytest.mark.parametrize("stage", ["share", "mask"])
def test_after_a_dropout_the_round_is_thin_and_the_returning_site_costs_one_wider_round(tmp_path, stage):
    sites = ThinSites(tmp_path, Drift(sizes=(30, 30, 20, 20), scales=(0.01,) * 5))
    sites.sites["site-2"].silent_at = {(3, 0, stage)}
    sites.run()
    assert (sites.rings, sites.attempts) == (["standard", "thin", "thin", "standard", "thin"], [1] * 5)
    assert [len(total.survivors) for total in sites.sums] == [4, 4, 3, 4, 4]
    assert sites.error() < 0.08


@pytest.mark.guarantee
def test_a_dropout_that_may_leave_two_sites_with_steps_is_not_unmasked_in_one_byte(tmp_path):
    sites = ThinSites(tmp_path, Drift(sizes=(300, 300, 300, 3), scales=(0.01,) * 3))
    sites.sites["site-2"].silent_at = {(3, 0, "mask")}
    sites.run()
    assert (sites.rings, sites.attempts) == (["standard", "thin", "packed16"], [1, 1, 2])
    requests = [reply.request for reply in sites.replies_seen]
    assert {request.attempt for request in requests if (request.round, request.stage) == (3, "unmask")} == {2}


@pytest.mark.parametrize("stage", ["advertise", "mask", "agree", "unmask"])
def test_a_run_that_is_killed_in_any_stage_ends_with_the_model_of_its_twin(tmp_path, stage):
    twin, sites = (ThinSites(tmp_path / name, Drift(), strategy={"name": "fedavgm"}) for name in ("twin", "killed"))
    seen = []

    def kill_after_one_reply(request):
        seen.append((request.round, request.stage))
        if seen[-1] == (3, stage) and seen.count((3, stage)) == 2:
            raise Killed

    sites.before = kill_after_one_reply
    with pytest.raises(Killed):
        sites.run()
    assert sites.run().model.tobytes() == twin.run().model.tobytes()
    assert sites.rings == ["standard", "thin", "thin", "thin"]


def test_privacy_and_a_strategy_with_variables_are_refused_before_the_run():
    tables = {"task": {"name": "digits"}, "run": {"rounds": 2}, "secagg": {"profile": "thin"}}
    with raises_error(ConfigError, key="secagg.profile"):
        RunConfig.from_dict(tables | {"privacy": {"epsilon": 1.0}})
    with pytest.raises(ConfigError, match="neither sum them exactly"):
        simulate(tables | {"strategy": {"name": "scaffold"}, "training": {"momentum": 0.0}}, sites=3)
