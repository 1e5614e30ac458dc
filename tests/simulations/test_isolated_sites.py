"""A simulated project gives the result of sites with their own files, or the run says what they share."""

import os
import sys
import textwrap
from pathlib import Path

import pytest
import torch

import fl
from fl import cli
from fl.errors import FLError, JournalError

SOURCE = """
import argparse, functools, os, pathlib
import numpy, torch
from torch.utils.data import TensorDataset
import fl
from fl.tasks import current_site

def rows(site, seed=0):
    inputs = torch.randn(64, 2, generator=torch.Generator().manual_seed(seed + site.partition_id))
    return inputs, (inputs[:, 0] > site.partition_id - 1).long()

def step(model, data, optimiser):
    optimiser.zero_grad()
    torch.nn.functional.cross_entropy(model(data.tensors[0]), data.tensors[1]).backward()
    optimiser.step()
    return {}

class Plain(fl.Task):
    def model(self):
        return torch.nn.Linear(2, 2)
    def train_data(self, site):
        return TensorDataset(*rows(site))
    def evaluation_data(self, site):
        return TensorDataset(*rows(site, 100))
"""
OPTIMISER = """
SAVE = getattr(torch, "save")  # like a library, whose code the simulator does not read

class Script(Plain):
    def fit(self, model, data, training, seed):
        optimiser = torch.optim.AdamW(model.parameters(), 0.1)
        if os.path.exists({path}):
            optimiser.load_state_dict(torch.load({path}))
        step(model, data, optimiser)
        {save}(optimiser.state_dict(), {path})
        return {{}}
"""
CACHED_FILE = """
class Script(Plain):
    def train_data(self, site):
        if not os.path.exists("cached_train.pt"):
            torch.save(rows(site), "cached_train.pt")
        return TensorDataset(*torch.load("cached_train.pt"))
"""
READER = """
class Script(Plain):
    def train_data(self, site):
        {}
        return TensorDataset(*rows(site))
"""
SHARED = "which simulated sites share"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    sys.modules.pop("script", None)


def simulate(source, settings=None, *, is_isolated=True, directory=None, rounds=3):
    Path("script.py").write_text(SOURCE + textwrap.dedent(source))
    sys.modules.pop("script", None)
    tables = {"task": {"name": "script:Script"}, "code": {}, "engine": {"isolate_sites": is_isolated}}
    return fl.simulate(tables, directory, sites=3, rounds=rounds, overrides=settings)


def with_a_new_optimiser_in_each_round():
    source = """
    class Script(Plain):
        def fit(self, model, data, training, seed):
            return step(model, data, torch.optim.AdamW(model.parameters(), 0.1))
    """
    return simulate(source).model().weight


@pytest.mark.extended
@pytest.mark.parametrize("save", ["torch.save", "SAVE"])
@pytest.mark.parametrize(
    "settings", [{}, {"engine.mode": "sequential"}, {"engine.mode": "pool", "engine.workers": 2}, {"secagg": {}}]
)
def test_a_training_does_not_find_the_file_of_an_earlier_request(settings, save):
    result = simulate(OPTIMISER.format(path="'opt.pth'", save=save), settings)
    assert os.listdir() == ["script.py"]
    assert not result.warnings
    tolerance = 1e-3 if "secagg" in settings else 0
    torch.testing.assert_close(result.model().weight, with_a_new_optimiser_in_each_round(), rtol=0, atol=tolerance)


def test_by_default_a_site_keeps_only_the_files_of_its_readers():
    training = OPTIMISER.format(path="'opt.pth'", save="torch.save").replace("(Plain)", "(Script)")
    Path("script.py").write_text(SOURCE + CACHED_FILE + training)
    result = fl.simulate({"task": {"name": "script:Script"}}, "run", sites=3, rounds=1)
    assert not result.warnings
    assert [path.name for path in Path("run/site-files").glob("*/*.pt*")] == ["cached_train.pt"] * 3


def test_a_project_file_that_a_training_overwrites_is_restored():
    Path("steps.txt").write_text("1")
    source = """
    class Script(Plain):
        def fit(self, model, data, training, seed):
            assert open("steps.txt").read() == "1"
            pathlib.Path("steps.txt").write_text("20")
            return step(model, data, torch.optim.SGD(model.parameters(), 0.1))
    """
    assert not simulate(source, {"code.files": ["steps.txt"]}).warnings


def test_a_resumed_run_has_the_same_model_and_cannot_drop_the_key():
    source = OPTIMISER.format(path="'opt.pth'", save="torch.save")
    simulate(source, directory="run", rounds=2)
    Path("run/site-files/site-1/opt.pth").write_text("left by a kill")
    assert torch.equal(simulate(source, directory="run").model().weight, with_a_new_optimiser_in_each_round())
    with pytest.raises(JournalError):
        simulate(source, directory="run", is_isolated=False)


