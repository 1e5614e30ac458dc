"""The training loop, the built-in tasks and the self-test on the stand-in GPU."""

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
