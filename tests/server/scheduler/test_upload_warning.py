"""The warning of a centre that starts on a kernel which cannot confine uploaded code."""

import subprocess
import sys

import pytest

from server.home import Home
from server.registry.registrar import init_home
from server.settings.server import ControlConfig, ServerConfig
from tests.support.uploads import needs_confinement

pytestmark = [needs_confinement, pytest.mark.extended]

CONTROL_PLANE = """
import runpy
from fl.system.confinement import centre_confinement as confinement
confinement.landlock_abi = lambda: {abi}
runpy.run_module("server.control_plane", run_name="__main__")
"""


@pytest.mark.parametrize(("abi", "causes"), [(0, ["does not provide it"]), (1, ["has ABI 1"]), (2, [])])
def test_the_centre_says_at_its_start_which_uploads_it_refuses(tmp_path, abi, causes):
    home = tmp_path / "centre"
    config = ServerConfig(addresses=("localhost:8443",), control=ControlConfig(listen="127.0.0.1:0"))
    init_home(Home(home), config, roster_authority=None)
    argv = [sys.executable, "-c", CONTROL_PLANE.format(abi=abi), "--home", home]
    log = ""
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            while "is listening at" not in log:
                line = process.stdout.readline()
                assert line, log
                log += line
        finally:
            process.kill()
    warnings = [line for line in log.splitlines() if "refuses" in line]
    for warning, cause in zip(warnings, causes, strict=True):
        assert "uploaded apps, and uploaded tasks with evaluation.centre_every" in warning
        assert cause in warning