@pytest.mark.parametrize(
    "settings", [{}, {"secagg": {}, "privacy.epsilon": 8}, {"devices": [{"name": "slow", "samples_per_s": 100}]}]
)
def test_a_cache_file_does_not_change_the_model(settings):
    cached = simulate(CACHED_FILE, settings).model().weight
    assert os.listdir() == ["script.py"]
    assert torch.equal(cached, simulate(READER.format("pass"), settings).model().weight)


def test_a_cached_function_writes_its_file_again_after_the_trial():
    prepare = "@functools.cache\ndef prepare(name):\n    open('ready', 'w').close()\n"
    assert not simulate(prepare + READER.format("prepare(site.id); os.stat('ready')")).warnings


def test_a_directory_that_the_import_creates_exists_at_every_site():
    source = "os.makedirs('out/last', exist_ok=True)" + READER.format("torch.save(1, 'out/last/a.pt')")
    assert not simulate(source).warnings


def test_without_isolation_a_shared_file_gives_a_warning():
    (warning,) = simulate(OPTIMISER.format(path="'opt.pth'", save="torch.save"), is_isolated=False).warnings
    assert f"opt.pth, {SHARED}" in warning


def test_a_checkpoint_beside_the_module_is_refused():
    with pytest.raises(FLError, match=r"reads and rewrites opt\.pth"):
        simulate(OPTIMISER.format(path="pathlib.Path(__file__).with_name('opt.pth')", save="torch.save"))


def test_a_cached_function_that_reads_the_sites_own_file_is_not_shared():
    load = "@functools.cache\ndef load():\n    return TensorDataset(*torch.load('prepared.pt'))\n"
    result = simulate(load + READER.format("torch.save(rows(site), 'prepared.pt'); return load()"))
    assert not result.warnings
    assert torch.equal(result.model().weight, simulate(READER.format("pass")).model().weight)


@pytest.mark.extended
@pytest.mark.parametrize("read", ["open({}).close()", "numpy.loadtxt({})", "os.stat(os.path.abspath({}))"])
@pytest.mark.parametrize("mode", ["auto", "vectorised"])
def test_a_file_that_is_not_sent_gets_a_hint_that_works(read, mode):
    Path("scale.txt").write_text("2")
    source = READER.format(read.format("'scale.txt'"))
    with pytest.raises(FLError) as raised:
        simulate(source, {"engine.mode": mode})
    assert "scale.txt is not sent to the sites; list it in code.files" in raised.value.hint
    assert not simulate(source, {"code.files": ["scale.txt"], "engine.mode": mode}).warnings


def test_a_file_that_exists_nowhere_gets_no_such_hint():
    with pytest.raises(FLError) as raised:
        simulate(READER.format("open('scale.txt')"))
    assert "code.files" not in raised.value.hint


def test_the_task_sees_no_arguments(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["program", "--mine"])
    parse = "argparse.ArgumentParser().parse_args()"
    assert not simulate(parse + READER.format(parse)).warnings
    assert sys.argv == ["program", "--mine"]
    assert not simulate(READER.format("assert os.sys.argv[1] == '--mine'"), is_isolated=False).warnings


@pytest.mark.parametrize("command", ["sim train", "data inspect"])
def test_no_command_shows_its_arguments_to_the_task(command, monkeypatch):
    Path("script.py").write_text(SOURCE + "argparse.ArgumentParser().parse_args()")
    Path("run.toml").write_text('version = 2\ntask.name = "script:Plain"\n')
    Path("data").mkdir()
    argv = ["fl", *command.split(), "run.toml", "--data", "data"]
    monkeypatch.setattr(sys, "argv", argv)
    with pytest.raises(SystemExit) as exited:
        cli.main()
    assert exited.value.code == 0
    assert sys.argv == argv


@pytest.mark.extended
@pytest.mark.parametrize("command", ["run --dry-run", "run", "sweep --seeds 1-2", "baselines --seeds 1-2"])
def test_every_command_isolates_the_sites(command, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["fl", "sim"])
    Path("script.py").write_text(SOURCE + "argparse.ArgumentParser().parse_args()" + CACHED_FILE)
    Path("run.toml").write_text(
        'task.name = "script:Script"\nrun.rounds = 2\npopulation.sites = 2\nengine.isolate_sites = true\n[code]\n'
    )
    assert cli.run(["sim", *command.split(), "run.toml"]) == 0
    assert not Path("cached_train.pt").exists()
