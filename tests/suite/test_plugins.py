"""The order, selection, retry, deadline and recorded times of the tests, each on a small project in a real pytest."""

import os
import subprocess
import sys
import textwrap
from fnmatch import fnmatchcase

import psutil
import pytest

from tests.support.pages import ROOT
from tests.support.suite import guarantees, selection, timings
from tests.support.suite.timings import Timing

PRELUDE = """
import pathlib, subprocess, sys, time
import pytest

@pytest.fixture(autouse=True)
def attempt(request):
    with open("ran", "a") as file:
        print(request.node.name, file=file)
    return pathlib.Path("ran").read_text().split().count(request.node.name)
"""


@pytest.fixture
def project(tmp_path):
    """Write test files, run pytest on them, and return its status, its output and the tests that started."""

    def run(files, *options):
        for name, source in files.items():
            (tmp_path / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "tests" / name).write_text(PRELUDE + textwrap.dedent(source))
        (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 600\nmarkers =\n guarantee\n browser\n")
        (tmp_path / "ran").write_text("")
        own = [f"tests.support.suite.{name}" for name in ("processes", "timings", "selection", "limits")]
        plugins = [f"-p{name}" for name in ("xdist", "timeout", "rerunfailures", *own)]
        argv = [sys.executable, "-P", "-m", "pytest", "-q", "--disable-plugin-autoload", *plugins, *options]
        env = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout + done.stderr, (tmp_path / "ran").read_text().split()

    return run


def test_each_pattern_of_the_guarantees_matches_a_test():
    files = {path.relative_to(ROOT).as_posix(): path for path in ROOT.glob("tests/**/test_*.py")}
    for pattern in guarantees.GUARANTEES:
        file, _, name = pattern.partition("::")
        found = (test for it, path in files.items() if fnmatchcase(it, file) for test in timings.defined_in(path))
        assert any(fnmatchcase(test, name or "*") for test in found), pattern
    assert guarantees.is_guarantee("tests/fl/workflows/test_standardisation.py::test_killed_at_each_step[1]")
    assert not guarantees.is_guarantee("tests/fl/workflows/test_standardisation.py::test_other")


def test_guarantees_run_first_and_then_the_end_to_end_tests(project):
    files = {"a/test_a.py": "def test_unit(): ...", "e2e/test_b.py": "def test_e2e(): ..."}
    assert project(files | {"fl/privacy/test_c.py": "def test_noise(): ..."})[2] == [
        "test_noise",
        "test_e2e",
        "test_unit",
    ]


def test_only_a_test_of_processes_is_retried_and_only_once_and_never_a_guarantee(project):
    source = """
        @pytest.fixture(scope="module")
        def server(): subprocess.run(["true"])
        def test_flaky(attempt): subprocess.run(["true"]); assert attempt > 1
        def test_broken(server, attempt): assert attempt > 2
        def test_shared(server, attempt): assert attempt > 1
        def test_pure(attempt): assert attempt > 1
        @pytest.mark.guarantee
        def test_promise(server, attempt): assert attempt > 1
    """
    status, output, ran = project({"test_a.py": source}, "--retry", "-n1")
    twice = ["test_flaky", "test_broken", "test_shared"]
    assert (status, sorted(ran)) == (1, sorted([*twice, *twice, "test_pure", "test_promise"])), output
    assert [line.partition("::")[2] for line in output.splitlines() if line.startswith("retried: ")] == twice
    assert "3 failed, 2 passed" in output


@pytest.mark.parametrize(("marker", "expected"), [("browser", 0), ("guarantee", 1)])
def test_the_deadline_interrupts_a_test_lists_the_rest_and_fails_for_a_guarantee(project, tmp_path, marker, expected):
    source = f"""
        @pytest.fixture(scope="module")
        def server():
            yield
            pathlib.Path("stopped").touch()
        def test_first(server, request): request.config.option.deadline = time.time() + 0.5
        def test_endless(server): time.sleep(3600)
        @pytest.mark.{marker}
        def test_last(server): ...
    """
    status, output, ran = project({"test_a.py": source}, "--retry", "-n1")
    assert status == expected, output
    assert sum(int(line.split()[2]) for line in output.splitlines() if line.startswith("not run: ")) == 2
    assert "test_last" not in ran
    assert (tmp_path / "stopped").exists()


def test_a_failure_counts_if_the_deadline_prevents_its_retry(project):
    source = """
        @pytest.mark.browser
        def test_broken(request):
            request.addfinalizer(lambda: setattr(request.config.option, "deadline", 0))
            assert False
    """
    status, output, ran = project({"test_a.py": source}, "--retry")
    assert (status, ran) == (1, ["test_broken"]), output


def test_a_skipped_guarantee_fails_where_guarantees_are_required(project):
    files = {"test_a.py": "@pytest.mark.guarantee\n@pytest.mark.skipif(True, reason='no tool')\ndef test_a(): ..."}
    assert [project(files, *options)[0] for options in ((), ("--require-guarantees",))] == [0, 1]


def test_a_process_that_a_test_leaves_behind_is_ended(project, tmp_path):
    source = "def test_a(): pathlib.Path('pid').write_text(str(subprocess.Popen(['sleep', '600']).pid))"
    assert project({"test_a.py": source})[0] == 0
    assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))


def test_the_two_parts_have_each_test_once_and_a_new_test_is_quick(project, tmp_path):
    files = {
        "test_cheap.py": "def test_cheap(): ...\n@pytest.mark.browser\ndef test_page(): ...",
        "test_long.py": "def test_long(): ...\ndef test_added(): ...",
        "test_unseen.py": "def test_unseen(): ...",
    }
    everything = project(files)[2]
    cheap = {"test_cheap": Timing(1, 0.1, 0.1), "test_page": Timing(1, 900, 900, "browser")}
    timings.update(tmp_path, {"tests/test_cheap.py": cheap, "tests/test_long.py": {"test_long": Timing(1, 900, 900)}})
    quick, rest = (project({}, "--part", part)[2] for part in ("quick", "rest"))
    assert sorted(quick) == ["test_added", "test_cheap", "test_unseen"]
    assert sorted(quick + rest) == sorted(everything)


def test_make_test_has_a_file_of_each_directory_even_without_time():
    seconds = {"a/cheap.py": 1, "a/more.py": 2, "a/most.py": 9, "b/only.py": 20}
    recorded = {file: {"": Timing(), "test": Timing(1, it, it)} for file, it in seconds.items()}
    least = {"a/cheap.py", "b/only.py", selection.SECURE_FEDERATION}
    assert selection.quick_files(recorded, 0) == least
    assert selection.quick_files(recorded, 25) == least | {"a/more.py"}
    assert (ROOT / selection.SECURE_FEDERATION).exists()


@pytest.mark.skipif(timings.own_cgroup() is None, reason="needs a writable cgroup v2")
def test_the_recorded_cpu_time_includes_child_processes_and_a_failed_test_has_none(project, tmp_path):
    source = """
        @pytest.mark.parametrize("case", "ab")
        def test_busy(case):
            subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.2: ..."])
        def test_broken(): assert False
    """
    output = project({"test_a.py": source}, "--record-times")[1]
    found = timings.recorded(tmp_path)["tests/test_a.py"]
    assert found.keys() == {"", "test_busy"}, output
    assert found["test_busy"].cases == 2
    assert found["test_busy"].cpu_s >= 0.4
