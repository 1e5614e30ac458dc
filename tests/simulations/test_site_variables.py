"""Each simulated site has its own variables. The expected models follow by hand from sites that run alone."""

import importlib
import sys
import types
from pathlib import Path
from textwrap import dedent

import numpy as np
import pytest

import fl
from fl.errors import ConfigError, FLError, JournalError

SOURCE = """
import functools, itertools, os
import numpy as np, torch
from torch.utils.data import TensorDataset
import fl

def value(site):
    return float(site.partition_id + 1)

def boost(site):
    return 1.0

def rows(number):
    return TensorDataset(torch.full((4, 1), float(number)), torch.zeros(4, 1))

class Adding(fl.Task):
    '''Each training adds its site's value, times a factor, to the only weight.'''
    def model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model
    def train_data(self, site):
        return rows(value(site))
    def evaluation_data(self, site):
        return rows(-1)
    def loss(self, model, inputs, targets):
        return (model(inputs) - targets).square().mean()
    def fit(self, model, data, training, seed):
        model.weight.data += data[0][0] * boost(self)
        return {}
"""
ROUNDS = 3
MEAN = 2.0
"""Of the values 1, 2 and 3."""


@pytest.fixture
def notebook(monkeypatch, tmp_path):
    """Runs cells in a module without a file, and returns that module."""
    monkeypatch.chdir(tmp_path)
    module = types.ModuleType("cells")
    monkeypatch.setitem(sys.modules, "cells", module)

    def run(cell):
        exec(dedent(cell), vars(module))
        return module

    run(SOURCE)
    return run


def weight(module, settings=None, sites=3):
    result = fl.simulate(module.Adding(), sites=sites, rounds=ROUNDS, overrides=settings)
    assert result.warnings == []
    return result.model().weight.item()


CACHES = {
    "dictionary": "CACHE = {}\ndef value(site): return CACHE.setdefault('rows', site.partition_id + 1)",
    "variable": "KEPT = None\ndef value(site):\n global KEPT\n KEPT = KEPT or site.partition_id + 1\n return KEPT",
    "list": "KEPT = []\ndef value(site):\n KEPT[:] = KEPT or [site.partition_id + 1]\n return KEPT[0]",
    "class": "def value(site):\n Adding.kept = getattr(Adding, 'kept', site.partition_id + 1)\n return Adding.kept",
    "array": "KEPT = np.zeros(1)\ndef value(site):\n KEPT[0] = KEPT[0] or site.partition_id + 1\n return KEPT[0]",
    "functools": """
        @functools.lru_cache(maxsize=1)
        def load(): return CURRENT.partition_id + 1
        def value(site):
            global CURRENT
            CURRENT = site
            return load()
    """,
    "estimator": """
        from sklearn.preprocessing import StandardScaler
        SCALER = StandardScaler()
        def value(site):
            if not hasattr(SCALER, "mean_"): SCALER.fit([[site.partition_id + 1.0]])
            return SCALER.mean_[0]
    """,
    "only used in training": """
        KEPT = {}
        def value(site):
            KEPT.setdefault("factor", 1 / (site.partition_id + 1))
            return (site.partition_id + 1) ** 2
        def boost(task): return KEPT["factor"]
    """,
    "functools in training": """
        @functools.cache
        def factor(): return 1 / (fl.current_site().partition_id + 1)
        def value(site): return (site.partition_id + 1) ** 2
        def boost(task): return factor()
    """,
}


@pytest.mark.parametrize("name", CACHES)
def test_a_cache_that_the_first_site_fills_does_not_reach_the_others(notebook, name):
    module = notebook(CACHES[name])
    for _ in range(2):  # the first run leaves nothing behind
        assert weight(module) == pytest.approx(ROUNDS * MEAN)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("settings", "sites"),
    [({"engine.mode": "pool", "engine.workers": 2}, 3), ({"secagg.clip": 16}, 3), ({}, 40)],
    ids=["pool", "secagg", "many sites"],
)
@pytest.mark.parametrize("counter", ["CALLS = [0]", "CALLS = torch.zeros(1)"])
def test_a_counter_counts_one_sites_calls(notebook, counter, settings, sites):
    module = notebook(f"{counter}\ndef boost(task):\n CALLS[0] += 1\n return CALLS[0]")
    assert weight(module, settings, sites) == pytest.approx((1 + 2 + 3) * (sites + 1) / 2, rel=1e-3)
    assert module.CALLS[0] == 0


