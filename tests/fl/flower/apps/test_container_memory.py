"""Uploaded code that fills the centre's container fails alone. A real memory cgroup stands in for the container.

The kernel must kill nothing, because under Kubernetes with cgroup v2 it would kill every process.
"""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from fl.journal.app_run import FILES
from tests.support import cgroups
from tests.support.uploads import needs_confinement
from tests.support.waiting import wait_until

pytestmark = [needs_confinement, pytest.mark.skipif(not cgroups.available(), reason="needs a writable memory cgroup")]

ROOT = Path(__file__).parents[4]
MIB = 1 << 20
APP = """
import pathlib, sys
from tests.fl.flower.apps.test_confined import identity, run
with identity(7, 1):
    run(pathlib.Path(sys.argv[1]), sys.argv[2])
"""
EVALUATION = """
import sys
from fl.system.confinement import centre_confinement as confinement
confinement.call("builtins:exec", sys.argv[2], timeout_s=600)
"""
FILL = "blocks = [b'x' * 2**24 for _ in range(256)]"
WAIT = "Path('waiting').touch()\nwhile Path('waiting').exists(): time.sleep(0.1)"


@pytest.fixture
def start(tmp_path):
    """Start the trusted process of a run in a container of 2 GiB."""
    with contextlib.closing(cgroups.MemoryCgroup(2048 * MIB)) as container, contextlib.ExitStack() as stack:

        def start_run(name, program, code):
            (tmp_path / name).mkdir()
            command = container.command([sys.executable, "-c", program, str(tmp_path / name), code])
            process = stack.enter_context(subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return process

        yield start_run
        assert container.oom_kills() == 0


@pytest.mark.extended
def test_only_the_run_that_fills_the_container_fails(start, tmp_path):
    bystander = start("bystander", APP, WAIT)
    waiting = tmp_path / "bystander" / "run" / FILES / "waiting"
    wait_until(waiting.exists, 300, "the bystander's start")
    for name, program, error in (("app", APP, "RunError"), ("evaluation", EVALUATION, "ProcessError")):
        _, output = start(name, program, FILL).communicate(timeout=300)
        assert f"{error}: the centre's container nearly reached its memory limit of 2,048 MiB" in output
    waiting.unlink()
    _, output = bystander.communicate(timeout=300)
    assert bystander.returncode == 0, output


@pytest.mark.extended
def test_an_app_may_use_most_of_the_container(start):
    app = start("app", APP, "block = b'x' * (1500 * 2**20); time.sleep(1)")
    _, output = app.communicate(timeout=300)
    assert app.returncode == 0, output
