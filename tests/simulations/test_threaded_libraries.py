"""Libraries whose threads do not survive a fork. Each case has its own process, which keeps those threads."""

import subprocess
import sys
import textwrap

import numpy as np
import pytest

from fl.system.machine import portable

READERS = {
    "polars": """
import polars
def table(path):
    return polars.read_csv(path, has_header=False).sort("column_1").to_numpy()
""",
    "jax": """
import jax
jax.config.update("jax_platforms", "cpu")  # so that it does not look for a cloud TPU
def table(path):
    rows = numpy.loadtxt(path, delimiter=",")
    return numpy.array(jax.jit(lambda values: jax.numpy.eye(len(rows)) @ values)(rows))
""",
    "unnamed": """
from concurrent.futures import ThreadPoolExecutor
THREADS = ThreadPoolExecutor(1)
def table(path):
    return THREADS.submit(numpy.loadtxt, path, delimiter=",").result()
""",
    "pandas": """
import pandas
def table(path):
    return pandas.read_csv(path, header=None, engine="pyarrow").to_numpy()
""",
}
TASK = """
import numpy, torch
import fl

def read(site):
    rows = torch.tensor(table(site.data_dir / "rows.csv"))
    return torch.utils.data.TensorDataset(rows[:, :2].float(), rows[:, 2].long())

task = fl.Task.from_datasets(lambda: torch.nn.Linear(2, 2), read)
"""
SIMULATE = """
import json, pathlib
from fl.system.machine import forks
forks.MAX_IDLE_S = 2

def weights(directory=None, rounds=2, **engine):
    result = fl.simulate(task, directory, data="sites", rounds=rounds, overrides={"engine": engine}, exact=True)
    return result.model().weight.tolist()

def stored(path):
    return json.loads(pathlib.Path(path).read_text())
"""
THREADS = "threads that do not survive a fork"
real_libraries = pytest.mark.parametrize(
    "library", [pytest.param(name, marks=pytest.mark.extended) for name in ("polars", "jax")]
)


@pytest.fixture
def run(tmp_path):
    """Run a program that defines its task in ``__main__``, as a notebook does, and return its log."""
    for seed, site in enumerate("abc"):
        inputs = np.random.default_rng(seed).normal(size=(2000, 2))
        (tmp_path / "sites" / site).mkdir(parents=True)
        np.savetxt(tmp_path / "sites" / site / "rows.csv", np.c_[inputs, inputs[:, 0] > 0], delimiter=",")

    def run(library, program):
        source = READERS[library] + TASK + SIMULATE + textwrap.dedent(program)
        argv = [sys.executable, "-c", source]
        done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == 0, done.stderr
        return done.stderr

    return run


@real_libraries
@pytest.mark.parametrize("engine", ["mode='auto'", "mode='pool', workers=2"])
def test_a_run_that_would_fork_gives_the_sequential_model(run, library, engine):
    program = f"""
    from simulations.engine import choose
    choose.MIN_TRIAL_RUN_S = choose.MIN_POOL_RUN_S = 0  # as in a long run
    assert weights({engine}) == weights(mode="sequential")
    assert forks.obstacle() not in ("", forks.DEADLOCKED)
    """
    log = run(library, program)
    assert THREADS in log or portable.cpu_count() == 1


@real_libraries
def test_a_second_simulation_has_the_same_model_and_digests(run, library):
    program = """
    assert weights("first", mode="sequential") == weights("second", mode="sequential")
    assert stored("first/inputs.json")["datasets"] == stored("second/inputs.json")["datasets"]
    assert forks.obstacle() != forks.DEADLOCKED
    """
    run(library, program)


@pytest.mark.parametrize(
    "modes", [("pool", "sequential"), pytest.param(("sequential", "pool"), marks=pytest.mark.extended)]
)
@pytest.mark.extended
def test_a_fork_that_needs_unnamed_threads_is_given_up(run, modes):
    first, second = (f"weights(mode={mode!r}, workers=2)" for mode in modes)
    assert "stopped responding" in run("unnamed", f"assert {first} == {second}")


