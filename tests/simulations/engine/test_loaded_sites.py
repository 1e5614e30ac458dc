"""Simulated sites keep their data between requests, and the model is that of a run which reads it for each one."""

import collections
import os
import sys
import types
from textwrap import dedent

import numpy as np
import pytest

import fl
from fl.data.tables import text
from fl.tasks.builtin.tabular_data import TabularData
from simulations.engine import choose, memory

SOURCE = """
import functools, os
import numpy as np, torch
from torch.utils.data import Dataset, TensorDataset
import fl

def rows(site, part):
    os.mkdir(os.path.join(CALLS, f"{site.id} {part} {os.urandom(8).hex()}"))
    values = torch.tensor(np.load(site.data_dir / f"{part}.npy"))
    return TensorDataset(values, values.sum(1, keepdim=True))

def prepare(data, site):
    return data

class Files(fl.Task):
    def model(self):
        return torch.nn.Linear(2, 1)
    def train_data(self, site):
        return prepare(rows(site, "training"), site)
    def evaluation_data(self, site):
        return rows(site, "test" if site.is_final_test else "evaluation")
    def loss(self, model, inputs, targets):
        return (model(inputs) - targets).square().mean()
    def metrics(self, outputs, targets):
        return {}
"""
SITES = ("a", "b", "c")
POOLED = {"population.pooled": True, "round.min_online": 1}
AFRESH = {"run.keep_loaded": False}


class Notebook:
    """A task in a module without a file, whose readers leave an entry in a directory for each call."""

    def __init__(self, folder):
        self.data = folder / "sites"
        self.calls = folder / "calls"
        self.calls.mkdir()
        self.module = types.ModuleType("cells")
        self.module.CALLS = str(self.calls)
        self.save(seed=0)

    def run_cell(self, cell):
        exec(dedent(cell), vars(self.module))

    def save(self, seed):
        generator = np.random.default_rng(seed)
        for site in SITES:
            (self.data / site).mkdir(parents=True, exist_ok=True)
            for part in ("training", "evaluation", "test"):
                np.save(self.data / site / part, generator.random((24, 2), np.float32))

    def simulate(self, settings=None, rounds=3, **arguments):
        """Return the model's bytes, and count the run's reads by site and part in ``reads``."""
        settings = {"engine.mode": "sequential", "training.learning_rate": 0.05, **(settings or {})}
        result = fl.simulate(self.module.Files(), data=self.data, rounds=rounds, overrides=settings, **arguments)
        self.reads = collections.Counter()
        for call in self.calls.iterdir():
            self.reads[tuple(call.name.split()[:2])] += 1
            call.rmdir()
        return bytes_of(result)


def bytes_of(result):
    return b"".join(tensor.numpy().tobytes() for tensor in result.model().state_dict().values())


