"""A simulation that is interrupted, or given more rounds, ends as an uninterrupted one does."""

import traceback
from pathlib import Path

import pytest
import torch
from torch import nn

import fl
from fl import cli
from fl.errors import ConfigError, JournalError, StorageError
from fl.journal import rewrite
from tests.support import task_projects
from tests.support.task_projects import own_imports as own_imports

X = torch.randn(120, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def network():
    return nn.Sequential(nn.Linear(6, 4), nn.Linear(4, 2))


def partly_frozen():
    return nn.Sequential(nn.Linear(6, 4).requires_grad_(False), nn.Linear(4, 2))


TASK = fl.Task.from_datasets(network, (X, Y), independent=True)
FROZEN = fl.Task.from_datasets(partly_frozen, (X, Y))


def simulate(directory, rounds, overrides=None, task=TASK, **options):
    overrides = {"engine.mode": "sequential", **(overrides or {})}
    return fl.simulate(task, directory, rounds=rounds, overrides=overrides, **options)


def files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock"}


@pytest.mark.parametrize(
    ("task", "overrides"),
    [
        (TASK, {"strategy.name": "fedadam", "evaluation.sites_every": 3}),
        pytest.param(TASK, {"strategy.name": "scaffold"}, marks=pytest.mark.extended),
        (TASK, {"personalisation.method": "ditto"}),
        pytest.param(TASK, {"personalisation.method": "finetune"}, marks=pytest.mark.extended),
        (TASK, {"training.schedule": "step", "training.decay_rounds": 1, "training.warmup_rounds": 1}),
        (FROZEN, {"journal.keep_best": True}),
        pytest.param("slow-hospitals", {"round.deadline_s": 600}, marks=pytest.mark.extended),
        pytest.param("flaky-links", {"round.deadline_s": 600}, marks=pytest.mark.extended),
    ],
)
@pytest.mark.extended
def test_more_rounds_give_the_longer_run(tmp_path, task, overrides):
    shorter = simulate(tmp_path, 2, overrides, task)
    extended = simulate(tmp_path, 4, overrides, task)
    expected = simulate(None, 4, overrides, task)
    assert extended.rounds[2].committed == shorter.rounds[2].committed
    assert extended.model_digest == expected.model_digest
    assert extended.metrics == expected.metrics
    assert extended.history().equals(expected.history())
    with pytest.raises(ConfigError, match="has continued"):
        shorter.model()


@pytest.mark.extended
def test_more_secure_rounds_give_the_longer_run_up_to_rounding(tmp_path):
    simulate(tmp_path, 1, {"secagg": {}})
    extended = simulate(tmp_path, 2, {"secagg": {}})
    expected = simulate(None, 2, {"secagg": {}})
    torch.testing.assert_close(extended.model().state_dict(), expected.model().state_dict())
    assert extended.history().to_numpy() == pytest.approx(expected.history().to_numpy(), abs=1e-4)


def annealed(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets) / max(1, fl.current_site().num_rounds)


@pytest.mark.parametrize(
    ("task", "overrides", "rounds", "reason"),
    [
        (TASK, {}, 1, "can only be added"),
        (TASK, {"training.schedule": "cosine"}, 4, "cosine schedule"),
        (TASK, {"privacy": {"epsilon": 8.0, "mode": "local"}}, 4, "budget"),
        (TASK, {"round.count_late": True}, 4, "count_late"),
        pytest.param("slow-hospitals", {"round.deadline_s": "auto"}, 4, "still missing", marks=pytest.mark.extended),
        (fl.Task.from_datasets(network, (X, Y), loss=annealed), {}, 4, "reads num_rounds"),
    ],
)
def test_a_run_whose_earlier_rounds_would_differ_is_unchanged(tmp_path, task, overrides, rounds, reason):
    simulate(tmp_path, 2, overrides, task)
    before = files(tmp_path)
    with pytest.raises(JournalError, match=reason):
        simulate(tmp_path, rounds, overrides, task)
    assert files(tmp_path) == before


def test_a_lightning_schedule_over_the_whole_run_takes_no_more_rounds(tmp_path):
    from tests.fl.tasks.test_lightning_habits import Regression

    class Annealed(Regression):
        def configure_optimizers(self):
            optimiser = super().configure_optimizers()
            return [optimiser], [torch.optim.lr_scheduler.CosineAnnealingLR(optimiser, self.trainer.max_epochs)]

    task = fl.Task.from_datasets(Annealed, (X, Y))
    simulate(tmp_path, 2, task=task)
    with pytest.raises(JournalError, match="reads max_epochs"):
        simulate(tmp_path, 3, task=task)


def test_other_data_takes_no_more_rounds(tmp_path):
    simulate(tmp_path, 1, task=fl.Task.from_datasets(network, (X, Y)))
    with pytest.raises(JournalError, match="code or data"):
        simulate(tmp_path, 2, task=fl.Task.from_datasets(network, (-X, Y)))


def test_an_extension_that_fails_between_two_files_is_finished_later(tmp_path, monkeypatch):
    simulate(tmp_path, 1, task=FROZEN)
    replace = Path.replace

    def failing(path, target):
        if path == tmp_path / rewrite.READY / "events.jsonl":
            raise OSError(5, "Input/output error")
        return replace(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", failing)
        with pytest.raises(StorageError):
            simulate(tmp_path, 2, task=FROZEN)
    assert simulate(tmp_path, 2, task=FROZEN).model_digest == simulate(None, 2, task=FROZEN).model_digest


@pytest.mark.extended
def test_the_command_continues_a_journal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    start = ["sim", "run", "run.toml", "--mode", "sequential", "--num-sites", "2"]
    Path("run.toml").write_text('[task]\nname = "digits"\n[training]\nmax_batches = 2\n')
    assert cli.run([*start, "--rounds", "1", "--out", "extended"]) == 0
    assert cli.run(["sim", "run", "extended", "--rounds", "2"]) == 0
    assert cli.run([*start, "--rounds", "3", "--out", "extended"]) == 0
    assert cli.run([*start, "--rounds", "3", "--out", "whole"]) == 0
    assert fl.load_state("extended").sessions == 3
    assert fl.load_state("extended").model_digest == fl.load_state("whole").model_digest


def test_an_interrupt_is_short_and_keeps_the_finished_rounds():
    def interrupt(progress):
        if progress.round == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt, match="after round 2 of 3") as caught:
        simulate(None, 3, task=FROZEN, progress=interrupt)
    assert len(traceback.extract_tb(caught.tb)) == 3
    result = fl.simulation.interrupted_run()
    assert torch.equal(result.model()(X), simulate(None, 2, task=FROZEN).model()(X))
    assert simulate(result.directory, 4, task=FROZEN).model_digest == simulate(None, 4, task=FROZEN).model_digest


def test_a_project_gets_more_rounds_only_with_unchanged_files(tmp_path, monkeypatch, own_imports, capsys):
    monkeypatch.chdir(task_projects.write(tmp_path, task_projects.FILES | {"settings/dropout.yaml": "0"}))
    command = ["sim", "run", "run.toml", "--out", "j", "--set", "engine.mode=sequential", "--set", "population.sites=2"]
    assert cli.run(command) == 0
    assert cli.run(["sim", "run", "j", "--rounds", "3"]) == 0
    Path("settings/dropout.yaml").write_text("0.9")
    for again in (command, ["sim", "run", "j"]):
        capsys.readouterr()
        assert cli.run([*again, "--rounds", "4"]) == 2
        assert "the same as when it started" in capsys.readouterr().err
