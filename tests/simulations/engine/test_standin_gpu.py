"""The simulator on one and two stand-in GPUs."""

from pathlib import Path

import pytest

from tests.support import standin_gpu

pytestmark = pytest.mark.extended


@pytest.mark.timeout(900)  # the first run compiles the stand-in
def test_the_simulator_works_on_standin_gpus():
    standin_gpu.run_tests(Path(__file__).with_name("on_standin_gpu.py"), gpus=2)
