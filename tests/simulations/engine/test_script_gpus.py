"""Simulated scripts on two stand-in GPUs. They report the GPUs that they see, and the processes beside them."""

import collections
import json
import subprocess
import sys
import threading

import numpy as np
import pytest

from fl.tasks.script import loaded_script
from fl.tasks.script.command import Launch
from simulations.engine.script_gpus import VARIABLE, GpuPlaces
from tests.simulations.test_script import final_model, project
from tests.support import standin_gpu
from tests.support.script_projects import SIZES, federated_average, script

INSIDE = """\
marks = pathlib.Path({marks!r})
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES")
    (marks / f"{{gpu}} {{os.getpid()}}").touch()
    alive = [mark for mark in marks.glob(f"{{gpu}} *") if os.path.exists("/proc/" + mark.name.split()[-1])]
    print("trains on", gpu, len(alive))"""


def simulate(directory, visible=None, **overrides):
    """Return the most processes that each value of the variable had at once, and the number of starts."""
    (directory / "marks").mkdir()
    run_file = project(directory, script(inside=INSIDE.format(marks=str(directory / "marks"))))
    variables = {name: value for name, value in standin_gpu.environment(gpus=2).items() if name != VARIABLE}
    if visible is not None:
        variables[VARIABLE] = visible
    # The stand-in is also NVML, and is loaded with torch.
    code = "import torch, fl, json, sys; fl.simulate(*sys.argv[1:3], overrides=json.loads(sys.argv[3]))"
    command = [sys.executable, "-c", code, run_file, directory / "journal", json.dumps({"run.rounds": 2} | overrides)]
    subprocess.run(command, env=variables, check=True, timeout=600)
    np.testing.assert_allclose(final_model(directory / "journal"), federated_average(2), atol=1e-6)
    lines = [line for log in directory.glob("journal/site-files/*.log") for line in log.read_text().splitlines()]
    most = collections.Counter()
    for *_, gpu, count in (line.split(" ") for line in lines if line.startswith("trains on")):
        most[gpu] = max(most[gpu], int(count))
    return dict(most), sum(line.startswith("started") for line in lines)


@pytest.mark.extended
@pytest.mark.timeout(900)  # the first run compiles the stand-in
class TestSimulation:
    def test_each_gpu_has_one_process_by_default(self, tmp_path):
        assert simulate(tmp_path)[0] == {"0": 1, "1": 1}

    def test_more_workers_let_more_processes_stay_on_each_gpu(self, tmp_path):
        most, starts = simulate(tmp_path, **{"engine.workers": 4})
        assert (sorted(most), sorted(most.values()), starts) == (["0", "1"], [1, 2], len(SIZES))

    def test_only_the_visible_gpus_are_used(self, tmp_path):
        assert simulate(tmp_path, visible="1,7,0")[0] == {"1": 1}

    @pytest.mark.parametrize(("visible", "device"), [("", "auto"), (None, "cpu")])
    def test_without_a_gpu_all_processes_stay(self, tmp_path, visible, device):
        assert simulate(tmp_path, visible, **{"training.device": device}) == ({str(visible): 3}, len(SIZES))


def launch_in(directory, ranks=None, **variables):
    return Launch(interpreter="python", arguments=(), directory=directory, variables=variables, ranks=ranks)


@pytest.mark.parametrize(("ranks", "expected"), [(None, "a"), (1, "a"), (2, "a,b"), (5, "a,b,c"), (0, "a,b,c")])
def test_each_rank_of_torchrun_has_a_gpu(tmp_path, ranks, expected):
    places = GpuPlaces("abc", 1, loaded_script.Processes(8))
    with places.request(tmp_path):
        assert places.assign(launch_in(tmp_path, ranks)).variables == {VARIABLE: expected}


def test_a_script_that_selects_its_own_gpu_keeps_it_and_others_wait_for_its_request(tmp_path):
    places = GpuPlaces("ab", 1, loaded_script.Processes(8))
    assigned = []

    def other_site():
        with places.request(tmp_path / "other"):
            assigned.append(places.assign(launch_in(tmp_path / "other")).variables[VARIABLE])

    thread = threading.Thread(target=other_site)
    with places.request(tmp_path):
        launch = launch_in(tmp_path, CUDA_VISIBLE_DEVICES="b")
        assert places.assign(launch) == launch
        thread.start()
        thread.join(0.1)
        assert assigned == []
    thread.join()
    assert assigned == ["a"]