@pytest.fixture
def notebook(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    notebook = Notebook(tmp_path)
    monkeypatch.setitem(sys.modules, "cells", notebook.module)
    notebook.run_cell(SOURCE)
    return notebook


def test_a_site_reads_each_set_once_after_the_check_for_identical_data(notebook):
    notebook.simulate(rounds=4)
    assert [notebook.reads[site, part] for site in SITES for part in ("training", "evaluation")] == [2] * 6


@pytest.mark.parametrize(
    "settings",
    [
        {"engine.mode": "auto"},
        {"engine.mode": "pool", "engine.workers": 3},
        {"engine.mode": "vectorised"},
        {"secagg.clip": 16},
        {"engine.isolate_sites": False},
        POOLED,
    ],
    ids=str,
)
def test_more_rounds_need_no_more_reads_and_the_model_is_the_same(notebook, settings, monkeypatch):
    measure = choose._Trial._measure

    def in_constant_time(*arguments):  # the trial's times decide which sites it reads
        measure(*arguments)
        return 0.001

    monkeypatch.setattr(choose._Trial, "_measure", in_constant_time)
    notebook.simulate(settings, rounds=2)
    reads = notebook.reads
    kept = notebook.simulate(settings, rounds=4)
    assert notebook.reads == reads
    assert kept == notebook.simulate(settings | AFRESH, rounds=4)
    assert notebook.reads.total() > reads.total()


READERS = {
    "uses the round": "def prepare(data, site): return TensorDataset(data.tensors[0] * site.round, data.tensors[1])",
    "resamples": "def prepare(data, site): return TensorDataset(*data[torch.randperm(24)[:12]])",
    "counts its calls": """
        SEEN = []
        def prepare(data, site):
            SEEN.append(1)
            return TensorDataset(data.tensors[0] / len(SEEN), data.tensors[1])
    """,
    "sets a variable for the loss": """
        SCALE = 1
        def prepare(data, site):
            global SCALE
            SCALE = "abc".index(site.id) + 1
            return data
        Files.loss = lambda self, model, inputs, targets: (model(inputs) - targets).square().mean() / SCALE
    """,
    "reads a variable of the loss": """
        STEPS = [1]
        def prepare(data, site): return TensorDataset(data.tensors[0] / STEPS[0], data.tensors[1])
        def loss(self, model, inputs, targets):
            STEPS[0] += 1
            return (model(inputs) - targets).square().mean()
        Files.loss = loss
    """,
    "changes its examples": """
        class Halving(TensorDataset):
            def __getitem__(self, index): return self.tensors[0][index].div_(2), self.tensors[1][index]
        def prepare(data, site): return Halving(*data.tensors)
    """,
    "caches augmented examples": """
        class Noisy(Dataset):
            def __init__(self, data): self.data, self.cache = data, {}
            def __len__(self): return len(self.data)
            def __getitem__(self, index):
                return self.cache.setdefault(index, self.data[index][0] + torch.rand(2)), self.data[index][1]
        def prepare(data, site): return Noisy(data)
    """,
}


@pytest.mark.parametrize("name", READERS)
def test_keeping_does_not_change_the_model_of_a_task_whose_data_changes(notebook, monkeypatch, name):
    def simulate():
        notebook.run_cell(SOURCE)
        notebook.run_cell(READERS[name])
        return notebook.simulate({"engine.isolate_sites": name == "counts its calls"})

    kept = simulate()
    monkeypatch.setattr("simulations.engine.loaded_sites.MAX_SITES", 0)
    assert kept == simulate()


def test_data_that_fit_reads_is_kept(notebook):
    notebook.run_cell("""
        def fit(self, model, data, training, seed):
            model.bias.data += self.evaluation_data(fl.current_site())[0][1]
            return {}
        Files.fit = fit
    """)
    notebook.simulate(rounds=2)
    reads = notebook.reads
    kept = notebook.simulate(rounds=4)
    assert notebook.reads == reads
    assert kept == notebook.simulate(AFRESH, rounds=4)


def test_a_later_simulation_reads_the_notebooks_new_data(notebook):
    notebook.run_cell("FACTOR = 1\ndef prepare(data, site): return TensorDataset(data[:][0] * FACTOR, data[:][1])")
    first = notebook.simulate()
    notebook.run_cell("FACTOR = 2")
    assert first != notebook.simulate() == notebook.simulate(AFRESH)


def test_files_that_change_during_a_run_are_read_again(notebook):
    def simulate(settings):
        notebook.save(seed=0)
        return notebook.simulate(settings, progress=lambda progress: notebook.save(seed=progress.round))

    assert notebook.simulate() != simulate({}) == simulate(AFRESH)


def test_the_site_that_exceeds_the_memory_bound_reads_for_each_request(notebook, monkeypatch, caplog):
    expected = notebook.simulate()
    answers = iter([True])

    def is_exceeded(bound):
        return len(list(notebook.calls.glob("b training *"))) > 1 and next(answers, False)

    monkeypatch.setattr(memory.MemoryBound, "is_exceeded", is_exceeded)
    assert notebook.simulate() == expected
    assert [notebook.reads[site, "training"] for site in SITES] == [2, 4, 2]
    assert "memory bound" in caplog.text


def test_the_bound_is_exceeded_while_the_process_holds_more_than_its_limit(monkeypatch):
    monkeypatch.setattr(memory, "growth_limit_bytes", lambda: 32 << 20)
    monkeypatch.setattr(memory, "RESERVE_FRACTION", 0)
    memory.trim_heap()
    bound = memory.MemoryBound()
    data = os.urandom(1 << 20) * 64
    assert bound.is_exceeded()
    del data
    assert sys.platform == "darwin" or not bound.is_exceeded()


@pytest.mark.extended
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"holdout.folds": 3, "holdout.fold": 2},
        {"holdout.validation": 0.2},
        POOLED,
        {"baseline": {}},
    ],
    ids=str,
)
def test_a_table_with_pooled_scaling_is_not_read_in_later_rounds(tmp_path, monkeypatch, settings):
    generator = np.random.default_rng(0)
    for site in SITES:
        (folder := tmp_path / "sites" / site).mkdir(parents=True)
        values = generator.normal(50, 10, (200, 2))
        table = np.column_stack([values, values.sum(1) > 100])
        np.savetxt(folder / "rows.csv", table, "%g", ",", header="x,y,label", comments="")
    reads = []
    read_table = TabularData.read_table
    monkeypatch.setattr(TabularData, "read_table", lambda task, site: reads.append(site.id) or read_table(task, site))

    def simulate(rounds, more):
        reads.clear()
        task = {"name": "tabular", "columns": ["x", "y"], "target": "label", "classes": ["0", "1"]}
        tables = {"version": 2, "task": task, "data": {"scale": "all"}, "engine": {"mode": "sequential"}}
        result = fl.simulate(tables, data=tmp_path / "sites", rounds=rounds, overrides=settings | more)
        return (bytes_of(result), result.metrics), len(reads)

    _, short_reads = simulate(2, {})
    kept, long_reads = simulate(4, {})
    afresh, afresh_reads = simulate(4, AFRESH)
    assert kept == afresh
    assert short_reads == long_reads < afresh_reads


