"""A masked run ends at the model of the unmasked one, or says why it does not."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from fl import Task
from fl.arrays import ArrayFile
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal
from fl.runfile import RunConfig, SecAggSection
from fl.tasks import registry
from fl.tasks.base import Site
from fl.worker.worker import Worker
from simulations import simulate
from simulations.engine.secure import secure_federation
from tests.support.rounds.secure_simulator import SecureSimulator, run_securely, secure_sites


class Tracker(nn.Module):
    """Keeps a moving average of its input in a buffer that has no standard name."""

    def __init__(self):
        super().__init__()
        self.register_buffer("level", torch.zeros(3))

    def forward(self, x):
        if self.training:
            self.level.lerp_(x.mean(0), 0.5)
        return x


class Sensors(Task):
    """Three inputs with the variances 1e-6, 1600 and 1e9."""

    def model(self):
        return nn.Sequential(Tracker(), nn.BatchNorm1d(3, momentum=0.9), nn.Linear(3, 2))

    def train_data(self, site):
        size = 16 * (1 + site.partition_id)
        noise = torch.randn(size, 3, generator=torch.Generator().manual_seed(site.partition_id))
        x = torch.tensor([1e-4, 1500, -2e5]) + noise * torch.tensor([1e-3, 40, 3e4])
        return TensorDataset(x, (noise[:, 1] > 0).long())

    def evaluation_data(self, site):
        return self.train_data(dataclasses.replace(site, partition_id=site.partition_id + 3))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Level(Task):
    """Learns one number, which is ``target`` at the first site and 0 at the others."""

    target: float = 1.0

    def model(self):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_data(self, site):
        size = 16 * (1 + site.partition_id)
        return TensorDataset(torch.ones(size, 1), torch.full((size, 1), self.target * (site.partition_id == 0)))

    evaluation_data = train_data

    def loss(self, model, x, y):
        return F.mse_loss(model(x), y)

    def metrics(self, outputs, targets):
        return {}


class WithMetric(Level):
    def metrics(self, outputs, targets):
        return {"bias": (outputs - targets).mean().item()}


class Workers(SecureSimulator):
    """Three sites with the real request pipeline."""

    def __init__(self, directory, config):
        directory.mkdir()
        self.credentials, secure = secure_federation(directory, list(secure_sites(3)))
        super().__init__(secure_sites(3), secure)
        self.config, self.before = config, lambda request: None

    def set_max_clip(self, site, value):
        (self.secure[site].directory / "policy.toml").write_text(f"[secagg]\nmax_clip = {value}\n")

    def _reply(self, name, site, request, arrays):
        self.before(request)
        options = dict(self.config.task)
        task = registry.create(options.pop("name"), options)
        where = Site(id=name, partition_id=int(name[-1]) - 1, num_partitions=3)
        payload = self._payloads[name, request.round, request.attempt, request.stage]
        return Worker(task, self.config.training, where, self.secure[name]).answer(request, arrays, payload)


def run_file(task="Sensors", rounds=3, rate=0.05, target=None, **tables):
    options = {"name": f"{__name__}:{task}"} | ({} if target is None else {"target": target})
    training = {"batch_size": 16, "learning_rate": rate, "momentum": 0.0, "max_batches": 3}
    return RunConfig.from_dict(
        {"task": options, "run": {"rounds": rounds}, "training": training, "secagg": {}} | tables
    )


def run(directory, config, sites=None):
    sites = sites or Workers(directory / "keys", config)
    return run_securely(directory / "masked", sites, config, sites.credentials)


def final_model(directory, config):
    with ArrayFile(model_path(directory, config.run.rounds)) as file:
        return {name: np.array(array) for name, array in file.arrays().items()}


def assert_as_unmasked(directory, config, parameters=2e-6):
    plain = dataclasses.replace(config, secagg=None)
    run_securely(directory / "plain", Workers(directory / "plain keys", plain), plain)
    masked = final_model(directory / "masked", config)
    for name, expected in final_model(directory / "plain", config).items():
        tolerance = parameters if name.endswith(("weight", "bias")) else 1e-10
        np.testing.assert_allclose(masked[name], expected, rtol=2e-6, atol=tolerance, err_msg=name)


def warnings_of(state):
    return [warning for warning in state.warnings if warning.startswith("secure aggregation")]


def clipped(state):
    return [entry.sum.clipped for entry in state.rounds.values() if entry.sum]


@pytest.mark.parametrize(
    ("secagg", "tolerance"),
    [
        ({}, 2e-6),
        ({"clip": 0.5, "l2_clip": 2.0}, 2e-6),
        ({"profile": "packed16", "weight_cap": 48}, 1e-3),
    ],
)
def test_buffers_of_any_scale_are_those_of_the_unmasked_run(tmp_path, secagg, tolerance):
    config = run_file(rounds=5, secagg=secagg)
    assert warnings_of(run(tmp_path, config)) == []
    assert_as_unmasked(tmp_path, config, tolerance)
    variances = final_model(tmp_path / "masked", config)["1.running_var"]
    assert variances[0] < 2e-6 < 5e8 < variances[2]


def test_a_written_clip_applies_to_buffers_if_a_site_refuses_the_wide_encoding(tmp_path):
    config = run_file(rounds=2, secagg={"clip": 1.0})
    sites = Workers(tmp_path / "keys", config)
    sites.set_max_clip("site-2", 1.0)
    state = run(tmp_path, config, sites)
    assert [len(state.rounds[number].opened) for number in (1, 2)] == [1, 1]
    first, total = warnings_of(state)
    assert all(part in first for part in ("secagg.clip", "site-2", "secagg.max_clip", f"{clipped(state)[0]} values"))
    assert f"{sum(clipped(state))} values" in total


def test_an_owner_who_lowers_max_clip_during_a_run_costs_one_attempt(tmp_path):
    config = run_file(secagg={"clip": 1.0})
    sites = Workers(tmp_path / "keys", config)
    sites.before = lambda request: request.round == 2 and sites.set_max_clip("site-3", 4.0)
    state = run(tmp_path, config, sites)
    assert [len(state.rounds[number].opened) for number in (1, 2, 3)] == [1, 2, 1]
    assert "site-3" in warnings_of(state)[0]


@pytest.mark.parametrize("task", ["Sensors", "Level"])
def test_a_restarted_server_unmasks_with_the_ranges_of_the_interrupted_attempt(tmp_path, monkeypatch, task):
    config = run_file(task) if task == "Sensors" else run_file(task, target=9.0, secagg={"weight_cap": 48})
    sites, append = Workers(tmp_path / "keys", config), Journal.append

    def crash(journal, event):
        if isinstance(event, events.SumLanded) and event.round == 2:
            raise KeyboardInterrupt
        return append(journal, event)

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "append", crash)
        with pytest.raises(KeyboardInterrupt):
            run(tmp_path, config, sites)
    assert len(run(tmp_path, config, sites).rounds[2].opened) == 1
    assert_as_unmasked(tmp_path, config)


def test_a_resumed_run_reports_the_clipping_that_its_journal_has_no_warning_for(tmp_path, monkeypatch):
    config = run_file("Level", rounds=2, target=24.0, rate=0.25, secagg={"clip": 11.5})
    sites, append = Workers(tmp_path / "keys", config), Journal.append

    def without_warnings(journal, event):
        if isinstance(event, events.RoundOpened) and event.round == 2:
            raise KeyboardInterrupt
        return None if isinstance(event, events.DataChecked) else append(journal, event)

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "append", without_warnings)
        with pytest.raises(KeyboardInterrupt):
            run(tmp_path, config, sites)
    (warning,) = warnings_of(run(tmp_path, config, sites))
    assert "in 1 of 2 rounds" in warning


def test_a_loss_in_the_unit_of_a_large_target_is_exact(tmp_path):
    state = run(tmp_path, run_file("Level", rounds=1, target=3e4, rate=1e-6))
    assert state.rounds[1].sum.metrics["loss"] == pytest.approx(3e4**2 / 6, rel=1e-6)
    assert warnings_of(state) == []


def test_a_written_clip_never_grows_even_if_it_is_the_default(tmp_path):
    assert clipped(run(tmp_path, run_file("Level", rounds=4, target=60.0, secagg={"clip": 1}))) == [1, 1, 1, 1]


@pytest.mark.parametrize(("secagg", "grows"), [({}, True), ({"clip": 1.0}, None), ({"clip": 2.0}, None)])
def test_a_stored_run_file_records_whether_clip_was_written(secagg, grows):
    assert RunConfig.from_dict(run_file(secagg=secagg).to_dict()).secagg.clip_grows is grows
    assert SecAggSection(**secagg).clip_grows is grows
    assert dataclasses.replace(SecAggSection(**secagg), clip=3.0).clip_grows is None


@pytest.mark.parametrize(
    ("options", "parts"),
    [
        ({"secagg": {"weight_cap": 40}}, ["secagg.weight_cap", "8 of 96", "48"]),
        ({"secagg": {"weight_cap": 0}}, ["secagg.weight_cap"]),
        ({"secagg": {"l2_clip": 0.05}}, ["secagg.l2_clip", "1 site"]),
        ({"secagg": {"clip": 7e6}, "rounds": 1}, ["secagg.clip", "rounded"]),
        ({"round": {"work": "equal_time"}}, ["round.work"]),
        ({"task": "WithMetric", "secagg": {"metrics": ["loss"]}}, ["secagg.metrics", "3 sites"]),
    ],
)
def test_each_difference_from_the_unmasked_run_is_reported_once_with_its_key(tmp_path, options, parts):
    (warning,) = warnings_of(run(tmp_path, run_file(**{"task": "Level", "rounds": 2} | options)))
    assert all(part in warning for part in parts), warning


@pytest.mark.extended
@pytest.mark.parametrize(("task", "target"), [("Sensors", None), ("Level", 0.45), ("Level", 8.0)])
def test_scaffold_matches_its_unmasked_run(tmp_path, caplog, task, target):
    config = run_file(task, rounds=4, target=target, strategy={"name": "scaffold"})
    state = simulate(config, tmp_path / "masked", sites=3)
    assert "min_cohort" not in caplog.text  # the simulator times unmasked training first
    simulate(dataclasses.replace(config, secagg=None), tmp_path / "plain", sites=3)
    assert warnings_of(state) == []
    masked = final_model(tmp_path / "masked", config)
    for name, expected in final_model(tmp_path / "plain", config).items():
        np.testing.assert_allclose(masked[name], expected, rtol=1e-5, atol=1e-6)