def test_without_keep_loaded_each_request_starts_from_the_first_values(notebook):
    module = notebook("CALLS = [0]\ndef boost(task):\n CALLS[0] += 1\n return CALLS[0]")
    assert weight(module, {"run.keep_loaded": False}) == pytest.approx(ROUNDS * MEAN)


def test_each_site_draws_from_its_own_copy_of_a_generator(notebook):
    module = notebook("RNG = np.random.default_rng(5)\ndef boost(task): return RNG.random()")
    assert weight(module) == pytest.approx(np.random.default_rng(5).random(ROUNDS).sum() * MEAN)


@pytest.mark.parametrize("mode", ["auto", "sequential"])
def test_a_private_run_has_the_sites_own_data_too(notebook, mode):
    def private_weight(cell):
        module = notebook(f"{SOURCE}\n{cell}\ndel Adding.fit\nAdding.loss = lambda _, model, x, y: -model(x).mean()")
        tables = {"privacy": {"epsilon": 8, "mode": "local", "clip": 10}, "engine.mode": mode}
        return fl.simulate(module.Adding(), sites=3, rounds=2, overrides=tables).model().weight.item()

    assert private_weight(CACHES["dictionary"]) == pytest.approx(private_weight(""))


PUBLIC = """
    CACHE, CALLS, IS_LOADED = {{}}, [0], False
    def load():
        with open("loads.log", "a") as log: log.write(".")
        return np.arange(1.0, 300_000)
    def value(site):
        global IS_LOADED
        CALLS[0] += 1
        {}
        return CACHE["all"][site.partition_id]
"""


@pytest.mark.parametrize(
    "fill",
    [
        'if "all" not in CACHE: CACHE["all"] = load()',
        'if not IS_LOADED: CACHE["all"], IS_LOADED = load(), True',
        'CACHE["all"] = CACHE["all"] if CACHE else load(); CACHE[site.id] = site.partition_id',
    ],
    ids=["key", "flag", "beside the site's own"],
)
@pytest.mark.extended
def test_a_public_dataset_is_not_loaded_for_each_site(notebook, fill):
    assert weight(notebook(PUBLIC.format(fill)), sites=30) == pytest.approx(ROUNDS * 31 / 2)
    assert len(Path("loads.log").read_text()) <= 4


def test_a_cached_function_is_not_called_for_each_site(notebook):
    module = notebook(PUBLIC.format("return load()[site.partition_id]") + "    load = functools.cache(load)")
    assert weight(module, sites=30) == pytest.approx(ROUNDS * 31 / 2)
    assert len(Path("loads.log").read_text()) <= 4


def test_a_shared_cache_leaves_the_vectorised_engine_available(notebook):
    module = notebook("""
        DATA = None
        def value(site):
            global DATA
            if DATA is None: DATA = torch.arange(1.0, 9)
            return DATA[site.partition_id]
        del Adding.fit
        Adding.loss = lambda _, model, x, y: -model(x).mean()
    """)
    settings = {"engine.mode": "vectorised", "training.learning_rate": 0.5, "training.momentum": 0.0}
    assert weight(module, settings) == pytest.approx(0.5 * ROUNDS * MEAN)


def test_a_large_array_may_be_prepared_once_but_not_changed_by_each_site(notebook):
    cell = "ALL = np.zeros(10_000_000, 'f4')\ndef boost(task):\n ALL[:] {} 1\n return ALL[0]"
    assert weight(notebook(cell.format("="))) == pytest.approx(ROUNDS * MEAN)
    with pytest.raises(FLError, match=r"changes cells\.ALL in place"):
        weight(notebook(cell.format("+=")))


def test_an_iterator_gets_a_warning(notebook):
    module = notebook("CALLS = itertools.count(1)\ndef boost(task): return bool(next(CALLS))")
    (warning,) = fl.simulate(module.Adding(), rounds=1).warnings
    assert "share the iterator cells.CALLS" in warning


def test_a_training_that_resumes_from_a_file_in_the_users_directory_is_refused(notebook):
    module = notebook("""
        def boost(task):
            path = fl.current_site().id + ".npy"
            count = np.load(path) + 1 if os.path.exists(path) else 1
            np.save(path, count)
            return float(count)
    """)
    with pytest.raises(FLError, match=r"reads and rewrites site-1\.npy"):
        weight(module)
    assert Path("site-1.npy").exists()


