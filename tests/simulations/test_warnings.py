"""The sites' warnings and failed evaluations reach the result, the command's output and the report."""

import dataclasses

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fl
from fl.data import data_warnings
from fl.report.advice import summary_concerns
from simulations.commands.run import execute

ENGINES = [{"mode": "sequential"}, {"mode": "pool", "workers": 2}, {"mode": "vectorised", "compile": False}]
ALL = "site-1, site-2, site-3"


def examples(seed):
    x = torch.randn(16, 6, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] + x[:, 1] > 0).long())


@dataclasses.dataclass(frozen=True)
class Noisy(fl.Task):
    warns_in: str = ""
    fails_until: int = 0
    fails_at: str = "site-1"

    def note(self, place):
        if place == self.warns_in:
            data_warnings.warn("the value is 4711", public=f"check {place}")

    def model(self):
        self.note("model")
        return nn.Sequential(nn.Linear(6, 2))

    def train_data(self, site):
        self.note("train_data")
        return examples(int(site.id[-1]))

    def evaluation_data(self, site):
        self.note("evaluation_data")
        if 0 < site.round <= self.fails_until and site.id in self.fails_at:
            raise ValueError("no test file")
        return examples(10 + int(site.id[-1]))

    def centre_data(self):
        self.note("centre_data")
        return examples(20)

    def metrics(self, outputs, targets):
        self.note("metrics")
        return {}


def scenario(tables, **options):
    task = {"name": f"{__name__}:Noisy", **options}
    return fl.Scenario.from_dict({"run": {"rounds": 2}, "task": task, "population": {"sites": 3}, **tables})


@pytest.mark.extended
@pytest.mark.parametrize("place", ["model", "train_data", "evaluation_data", "metrics"])
@pytest.mark.parametrize("engine", ENGINES, ids=lambda engine: engine["mode"])
def test_a_site_warning_is_in_the_result_with_every_engine(tmp_path, engine, place):
    evaluation = {"sites_every": int(place == "evaluation_data")}
    result = fl.simulate(scenario({"engine": engine, "evaluation": evaluation}, warns_in=place), tmp_path)
    assert result.warnings == [f"{ALL}: check {place}"]


@pytest.mark.parametrize("engine", ENGINES, ids=lambda engine: engine["mode"])
def test_evaluation_that_always_fails_is_in_the_result(tmp_path, engine):
    [warning] = fl.simulate(scenario({"engine": engine}, fails_until=2), tmp_path).warnings
    assert warning.startswith("not evaluated at site-1: ValueError")
    with pytest.raises(fl.errors.RunError, match=r"no site can evaluate the model of round 1.*ValueError"):
        fl.simulate(scenario({"engine": engine}, fails_until=2, fails_at=ALL), tmp_path / "all")


def test_evaluation_that_failed_only_in_an_earlier_round_is_in_the_result(tmp_path):
    [warning] = fl.simulate(scenario({}, fails_until=1), tmp_path).warnings
    assert "at 1 site in 1 earlier round" in warning
    assert "round 1, site-1: ValueError" in warning


def test_a_masked_run_reports_site_warnings(tmp_path):
    result = fl.simulate(scenario({"secagg": {}}, warns_in="train_data"), tmp_path, rounds=1)
    assert f"{ALL}: check train_data" in result.warnings


def test_a_warning_of_the_central_evaluation_is_in_the_result(tmp_path):
    result = fl.simulate(scenario({"evaluation": {"centre_every": 1}}, warns_in="centre_data"), tmp_path)
    assert result.warnings == ["the centre's data: check centre_data"]


def test_a_stored_run_shows_each_warning_once_and_equals_its_journal(tmp_path, capsys):
    run = scenario({}, warns_in="train_data", fails_until=2)
    result = fl.simulate(run, tmp_path)
    assert result == fl.load_state(tmp_path)
    assert len(result.warnings) == 2
    assert fl.SimulatedRun.in_directory(result, tmp_path).warnings == result.warnings
    capsys.readouterr()
    summary = execute(run, tmp_path, search_path=tmp_path).summary
    assert capsys.readouterr().err.count("check train_data") == 1
    assert summary.warning_lines() == result.warnings
    on_pages = [concern.what for concern in summary_concerns(summary)]
    assert on_pages == ["The last evaluation lacks 1 site", f"Site warning from {ALL}"]
