"""The sites of a private run clip each record's loss, and the figure's name says so."""

import io

import pytest
import torch
from rich.console import Console

import fl
from fl.aggregation.private import terms_of
from fl.errors import ConfigError
from fl.journal.best_round import best_round
from fl.journal.upgrade import with_first_defaults
from fl.report.facts.gather import gather
from fl.report.render.view import headlines
from fl.runfile import RunConfig
from server.commands import progress
from simulations import Scenario, simulate

PRIVATE = {"task": {"name": "digits", "network": "linear"}, "secagg": {}, "privacy": {"epsilon": 8}}
PRIVATE |= {"run": {"rounds": 3}, "population": {"sites": 4}}


def silent_model():
    model = torch.nn.Linear(1, 1).requires_grad_(False)
    model.weight.zero_()
    model.bias.zero_()
    return model.requires_grad_(True)


@pytest.mark.extended
def test_large_losses_are_reported_as_clipped(tmp_path):
    """The model stays at 0, so a record's loss is 1 or 90,000."""
    inputs, targets = torch.zeros(50, 1), torch.tensor([1.0] * 40 + [300.0] * 10)
    task = fl.Task.from_datasets(
        silent_model,
        train=lambda site: (inputs + int(site.id[-1]), targets),
        evaluation=lambda site: (inputs, targets),
        loss=torch.nn.MSELoss(),
        independent=True,
    )
    overrides = {"secagg": {}, "privacy.epsilon": 8, "privacy.metric_limits": {"loss": 5.0}}
    overrides |= {"strategy.server_learning_rate": 1e-9}
    state = simulate(task, tmp_path / "run", sites=4, rounds=2, overrides=overrides, noise=False)
    assert state.rounds[1].evaluated["sites"].metrics == pytest.approx({"clipped_loss": (40 + 10 * 5) / 50}, abs=0.01)


@pytest.mark.parametrize("centre_every", [0, 1])
def test_the_clipped_loss_selects_the_best_round_and_is_shown(tmp_path, centre_every):
    tables = PRIVATE | {"evaluation": {"patience": 1, "centre_every": centre_every}}
    state = simulate(Scenario.from_dict(tables), tmp_path / "run")
    at_sites = {number: it.evaluated["sites"].metrics for number, it in state.rounds.items() if "sites" in it.evaluated}
    assert all(metrics.keys() == {"clipped_loss", "accuracy"} for metrics in at_sites.values())
    best = best_round(state)
    assert (best.at, best.metric) == ("sites", "clipped_loss")
    assert best.value == min(metrics["clipped_loss"] for metrics in at_sites.values())

    assert headlines(gather(tmp_path / "run"))[-1].label == ("loss" if centre_every else "clipped_loss")
    Console(file=(text := io.StringIO()), width=200).print(progress.table(state))
    assert "clipped_loss" in text.getvalue().split()
    assert ("loss" in text.getvalue().split()) == bool(centre_every)


def test_best_by_must_name_the_clipped_loss(tmp_path):
    with pytest.raises(ConfigError, match="the sites report clipped_loss"):
        simulate(PRIVATE | {"evaluation": {"best_by": "loss"}}, tmp_path / "run")
    assert not (tmp_path / "run").exists()
    assert simulate(PRIVATE | {"evaluation": {"best_by": "clipped_loss"}}, tmp_path / "run").status == "completed"


@pytest.mark.parametrize("written", [{}, {"metric_limits": {"loss": 3.0}}])
def test_a_file_resumes_its_journal_with_the_stored_name(tmp_path, written):
    tables = PRIVATE | {"privacy": {"epsilon": 8, **written}, "evaluation": {"best_by": "loss"}}
    stored = Scenario.from_tables(with_first_defaults(tables), is_stored=True)
    limits = written.get("metric_limits", {"loss": 5.0, "accuracy": 1.0})
    assert terms_of(RunConfig.from_dict(stored.config.to_dict())).limits == limits

    def interrupt(_):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(stored, tmp_path / "run", progress=interrupt)
    resumed = simulate(tables, tmp_path / "run")
    assert resumed.model_digest == simulate(stored, tmp_path / "whole").model_digest
    assert resumed.rounds[2].evaluated["sites"].metrics.keys() == limits.keys()
