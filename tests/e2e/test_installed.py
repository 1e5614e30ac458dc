"""The installed package works without the repository, in a directory that contains the user's own files."""

import json
import os
import shutil
from pathlib import Path

import pytest

from edge.fleet.images import recipe
from tests.support.installed import create_environment, installed, run
from tests.support.pages import ROOT
from tests.support.sessions import Beside
from tests.support.wheels import build_wheel

pytestmark = [pytest.mark.federation, pytest.mark.cold]

THEIRS = ("server.py", "edge.py", "random.py", "statistics.py", "fl.py", "simulations/__init__.py")
"""User files in the working directory whose names collide with modules. fedfleet must import none of them."""

PROGRAM = """\
from pathlib import Path

from fl.client import Client
from fl.simulation import Scenario, simulate

scenario = Scenario.from_dict({"task": {"name": "digits", "network": "mlp"}, "run": {"rounds": 1}})
print(simulate(scenario, Path("run")).status, Client.__name__)
"""


@pytest.fixture
def install(tmp_path_factory):
    return installed(tmp_path_factory.getbasetemp())


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    for name in THEIRS:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("raise SystemExit('this file is not for fedfleet')\n")
    return tmp_path


def test_the_package_includes_the_charts_and_examples(install, folder):
    for chart in run(install / "fl", "fleet", "chart").splitlines():
        assert Path(chart).is_relative_to(install.parent)
        for name in ("Chart.yaml", "values.schema.json", "templates/NOTES.txt", "presets/values-k3s.yaml"):
            assert (Path(chart) / name).is_file()
    rows = [line.split() for line in run(install / "fl", "init").splitlines()[1:]]
    names = [name.removeprefix("examples/") for name, kind, *_ in rows if kind == "example"]
    assert names == sorted(path.parent.name for path in (ROOT / "examples").glob("*/README.md"))
    for name in names:
        assert run(install / "fl", "init", f"examples/{name}") == f"examples/{name}\n"
        theirs = {path.relative_to(folder) for path in (folder / "examples" / name).rglob("*") if path.is_file()}
        tracked = run("git", "ls-files", f"examples/{name}", cwd=ROOT).splitlines()
        assert theirs >= set(map(Path, tracked))


def test_the_package_includes_the_build_context_of_the_images(install, folder):
    program = (
        "from edge.fleet.images import recipe\n"
        "print(recipe.root(), *recipe.Recipe(name='site', architecture='amd64', base='own').read_context(), sep='\\n')"
    )
    root, *context = run(install / "python", "-P", "-c", program).splitlines()
    assert Path(root).is_relative_to(install.parent)
    tracked = run("git", "ls-files", *recipe.BUILD_FILES, *recipe.PACKAGES, cwd=ROOT).splitlines()
    assert {Path(name).suffix for name in set(tracked) - set(context)} <= {".proto"}
    assert not any("carried_folders" in name for name in context)


def test_the_package_includes_the_versions_of_the_task_image(install, folder):
    wheel = build_wheel(folder / "built", "scans", requires=["torch>=2"])
    assert run(install / "fl", "run", "wheels", "scans", "--no-index", "--find-links", "built") == f"{wheel.name}\n"


@pytest.mark.extended
def test_user_files_do_not_shadow_modules(install, folder):
    """Start a federation, a run and a task in a directory that contains ``server.py`` and similar files."""
    env = {**os.environ, "PATH": f"{install}{os.pathsep}{os.environ['PATH']}"}
    run(install / "fl", "init", "examples/own_task")
    shutil.copy(folder / "statistics.py", folder / "examples/own_task")
    assert "accuracy" in run(install / "fl", "sim", "train", "examples/own_task/run.toml", env=env)
    run_file = folder / "examples/own_task/run.toml"
    run_file.write_text("secagg = false\n" + run_file.read_text().replace("rounds = 10", "rounds = 2"))
    federation = Beside(f"{install}/fl up --num-sites 2 --home home", folder / "up.log")
    try:
        federation.until("ready at")
        out = run(install / "fl", "run", "start", "examples/own_task/run.toml", "--home", "home", "--json", env=env)
        assert '"completed"' in out
    finally:
        federation.end()


@pytest.mark.extended
@pytest.mark.parametrize("source", ["wheel", pytest.param("git", marks=pytest.mark.download)])
def test_the_demo_runs_outside_the_checkout(source, folder, tmp_path_factory):
    """The git URL installs the last commit, and pip downloads the build backend for it."""
    if source == "git":
        url = f"git+{ROOT.as_uri()}"  # without "fedfleet @", after which pip 24.0 requires a host
        programs = create_environment(tmp_path_factory.mktemp("from-git"), url)
    else:
        programs = installed(tmp_path_factory.getbasetemp())
    for package in recipe.PACKAGES:
        origin = run(programs / "python", "-P", "-c", f"import {package}; print({package}.__file__)")
        assert Path(origin.strip()).is_relative_to(programs.parent)

    result = json.loads(run(programs / "fl", "demo", "--rounds", 2, "--home", "home", "--json"))

    assert result["accuracy"] > 0.8
    assert result["prediction"]["accuracy"] == pytest.approx(result["accuracy"])
    assert Path(result["report"]).is_file()


def test_a_program_finds_everything_under_fl(install, folder):
    for name in ("fl.py", "random.py", "statistics.py"):  # Python searches the script's directory first
        (folder / name).unlink()
    (folder / "program.py").write_text(PROGRAM)
    assert run(install / "python", "program.py") == "completed Client\n"
