"""The fleet tutorial's installation. ``tests/e2e/cluster/test_fleet.py`` follows the rest of the page."""

import os
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support import pages
from tests.support.installed import run
from tests.support.walkthrough import Walkthrough


@pytest.mark.extended
def test_the_first_step_installs_fl_from_a_checkout(tmp_path):
    """pip finds the dependencies in this environment instead of a package index."""
    checkout = tmp_path / "fedfleet"
    run("git", "checkout-index", "--all", f"--prefix={checkout}/", cwd=pages.ROOT)
    dependencies = tmp_path / "dependencies"
    dependencies.mkdir()
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "fedfleet" not in path.name:
            (dependencies / path.name).symlink_to(path)
    env = {
        "HOME": str(tmp_path),
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath]),
        "PYTHONPATH": str(dependencies),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads 0 as no isolation
    }
    script = Walkthrough("docs/tutorials/roll-out-a-fleet.md", checkout).take("python3 -m venv")
    output = run("bash", "-ec", f"{script}fl init fleet; command -v fl", cwd=checkout, env=env)
    assert output.splitlines()[-1] == str(checkout / ".venv/bin/fl")
    assert (tmp_path / "hospitals/examples/fleet/fleet.yaml").is_file()