@pytest.mark.extended
def test_workers_that_deadlock_in_the_middle_of_a_round_are_replaced_by_this_process(run):
    program = """
    class Late(fl.Task):
        def model(self):
            return torch.nn.Linear(2, 2)
        def train_data(self, site):
            if (site.round, site.id) == (2, "b"):
                return read(site)
            return torch.utils.data.TensorDataset(torch.eye(2) * ord(site.id), torch.arange(2))
        evaluation_data = train_data
    task = Late()
    table("sites/a/rows.csv")
    assert weights(rounds=3, mode="pool", workers=2) == weights(rounds=3, mode="sequential")
    """
    assert "one process from round 2" in run("unnamed", program)


@pytest.mark.extended
def test_pandas_and_torch_keep_the_pool(run):
    program = """
    assert weights(mode="sequential") == weights("pool", mode="pool", workers=2)
    assert stored("pool/engine.json")["workers"] == 2 and not forks.obstacle()
    """
    run("pandas", program)


@real_libraries
def test_loader_workers_that_need_the_threads_are_given_up(run, library):
    program = """
    class Lazy(torch.utils.data.Dataset):
        def __init__(self, site):
            self.site = site
        def __len__(self):
            return 4
        def __getitem__(self, index):
            return read(self.site)[index]

    def held_out(site):
        return [(inputs + 0.5, target) for inputs, target in read(site)]

    def with_workers(number):
        global task
        loader = lambda site: torch.utils.data.DataLoader(Lazy(site), 2, num_workers=number)
        task = fl.Task.from_datasets(lambda: torch.nn.Linear(2, 2), loader, held_out)
        return weights(mode="sequential")

    assert with_workers(2) == with_workers(0)
    """
    assert THREADS in run(library, program)


@real_libraries
def test_torchs_own_workers_fail_only_if_they_need_the_threads(run, library):
    program = """
    import time
    from fl.tasks.trainer.workers.torch_workers import DEADLOCKED

    class Lazy(torch.utils.data.Dataset):
        def __init__(self, site):
            self.site = site
        def __len__(self):
            return 4
        def __getitem__(self, index):
            return read(self.site)[index]

    class Script(fl.Task):
        def model(self):
            return torch.nn.Linear(2, 2)
        def train_data(self, site):
            examples = read(site)
            return torch.utils.data.DataLoader(Lazy(site) if IS_LAZY else examples, 1000, num_workers=2)
        def evaluation_data(self, site):
            return [(inputs + 0.5, target) for inputs, target in read(site)]
        def fit(self, model, data, training, seed):
            model.bias.data += 1
            for _ in data:
                time.sleep(2)  # the workers are idle for longer than the limit
            return {"loss": 1.0}

    settings = {"engine.mode": "sequential", "population.include": ["a"], "round.min_online": 1}
    IS_LAZY = False
    fl.simulate(Script(), data="sites", rounds=1, overrides=settings)
    IS_LAZY = True
    try:
        fl.simulate(Script(), data="sites", rounds=1, overrides=settings)
    except fl.FLError as error:
        assert DEADLOCKED in str(error), error
    else:
        raise AssertionError("it has trained")
    """
    run(library, program)


@real_libraries
def test_ranks_are_forked_only_before_the_library_is_used(run, library):
    program = """
    from fl.tasks.trainer import rank_processes
    for is_parallel in (True, False):
        with rank_processes.allowed(2), rank_processes.started("cpu"):
            table("sites/a/rows.csv")
            assert bool(rank_processes.current()) == is_parallel
    """
    assert THREADS in run(library, program)


@real_libraries
def test_a_sweep_completes_and_can_be_repeated(run, library, tmp_path):
    (tmp_path / "reader.py").write_text(READERS[library] + TASK + "table('sites/a/rows.csv')")
    (tmp_path / "run.toml").write_text('task.name = "reader:task"\nrun.rounds = 2\npopulation.data = "sites"')
    program = """
    from fl import cli
    for _ in range(2):
        assert cli.run("sim sweep run.toml --seeds 1-2 --jobs 1 --out sweep".split()) == 0
    """
    assert "stale" not in run(library, program)
