"""A short ``make soak`` with each store."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support import postgres

pytestmark = [pytest.mark.federation, pytest.mark.extended]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("store", "seed"), [("sqlite", 1), ("postgresql", 27)])
def test_twelve_faults_change_no_result_and_leak_nothing(pytestconfig, store, seed):
    if os.geteuid() != 0 or not shutil.which("prometheus") or not postgres.programs():
        pytest.skip("a soak needs root, and apt-get install prometheus postgresql")
    argv = [sys.executable, "-m", "tests.support.soak", f"--seed={seed}", "--faults=12", f"--store={store}"]
    done = subprocess.run(argv, cwd=pytestconfig.rootpath, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "12 faults hit" in done.stdout
