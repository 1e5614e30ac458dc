"""The training loop, the built-in tasks and the self-test on the stand-in GPU."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import standin_gpu


@pytest.mark.extended
@pytest.mark.timeout(900)  # the first run compiles the stand-in
def test_training_works_on_the_standin_gpu():
    standin_gpu.run_tests(Path(__file__).with_name("on_standin_gpu.py"))


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_only_a_gpu_that_can_compute_is_selected():
    standin_gpu.run_tests(Path(__file__).with_name("on_unusable_gpu.py"))


@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("modules", ["simulations, torch", "torch, simulations"])
@pytest.mark.parametrize(("driver", "is_available"), [("13000", True), ("12040", False)])
def test_a_script_may_look_for_a_gpu_before_a_parallel_simulation(modules, driver, is_available):
    script = f"import {modules}; from simulations.engine import cuda; print(torch.cuda.is_available(), cuda.can_fork())"
    environment = standin_gpu.environment() | {"STANDIN_DRIVER": driver}
    output = subprocess.check_output([sys.executable, "-c", script], env=environment, text=True)
    assert output == f"{is_available} True\n"
