"""Every three features of a site work together, or are refused as documented."""

from pathlib import Path

import pytest

from tests.support import standin_gpu


@pytest.mark.extended
@pytest.mark.timeout(900)  # the first run compiles the stand-in
def test_all_triples_of_features_give_the_result_of_a_new_process_on_a_cpu():
    standin_gpu.run_tests(Path(__file__).with_name("on_standin_gpu.py"))
