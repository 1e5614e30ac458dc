"""The tiers, skips and retries of the tests, each on a small project in a real pytest."""

import os
import re
import subprocess
import sys
import textwrap

import psutil
import pytest

from tests.support.pages import ROOT
from tests.support.suite import subjects, tiers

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
        (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 600\n")
        (tmp_path / "tests/quick.txt").write_text("tests/docs/test_quick.py\n")
        (tmp_path / "ran").write_text("")
        own = [f"tests.support.suite.{name}" for name in ("processes", "tiers", "hangs", "cluster_groups")]
        plugins = [f"-p{name}" for name in ("xdist", "timeout", "rerunfailures", *own)]
        argv = [sys.executable, "-P", "-m", "pytest", "-q", "--disable-plugin-autoload", *plugins, *options]
        env = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout + done.stderr, (tmp_path / "ran").read_text().split()

    return run


def marked(name, *markers, body="pass"):
    decorators = "".join(f"@pytest.mark.{marker}\n" for marker in markers)
    return f"{decorators}def test_{name}(attempt): {body}\n"


@pytest.mark.parametrize("part", dict.fromkeys(map(subjects.family_of, [*tiers.REQUIRED, *tiers.EXTENDED])))
def test_each_test_runs_in_exactly_one_part(project, part):
    files = {
        "docs/test_quick.py": marked("test") + marked("slow", "extended") + marked("gpu", "gpu"),
        "docs/test_other.py": marked("suite", "federation") + marked("federations", "federation", "extended"),
        "edge/test_crash_points.py": marked("crashes", "guarantee"),
        "e2e/cluster/test_centre.py": marked("charts", "cluster") + marked("cluster", "cluster", "extended"),
        "e2e/cluster_kernel/test_b.py": marked("kernel", "cluster", "extended('kernel')"),
        "e2e/cluster_sites/test_c.py": marked("sites", "cluster", "extended('sites')"),
        "e2e/cluster_host/test_d.py": marked("host", "cluster", "extended('host')"),
    }
    assert project(files, f"--part={part}")[2] == [f"test_{part}"]


@pytest.mark.parametrize(
    ("group", "expected"),
    [
        ("slow-site", ["test_site"]),
        ("slow-fleet", ["test_fleet"]),
        ("slow-centre", ["test_store[sqlite]"]),
        ("slow-postgresql", ["test_store[postgresql]"]),
        ("federations-routes", ["test_route"]),
    ],
)
def test_a_group_has_the_tests_of_its_subject_and_imports_no_other(project, group, expected):
    stores = "@pytest.mark.parametrize('store', ['sqlite', 'postgresql'])\ndef test_store(store): pass"
    files = {
        "edge/link/test_a.py": marked("site", "extended") + marked("route", "extended", "federation"),
        "edge/fleet/test_b.py": marked("fleet", "extended") + marked("required"),
        "server/test_c.py": f"@pytest.mark.extended\n{stores}",
        "docs/test_d.py": "raise ImportError",
    }
    status, _, ran = project(files, f"--part={group}")
    assert (status, ran) == (0, expected)


@pytest.mark.parametrize("family", subjects.FAMILIES)
def test_each_path_of_a_group_exists_and_is_listed_once(family):
    paths = [path for group, own in subjects.PATHS.items() if subjects.family_of(group) == family for path in own]
    assert len(paths) == len(set(paths))
    for path in paths:
        assert (ROOT / "tests" / path).is_dir() or (ROOT / "tests" / f"{path}.py").is_file(), path


def test_cluster_tests_that_share_a_centre_run_in_order_in_one_worker(project, tmp_path):
    body = "import os; pathlib.Path(os.environ['PYTEST_XDIST_WORKER']).touch()"
    names = ["centre", "traefik", "restore"]
    files = {f"e2e/cluster/test_{name}.py": marked(name, "cluster", body=body) for name in names}
    status, _, ran = project(files, "-n", "2", "--dist", "loadgroup", "--part", "charts")
    assert (status, ran) == (0, [f"test_{name}" for name in names])
    assert len(list(tmp_path.glob("gw*"))) == 1


@pytest.mark.parametrize(
    ("markers", "problem"),
    [
        (["extended('nightly')"], "there is no part nightly"),
        (["extended(part='suite')"], "there is no part suite"),
        (["extended('gpu')"], "no stage would run it"),
        (["guarantee", "gpu"], "neither flaky nor extended"),
        (["cluster"], "no stage would run it"),
        (["extended('kernel')"], "no stage would run it"),
        (["extended", "federation"], "add its file to a group of [federations]"),
        (["extended('slow-docs')"], "a marker cannot select a group"),
        (["flaky"], "flaky needs a reason"),
        (["guarantee", "flaky(reason='a race')"], "neither flaky nor extended"),
        (["guarantee", "extended"], "neither flaky nor extended"),
    ],
)
def test_markers_that_would_hide_a_test_or_its_failure_are_refused(project, markers, problem):
    status, output, ran = project({"fl/test_a.py": marked("a", *markers)}, "-m", "not cluster")
    assert (status, ran) == (pytest.ExitCode.INTERRUPTED, [])
    assert problem in output


def test_a_file_of_cluster_tests_must_be_in_a_group(project):
    status, output, ran = project({"e2e/cluster/test_new.py": marked("a", "cluster")})
    assert (status, ran) == (pytest.ExitCode.INTERRUPTED, [])
    assert "add test_new to GROUPS" in output


def test_the_timeout_still_applies_after_a_failure(project):
    source = "def test_a(request): request.addfinalizer(lambda: time.sleep(600)); assert False\n"
    source += marked("b", "flaky(reason='a race')", body="assert attempt == 2; time.sleep(600)")
    status, output, _ = project({"test_a.py": source}, "--timeout=2")
    assert status == 1
    assert re.search("2 failed, .*1 error, 1 rerun", output)


def test_only_a_flaky_test_is_retried(project):
    source = marked("flaky", "flaky(reason='a race')", body="assert attempt == 2")
    source += marked("plain", body="assert attempt == 2")
    status, _, ran = project({"test_a.py": source})
    assert (status, ran) == (1, ["test_flaky", "test_flaky", "test_plain"])


def test_unexpected_skips_fail_only_on_request(project):
    expected = "skip(reason='this machine has a GPU')"
    source = marked("a", body="pytest.skip('no tool')") + marked("b", expected) + marked("c", expected, "guarantee")
    files = {"test_a.py": source, "test_b.py": "pytest.skip('this machine has a GPU', allow_module_level=True)"}
    assert project(files)[0] == 0
    status, output, _ = project(files, "--strict-skips", "--continue-on-collection-errors")
    assert status == 1
    assert re.search("1 failed, 1 skipped, .*2 errors", output)


def test_a_process_that_a_test_leaves_behind_is_ended(project, tmp_path):
    source = "def test_a(): pathlib.Path('pid').write_text(str(subprocess.Popen(['sleep', '600']).pid))"
    assert project({"test_a.py": source})[0] == 0
    assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))
