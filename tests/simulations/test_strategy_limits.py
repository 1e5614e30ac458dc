"""A strategy never commits values that are not finite, and names itself if it needs more sites."""

import dataclasses

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

import fl
from fl import cli
from fl.errors import ConfigError, RunError, TooFewSitesError
from fl.journal import spool
from fl.report.condition import remedy
from fl.strategies import FedAvg
from simulations.world.attacks import Attackers, HostileConfig
from tests.support.errors import raises_error

NOISE = {"kind": "noise", "share": 0.15, "factor": 1e25, "from_round": 2}


def rows(site):
    x = torch.randn(20, 6, generator=torch.Generator().manual_seed(int(site.id[-1])))
    return x, (x[:, 0] + x[:, 1] > 0).long()


def simulate(directory, strategy, *, sites=7, read=rows, tables=None, **options):
    task = fl.Task.from_datasets(lambda: nn.Linear(6, 2), read)
    overrides = {"strategy.name": strategy, "engine.mode": "sequential", **(tables or {})}
    return fl.simulate(task, directory, sites=sites, rounds=3, overrides=overrides, **options)


def assert_stopped_after_round_1(directory):
    state = fl.load_state(directory)
    assert (state.status, state.committed_rounds) == ("failed", 1)
    assert not remedy(state.ended.cause, 1, None, is_app=False).resumes
    arrays = [array for path in directory.rglob("*.safetensors") for array in load_file(path).values()]
    assert arrays
    assert all(np.isfinite(array).all() for array in arrays)


@pytest.mark.parametrize("strategy", ["fedadam", "fedadagrad", "fedyogi", "flwr.serverapp.strategy:FedAdam"])
def test_an_update_that_overflows_the_optimiser_is_not_committed_also_on_resume(tmp_path, strategy):
    attackers = Attackers([HostileConfig(**NOISE)], seed=0)
    hostile = [site for site in map("site-{}".format, range(1, 8)) if attackers.of(site)]
    for _ in range(2):
        with pytest.raises(RunError, match=f"round 2 .* from ({'|'.join(hostile)}),") as raised:
            simulate(tmp_path, strategy, tables={"hostile": [NOISE]})
        assert raised.value.code == "not_finite"
        assert_stopped_after_round_1(tmp_path)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Exploding(FedAvg):
    def step(self, update_T, model_T, state, scratch_RT, round):
        update_T += model_T if round == 1 else np.inf


def test_a_masked_round_with_an_infinite_model_is_not_committed(tmp_path):
    with pytest.raises(RunError, match=r"global model .* the aggregated update"):
        simulate(tmp_path, f"{__name__}:Exploding", sites=3, tables={"secagg": {}})
    assert_stopped_after_round_1(tmp_path)


def test_a_run_does_not_resume_from_the_infinite_state_of_an_earlier_release(tmp_path, monkeypatch):
    def interrupt(progress):
        if fl.load_state(tmp_path).committed_rounds == 2:
            raise KeyboardInterrupt

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(spool, "is_finite", lambda vector: True)
        with pytest.raises(KeyboardInterrupt):
            simulate(tmp_path, "fedadam", tables={"hostile": [NOISE]}, progress=interrupt)
    with pytest.raises(RunError, match=r"cannot resume after round 2.*second_moment"):
        simulate(tmp_path, "fedadam", tables={"hostile": [NOISE]})


@pytest.mark.parametrize("strategy", ["trimmed_mean", "krum"])
def test_too_few_sites_for_the_strategy_are_refused_before_the_run(tmp_path, capsys, strategy):
    with raises_error(ConfigError, "too_few_sites", key="strategy.name"):
        simulate(tmp_path / "run", strategy, sites=3)
    assert not (tmp_path / "run").exists()
    file = tmp_path / "run.toml"
    file.write_text(f'task.name = "digits"\nstrategy.name = "{strategy}"\npopulation.sites = 3\n')
    assert cli.run(["sim", "run", "--dry-run", str(file)]) == 2
    assert f"strategy {strategy}" in capsys.readouterr().err


@pytest.mark.parametrize("tables", [{"round.quorum": 8}, {"round.sites": ["north", "south"]}])
def test_a_round_that_could_never_open_is_refused_before_the_run(tmp_path, tables):
    with raises_error(ConfigError, "too_few_sites"):
        simulate(tmp_path, "fedavg", tables=tables)


@pytest.mark.parametrize("strategy", ["trimmed_mean", "krum"])
def test_the_strategy_is_named_if_an_excluded_site_leaves_too_few_updates(tmp_path, strategy):
    def read(site):
        x, y = rows(site)
        return (x * torch.nan if site.id == "site-5" else x), y

    with pytest.raises(TooFewSitesError, match=f"4 of 5 .*site-5.*strategy {strategy} .* 5 valid updates"):
        simulate(tmp_path, strategy, sites=5, read=read)
