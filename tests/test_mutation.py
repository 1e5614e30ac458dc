"""The script behind ``make mutants``."""

import os
import subprocess
import sys

import pytest

from tests.support.mutation import runner
from tests.support.mutation.__main__ import CONFIG, ROOT, expand, report
from tests.support.mutation.mutants import mutants_of, mutated, sample

SOURCE = """
def allows(rows: Literal[1]):
    log.info("%d", rows + 1)
    if rows < 5:
        raise Refused(f"{rows - 1}")
"""
MUTANTS = list(mutants_of("a.py", SOURCE))


def test_each_mutant_changes_one_line_of_logic():
    changes = [
        set(mutated(SOURCE, mutant).replace("'", '"').splitlines()) - set(SOURCE.splitlines()) for mutant in MUTANTS
    ]
    assert changes == [{"    if rows <= 5:"}, {"    if rows < 6:"}, {"        pass"}]


def test_a_sample_depends_on_the_seed_but_not_on_line_numbers_or_wording():
    edited = list(mutants_of("a.py", "import os\n" + SOURCE.replace("{rows - 1}", "too few")))
    before, after = ([sample(mutants, seed, 1)[0].name for seed in range(20)] for mutants in (MUTANTS, edited))
    assert before == after
    assert len(set(before)) == 3


def test_the_run_fails_below_90_percent():
    one = MUTANTS[:1]
    assert (report(one * 100, one * 10), report(one * 100, one * 11)) == (0, 1)


def test_every_path_of_an_area_exists():
    assert all(expand(ROOT, patterns) for area in CONFIG["areas"].values() for patterns in area.values())
    with pytest.raises(SystemExit):
        expand(ROOT, ["fl/moved/*.py"])


PROJECT = {
    "conftest.py": "def pytest_addoption(parser): parser.addoption('--cold', action='store_true')",
    # It has the name of an installed package, which the tests must not import instead.
    "fl/__init__.py": """
def checked(): return 1
def unchecked(): return 1
def unused(): return 1
def ends():
    while False: __import__("signal").pause()
""",
    "test_it.py": """
import subprocess, sys, fl
def test_child(): subprocess.run([sys.executable, "-c", "import fl; assert fl.checked() == 1"], cwd="/", check=True)
def test_weak(): assert fl.unchecked()
def test_ends(): fl.ends()
""",
}
DRIVER = """
import pathlib, sys, pytest
from tests.support.mutation import mutants, runner
tree = pathlib.Path(sys.argv[1])
chosen = list(mutants.mutants_of("fl/__init__.py", (tree / "fl/__init__.py").read_text()))[:4]
tests = runner.baseline(tree, [], chosen)
for mutant in chosen:
    print(runner.caught_by(tree, mutant, tests[mutant.name]), flush=True)
    runner.MIN_TIMEOUT_S = 0 if mutant is chosen[2] else 600
(tree / "test_it.py").write_text("def test_child(): assert False")
with pytest.raises(runner.BaselineError):
    runner.caught_by(tree, chosen[0], tests[chosen[0].name])
"""


def test_a_failure_in_a_subprocess_and_a_hang_are_catches_but_a_broken_test_is_not(tmp_path):
    tree = tmp_path / "tree"
    (tree / "fl").mkdir(parents=True)
    for name, text in PROJECT.items():
        (tree / name).write_text(text)
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p pytest_timeout"}
    *outcomes, hang = subprocess.check_output(
        [sys.executable, "-c", DRIVER, tree], cwd=ROOT, env=env, text=True
    ).splitlines()
    assert outcomes == ["test_it.py::test_child", "None", "None"]
    assert "timeout" in hang
    assert (tree / "fl/__init__.py").read_text() == PROJECT["fl/__init__.py"]


@pytest.mark.parametrize(("usual_s", "is_caught"), [(1, True), (20, False)])
def test_a_timeout_is_retried_if_the_unmutated_test_is_slow_too(tmp_path, monkeypatch, usual_s, is_caught):
    (tmp_path / "a.py").write_text(SOURCE)

    def run_tests(tree, files, order, timeout_s):
        needed_s = usual_s if (tree / "a.py").read_text() == SOURCE else 40
        return runner.Result(0 if needed_s < timeout_s else None, 0, {"test": needed_s})

    monkeypatch.setattr(runner, "run_tests", run_tests)
    assert bool(runner.caught_by(tmp_path, MUTANTS[0], {"test": 1})) == is_caught
