"""With ``run.keep_loaded``, a site reads its data once, and a killed run resumes to the same model."""

import json
import os
import signal
from pathlib import Path

import numpy as np
import psutil
import pytest
import tomli_w

from fl.journal.event_log import load_state
from tests.e2e.test_control_plane import model_of
from tests.support.real_centre import RealCentre
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = {"site-1": {}, "site-2": {}, "site-3": {}}
ROUNDS = 3
TASK = """
import os, pathlib, random, time
import numpy, torch
import fl
from fl.tasks.builtin.digits import Digits

random.seed(5)
numpy.random.seed(5)
torch.manual_seed(5)
FOLDER = pathlib.Path({folder!r})

def note(name):
    with (FOLDER / name).open("a") as file:
        print(os.getpid(), file=file)

class Noisy(Digits):
    def train_data(self, site):
        note("read-" + site.id)
        return super().train_data(site)

    def fit(self, model, data, training, seed):
        site = fl.tasks.current_site()
        note("fit-" + site.id)
        while site.round == 2 and (FOLDER / "hold").exists():
            time.sleep(0.1)
        for parameter in model.parameters():
            parameter.data += 0.01 * torch.randn_like(parameter) * random.random() * numpy.random.random()
        return dict(loss=1.0)
"""


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("keep-loaded"), sites=0, confines=False)
    try:
        centre.start_sites(SITES)
        yield centre
    finally:
        centre.end()


class Run:
    def __init__(self, centre, folder, *, keep_loaded=True, **tables):
        self.centre = centre
        self.folder = folder
        config = {
            "run": {"rounds": ROUNDS, "seed": 3, "keep_loaded": keep_loaded, "trial": False},
            "task": {"name": "noisy:Noisy", "network": "linear"},
            "round": {"min_online": len(SITES), "quorum": len(SITES)},
            "evaluation": {"sites_every": 1},
            "secagg": False,
        }
        (folder / "noisy.py").write_text(TASK.format(folder=str(folder)))
        (folder / "run.toml").write_text(tomli_w.dumps(config | tables))
        self.journal = Path(json.loads(self.command("start", folder / "run.toml", "--detach", "--json"))["journal"])

    def command(self, *arguments):
        done = fl("run", *arguments, home=self.centre.home.path)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def pids(self, action):
        """The process of each call, by site."""
        files = [self.folder / f"{action}-{site}" for site in SITES]
        return [list(map(int, file.read_text().split())) if file.exists() else [] for file in files]

    def await_release(self):
        last = [pids[-1] for pids in self.pids("fit")]
        self.centre.wait(lambda: not any(map(psutil.pid_exists, last)), "the end of the processes", timeout_s=45)

    def model(self):
        self.centre.wait(lambda: load_state(self.journal).ended, "the run")
        assert load_state(self.journal).status == "completed", load_state(self.journal).ended
        return np.frombuffer(model_of(self.journal, ROUNDS), np.float32)


@pytest.fixture(scope="module")
def reference(centre, tmp_path_factory):
    """The model with a new process for each request."""
    run = Run(centre, tmp_path_factory.mktemp("reference"), keep_loaded=False)
    model = run.model()
    assert [len(set(pids)) for pids in run.pids("fit")] == [ROUNDS] * len(SITES)
    return model


# Sites use stochastic rounding before masking.
@pytest.mark.parametrize(("tables", "tolerance"), [({}, 0), ({"secagg": {"weight_cap": 500}}, 1e-5)])
def test_each_site_reads_once_and_frees_the_process_afterwards(centre, reference, tmp_path, tables, tolerance):
    run = Run(centre, tmp_path, **tables)
    assert np.abs(run.model() - reference).max() <= tolerance
    assert [len(pids) for pids in run.pids("read")] == [1] * len(SITES)
    assert run.pids("fit") == [pids * ROUNDS for pids in run.pids("read")]
    run.await_release()


@pytest.mark.parametrize(("tables", "tolerance"), [({}, 0), ({"secagg": {"weight_cap": 500}}, 1e-5)])
def test_a_killed_run_resumes_to_the_same_model(centre, reference, tmp_path, tables, tolerance):
    (tmp_path / "hold").touch()
    run = Run(centre, tmp_path, **tables)
    centre.wait(lambda: all(len(pids) == 2 for pids in run.pids("fit")), "round 2")
    centre.crash()
    os.kill(run.pids("fit")[0][0], signal.SIGKILL)
    (tmp_path / "hold").unlink()
    centre.start()
    assert np.abs(run.model() - reference).max() <= tolerance
    assert [len(set(pids)) for pids in run.pids("fit")] == [2] * len(SITES)


def test_a_paused_run_frees_its_processes(centre, tmp_path):
    run = Run(centre, tmp_path, run={"rounds": 10_000, "keep_loaded": True})
    centre.wait(lambda: all(run.pids("fit")), "round 1")
    run.command("pause", run.journal.name)
    run.await_release()
