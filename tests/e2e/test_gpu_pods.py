"""The pods and processes of a secure run at sites with a shared GPU, a dedicated GPU and no GPU."""

import contextlib
import re
from pathlib import Path

import pytest

from edge.home import PRIVATE_LOG
from tests.e2e.test_site_state import finish, pods, start, stored_history  # noqa: F401
from tests.support import stateful_task
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

# ruff: noqa: F811

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = SHARED, DEDICATED, NO_GPU = ("site-1", "site-2", "site-3")
GPU = {"nvidia.com/gpu": "1"}
ROUNDS = 2
TASK = """
import os


class Traced(History):
    def fit(self, model, data, training, seed):
        print(f"training in process {os.getpid()}", flush=True)
        return super().fit(model, data, training, seed)
"""


@pytest.fixture
def centre(tmp_path_factory, pods, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
    pods.nodes = [{"status": {"allocatable": GPU}}]
    settings = {SHARED: {"limits": GPU}, DEDICATED: {"limits": GPU, "idle_s": 3600}, NO_GPU: {}}
    centre = RealCentre(tmp_path_factory.mktemp("gpu-pods"), sites=0)
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        centre.start_sites({site: {"pods": pods.config_for(centre.folder / site, **settings[site])} for site in SITES})
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        yield centre


def count_pods(manifests, site):
    """Return the numbers of a site's pods with and without a GPU."""
    containers = [pod["spec"]["containers"][0] for pod in list(manifests) if pod["metadata"]["namespace"] == site]
    with_gpu = sum(container["resources"]["limits"] == GPU for container in containers)
    return with_gpu, len(containers) - with_gpu


def test_a_secure_run_needs_one_pod_with_a_dedicated_gpu_and_else_one_for_each_use(centre, pods, tmp_path):
    (tmp_path / "traced.py").write_text(Path(stateful_task.__file__).read_text() + TASK)
    tables = {
        "run": {"rounds": ROUNDS, "site_state": True, "keep_loaded": True, "trial": False},
        "task": {"name": "traced:Traced", "network": "linear"},
        "secagg": {"clip": 1.0, "weight_cap": 600},
        "round": {"quorum": 3},
    }
    state = finish(centre, start(centre, tmp_path, ROUNDS, **tables))

    logs = {site: (centre.folder / site / PRIVATE_LOG).read_text() for site in SITES}
    assert state.round(ROUNDS).evaluated["sites"].sites == 3
    assert [stored_history(centre, site, state) for site in SITES] == [[1, 2]] * 3
    # To describe, compare and send the initial model, for the rounds, and for the evaluation.
    assert count_pods(pods.created, SHARED) == (3 + ROUNDS + 1, 1)
    assert count_pods(pods.created, DEDICATED)[0] == 1
    assert count_pods(pods.created, NO_GPU) == (0, 1)
    pids = [set(re.findall(r"training in process (\d+)", logs[site])) for site in SITES]
    assert list(map(len, pids)) == [ROUNDS, 1, 1]
    centre.wait(lambda: not any(count_pods(pods.pods.values(), site)[0] for site in SITES), "the release of the GPUs")
    centre.wait(lambda: not Path("/proc", *pids[-1]).exists(), "the end of the kept process")
