"""A user's files with the names of fedfleet's packages. An editable installation resolves them in another order."""

import hashlib
import subprocess

import pytest

from edge.runner.task import clientapp
from fl.flower.wire import bundles
from fl.projects import plugins
from tests.support.installed import installed
from tests.support.probe_apps import PROJECT

pytestmark = [pytest.mark.federation, pytest.mark.cold]  # to share the installation of test_installed.py

UTILS = {f"{package}/utils.py": f"X = {package!r}" for package in ("server", "edge", "simulations")}
IMPORTS = "from server.utils import X as a\nfrom edge.utils import X as b\nfrom simulations.utils import X as c\n"
TASK = "import fl\nclass T(fl.Digits):\n    pass\n"
RUN = 'task = {{ name = "{}:T", network = "mlp" }}\nrun = {{ rounds = 1 }}\n'


def encoded(files):
    return {name: text.encode() for name, text in files.items()}


@pytest.fixture
def run(tmp_path, tmp_path_factory, monkeypatch):
    """Write the user's files, and run one of the installation's programs among them."""
    programs = installed(tmp_path_factory.getbasetemp())
    monkeypatch.delenv("PYTHONPATH", raising=False)

    def run(files, program, *arguments, status=0):
        plugins.write_files(encoded(files), tmp_path)
        argv = [programs / program, *arguments]
        done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == status, done.stderr
        return done

    return run


def test_directories_without_init_are_importable(run):
    done = run(UTILS | {"main.py": IMPORTS + "print(a, b, c)"}, "python", "main.py")
    assert (done.stdout, done.stderr) == ("server edge simulations\n", "")


def test_a_users_file_does_not_replace_a_submodule(run, tmp_path):
    done = run({"server/home.py": "raise SystemExit('replaced')"}, "python", "-c", "import server.home")
    assert f"{tmp_path / 'server/home.py'} cannot be imported" in done.stderr


def test_uploaded_code_is_not_added_to_a_package(run, tmp_path):
    files = encoded(UTILS | {"pyproject.toml": PROJECT, "probe_app.py": "app = 1", "probe_server.py": ""})
    bundle = bundles.pack(files)
    at_site = clientapp.unpack(bundle, hashlib.sha256(bundle).hexdigest(), tmp_path / "apps").directory
    at_supernode = bundles.unpack(bundle, tmp_path / "flower")
    plugins.write_files(files, tmp_path / "upload")
    program = """
import pathlib, sys
sys.path[:0] = sys.argv[1:]
from fl.projects import plugins
plugins.import_module("probe_app:app", "task", pathlib.Path("upload"), ValueError)
import edge, server
print(len(edge.__path__), len(server.__path__))
"""
    assert run({}, "python", "-c", program, at_site, at_supernode).stdout == "1 1\n"


def test_a_hidden_simulations_module_is_named(run, tmp_path):
    done = run({"simulations.py": "", "main.py": "import fl\nfl.simulate\nimport simulations"}, "python", "main.py")
    assert done.stderr.count(f"{tmp_path / 'simulations.py'} cannot be imported") == 1


def test_the_check_refuses_a_task_in_edge(run, tmp_path):
    done = run({"edge.py": TASK, "run.toml": RUN.format("edge")}, "fl", "run", "check", "run.toml", status=2)
    assert f"instead of {tmp_path / 'edge.py'}" in done.stderr
    assert "rename it" in done.stderr


@pytest.mark.extended
def test_the_check_accepts_a_task_in_server(run):
    done = run({"server.py": TASK, "run.toml": RUN.format("server")}, "fl", "run", "check", "run.toml")
    assert "can be run" in done.stdout + done.stderr


@pytest.mark.extended
@pytest.mark.parametrize("command", [("sim", "run"), ("sim", "train")])
def test_a_local_task_imports_its_own_directories(run, command):
    done = run(UTILS | {"own.py": IMPORTS + TASK, "run.toml": RUN.format("own")}, "fl", *command, "run.toml")
    assert "accuracy" in done.stdout