@pytest.mark.parametrize(
    "tables",
    [
        {"task": {"name": "tabular", "target": "label", "classes": ["0", "1"]}, "run": {"rounds": 3}},
        {"task": {"name": "glm", "target": "label"}},
    ],
    ids=["tabular", "glm"],
)
def test_each_table_is_parsed_once_and_the_result_is_the_same(tmp_path, monkeypatch, tables):
    generator = np.random.default_rng(0)
    for site in SITES:
        (folder := tmp_path / "sites" / site).mkdir(parents=True)
        table = np.column_stack([generator.normal(50, 10, (200, 2)), generator.integers(2, size=200)])
        np.savetxt(folder / "rows.csv", table, "%g", ",", header="x,y,label", comments="")
    parsed = []
    parse = text._parse_columns
    monkeypatch.setattr(text, "_parse_columns", lambda path, *more: parsed.append(path) or parse(path, *more))
    tables = tables | {"task": tables["task"] | {"columns": ["x", "y"]}, "secagg": {}}

    def simulate(out, overrides):
        fl.simulate(tables, tmp_path / out, data=tmp_path / "sites", overrides=overrides)
        return max((tmp_path / out).glob("rounds/*/model.safetensors")).read_bytes()

    kept = simulate("kept", {})
    assert len(parsed) == len(SITES)
    assert kept == simulate("afresh", AFRESH)
    assert len(parsed) >= 3 * len(SITES)


def test_the_engines_trial_and_the_run_share_the_vectorised_examples(notebook):
    notebook.simulate({"engine.mode": "vectorised"})
    # For the check for identical data, for the sequential comparison, and twice to see that a read can be repeated.
    assert notebook.reads["c", "training"] == 4


CHANGING = """
from PIL import Image

class Changing(Dataset):
    def __init__(self, data):
        self.x, self.y = (tensor.repeat(50, 1) for tensor in data.tensors)
        self.x = self.x.repeat(1, 2)[:, :3].contiguous()
        self.items = [(x.clone(), x.numpy().copy(), Image.new("F", (2, 1), float(x[0]))) for x in self.x]
        self.cached = functools.cache(self.augmented)
    def augmented(self, index):
        return self.x[index] + torch.rand(3)
    def __len__(self):
        return len(self.y)
    def __getitem__(self, index):
        tensor, array, image = self.items[index]
        if index >= 1190:
            CHANGE
        pixel = image.getpixel((0, 0))
        return (self.x[index] + tensor + torch.tensor(array) + pixel)[1:] / 4, self.y[index]

def prepare(data, site):
    return Changing(data)
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    "change",
    [
        "tensor += 1",
        "array += 1",
        "self.x[index].numpy()[1] += 1",
        "image.putpixel((0, 0), image.getpixel((0, 0)) + 1)",
        "tensor = self.cached(index)",
    ],
)
def test_a_change_of_a_few_last_examples_does_not_reach_the_next_round(notebook, change):
    notebook.run_cell(CHANGING.replace("CHANGE", change))
    settings = {"training.batch_size": 600}
    assert notebook.simulate(settings, rounds=2) == notebook.simulate(settings | AFRESH, rounds=2)
