"""The real ``.ci/run`` on a short list of tests, and the hosted workflows that call it."""

import psutil
import pytest
import yaml

from tests.support.checkout import Checkout
from tests.support.pages import ROOT
from tests.support.releasing.results import stages_of
from tests.support.suite import tiers

HANG = "pathlib.Path('pid').write_text(str(os.getpid())); time.sleep(600)"


@pytest.fixture
def run_ci(tmp_path):
    """Run the stage ``suite`` on a passing test and one with a given body. Returns the status and the output."""

    def run(body, *, test_limit_s=600, **variables):
        checkout = Checkout(tmp_path)
        checkout.write(
            "tests/test_short.py", f"import os, pathlib, time, pytest\ndef test_a(): pass\ndef test_b(): {body}\n"
        )
        return checkout.run("suite", options=f"--timeout={test_limit_s}", **variables)

    return run


@pytest.mark.parametrize(
    ("body", "variables", "expected_status", "counts"),
    [
        ("pass", {}, 0, "2 passed, 0 failed, 0 skipped"),
        ("assert False", {}, 1, "1 passed, 1 failed, 0 skipped"),
        ("pytest.xfail('known')", {}, 1, "1 passed, 1 failed, 0 skipped"),
        ("os._exit(0)", {}, 1, "1 passed, 1 failed, 0 skipped"),
        (HANG, {"test_limit_s": 3}, 1, "1 passed, 1 failed, 0 skipped"),
        ("pytest.skip('no browser')", {}, 1, "1 passed, 1 failed, 0 skipped"),
        ("pytest.skip('no browser')", {"CI": ""}, 0, "1 passed, 0 failed, 1 skipped"),
    ],
    ids=["pass", "failure", "xfail", "crash", "hang", "skip in CI", "skip at home"],
)
def test_the_status_and_the_last_line_follow_from_the_tests(run_ci, body, variables, expected_status, counts):
    status, output = run_ci(body, **variables)
    if expected_status:
        counts += "; failed stages: suite"
    assert (status, output.splitlines()[-1]) == (expected_status, f"required tests: {counts}"), output


@pytest.mark.extended
def test_a_tier_that_runs_out_of_time_fails_and_ends_its_tests(run_ci, tmp_path):
    status, output = run_ci(HANG, LIMIT_S="40")
    assert status == 1
    assert "FAILED: out of time" in output
    assert "FAILED tests/test_short.py::test_b" in output
    assert output.splitlines()[-1] == "required tests: 1 passed, 1 failed, 0 skipped; failed stages: suite"
    assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))


def test_each_part_is_a_stage_of_its_tier():
    assert set(tiers.REQUIRED) <= set(stages_of(ROOT, "REQUIRED"))
    assert set(tiers.EXTENDED) <= set(stages_of(ROOT, "EXTENDED"))


def test_the_scheduled_workflow_runs_every_extended_part_that_needs_no_gpu():
    workflow = yaml.safe_load((ROOT / ".github/workflows/extended.yml").read_text())
    assert [*workflow["jobs"]["extended"]["strategy"]["matrix"]["part"], "gpu"] == stages_of(ROOT, "EXTENDED")