def test_a_training_may_read_the_checkpoint_that_it_has_just_written(notebook):
    module = notebook("""
        def boost(task):
            np.save(path := fl.current_site().id + ".npy", 1.0)
            return float(np.load(path))
    """)
    assert weight(module) == pytest.approx(ROUNDS * MEAN)


@pytest.mark.parametrize(
    "cell",
    [
        "def value(site): return 1",
        """
        def value(site):
            if not os.path.exists("cache.npy"): np.save("cache.npy", site.partition_id + 1)
            return np.load("cache.npy")
        """,
    ],
    ids=["ignored site", "shared file"],
)
def test_sites_that_all_read_the_same_data_are_refused_before_a_journal_exists(notebook, cell):
    with pytest.raises(ConfigError, match="site-1, site-2, site-3 have identical training data"):
        fl.simulate(notebook(cell).Adding(), "run", sites=3)
    assert not Path("run").exists()


def test_an_evaluation_set_that_another_site_trains_on_is_refused(notebook):
    with pytest.raises(ConfigError, match="identical to a training set"):
        weight(notebook("Adding.evaluation_data = lambda self, site: rows(value(site) % 3 + 1)"))


def test_examples_that_only_look_alike_are_not_refused(notebook):
    module = notebook("""
        class Scan:
            def __init__(self, value): self.value = value
            def __rmul__(self, factor): return self.value
            __mul__ = __rmul__
        def rows(number): return [(Scan(number), 0)] * 4
    """)
    assert weight(module, {"evaluation.sites_every": 0}) == pytest.approx(ROUNDS * MEAN)


def test_indices_into_data_that_the_training_finds_by_its_site_are_not_refused(notebook):
    module = notebook("def value(site): return 1\ndef boost(task): return fl.current_site().partition_id + 1")
    assert fl.simulate(module.Adding(), sites=3, rounds=ROUNDS).model().weight.item() == pytest.approx(ROUNDS * MEAN)


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A run file's task, whose reader is in a module that it imports late."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("adding.py").write_text(SOURCE + "def value(site):\n import lab_data\n return lab_data.value(site) * 1\n")
    Path("lab_data.py").write_text(CACHES["dictionary"] + " * FACTOR\nFACTOR = 1\n")
    Path("run.toml").write_text('task.name = "adding:Adding"\nrun.rounds = 1\npopulation.sites = 3\n')
    yield lambda directory=None: fl.simulate("run.toml", directory).model().weight.item()
    sys.modules.pop("adding", None)
    sys.modules.pop("lab_data", None)


def edit(name, old, new):
    Path(name).write_text(Path(name).read_text().replace(old, new))


def test_edited_code_is_refused_until_it_is_reloaded_and_has_a_new_directory(project):
    assert project("run") == pytest.approx(MEAN)
    edit("lab_data.py", "FACTOR = 1", "FACTOR = 1  # for now")
    assert project() == pytest.approx(MEAN)
    edit("lab_data.py", "FACTOR = 1", "FACTOR = 5")
    with pytest.raises(ConfigError, match="the code of lab_data changed after it was imported"):
        project()
    importlib.reload(sys.modules["lab_data"])
    with pytest.raises(JournalError, match="stale: the task's code"):
        project("run")
    assert project() == pytest.approx(5 * MEAN)


def test_an_edit_before_the_first_simulation_is_refused_too(project):
    importlib.import_module("adding")
    edit("adding.py", "(site) * 1", "(site) * 7")
    with pytest.raises(ConfigError, match="the code of adding changed"):
        project()


def test_a_cache_beside_the_data_does_not_make_a_result_stale(project):
    for site in "abc":
        Path("data", site).mkdir(parents=True)
    edit("run.toml", "population.sites = 3", 'population.data = "data"')
    edit("adding.py", "    return 1.0", "    (fl.current_site().data_dir / 'cache').touch()\n    return 1.0")
    assert project("run") == project("run") == pytest.approx(MEAN)
    Path("data/a/more.csv").write_text("1")
    with pytest.raises(JournalError, match="stale: the data changed"):
        project("run")
