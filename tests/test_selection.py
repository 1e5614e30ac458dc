"""The selection of tests in CI, and the retry of heavy tests."""

import os
import re
import subprocess
from fnmatch import fnmatchcase

import pytest

from tests.support import selection
from tests.support.selection import ROOT

SOURCES = {path.relative_to(ROOT).as_posix(): path for path in ROOT.glob("tests/**/test_*.py")}


@pytest.mark.parametrize("pattern", [*selection.GUARANTEES, *selection.LONGEST_FIRST])
def test_every_pattern_matches_a_test(pattern):
    files, _, test = pattern.partition("::")
    sources = [path.read_text() for file, path in SOURCES.items() if fnmatchcase(file, files)]
    names = re.findall(r"^def (test_\w+)", "\n".join(sources), re.MULTILINE)
    assert any(fnmatchcase(name, test or "*") for name in names)


def test_a_guarantee_is_matched_by_file_or_by_test():
    assert selection.is_guarantee("tests/server/api/test_isolation.py::test_any[case]")
    assert selection.is_guarantee("tests/fl/workflows/test_standardisation.py::test_killed_at_each_step")
    assert not selection.is_guarantee("tests/fl/workflows/test_standardisation.py::test_other")
    assert not selection.is_guarantee("tests/fl/workflows/test_standardisation.py")


def test_every_heavy_file_that_mirrors_no_package_lists_what_it_covers():
    files = selection.heavy_files(ROOT).keys()
    unmirrored = {file for file in files if file.split("/")[1] not in ("fl", "server", "edge", "simulations", "helm")}
    assert unmirrored <= selection.COVERS.keys() <= files


def test_every_covered_prefix_exists():
    prefixes = {prefix for covered in selection.COVERS.values() for prefix in covered}
    assert [prefix for prefix in prefixes if not any(ROOT.glob(f"{prefix}*"))] == []


@pytest.mark.parametrize(
    ("changed", "file", "expected"),
    [
        ("fl/secagg/driver.py", "tests/fl/secagg/test_a.py", True),
        ("fl/secagg/driver.py", "tests/fl/tasks/test_a.py", False),
        ("fl/secagg/driver.py", "tests/server/test_a.py", False),
        ("fl/tasks/trainer/loop.py", "tests/fl/tasks/builtin/test_a.py", True),
        ("fl/arrays.py", "tests/fl/tasks/test_a.py", True),
        ("server/store/database.py", "tests/server/test_backup.py", True),
        ("helm/centre/values.yaml", "tests/helm/test_charts.py", True),
        ("server/web/static/app.js", "tests/e2e/test_dashboard.py", True),
        ("fl/secagg/driver.py", "tests/e2e/test_dashboard.py", False),
        ("edge/fleet/commands.py", "tests/docs/test_sessions.py", True),
        ("tests/fl/test_a.py", "tests/fl/test_a.py", True),
        ("tests/fl/test_b.py", "tests/fl/test_a.py", False),
        ("tests/edge/conftest.py", "tests/edge/link/test_a.py", True),
        ("tests/edge/conftest.py", "tests/fl/test_a.py", False),
        ("tests/support/rooms.py", "tests/fl/test_a.py", True),
        ("tests/support/link/netns.py", "tests/fl/test_a.py", True),
        ("tests/support/browser.py", "tests/fl/test_a.py", False),
        ("constraints.txt", "tests/fl/test_a.py", True),
        ("CHANGELOG.md", "tests/fl/test_a.py", False),
    ],
)
def test_a_change_affects_the_tests_that_cover_it(changed, file, expected):
    source = "from tests.support import play, rooms\nfrom tests.support.link.netns import Line\n"
    assert selection.affects(changed, file, source) == expected


def test_changed_files_run_in_every_turn_and_the_others_once_per_cycle():
    files = {f"tests/fl/p{number}/test_a.py": "" for number in range(13)}
    turns = [selection.select_heavy(files, ["fl/p3/a.py"], 100 + turn) for turn in range(selection.HEAVY_TURNS)]
    assert {reasons.pop("tests/fl/p3/test_a.py") for reasons in turns} == {"fl/p3/a.py changed"}
    assert sorted(file for reasons in turns for file in reasons) == sorted(files.keys() - {"tests/fl/p3/test_a.py"})
    assert selection.select_heavy(files, None, 0).keys() == files.keys()


def test_beyond_the_budget_mirrored_files_come_first_and_the_others_take_turns():
    broad = ["tests/e2e/test_apis.py", "tests/e2e/test_parity.py"]
    reasons = dict.fromkeys([*broad, "tests/fl/test_a.py"], "fl/a.py changed") | {"tests/fl/test_b.py": selection.TURN}
    assert [selection.over_budget(reasons, turn, 180) for turn in (0, 1)] == [
        [broad[1], "tests/fl/test_b.py"],
        [broad[0], "tests/fl/test_b.py"],
    ]
    assert selection.over_budget(reasons, 0) == []
    assert selection.over_budget(reasons, 0, 0) == [*broad, "tests/fl/test_b.py"]


@pytest.mark.parametrize("count", [1, 2, 3, 4, 9])
def test_every_test_keeps_a_case_and_every_case_gets_a_turn(count):
    only_variants = {f"a.py::test_a[{number}]" for number in range(count)}
    cases = [(case, True) for case in sorted(only_variants)] + [("a.py::test_b[0]", False), ("a.py::test_b[1]", True)]
    turns = [selection.deferred_variants(cases, 7 + turn) for turn in range(selection.VARIANT_TURNS)]
    assert all(1 <= len(only_variants - deferred) <= 3 for deferred in turns)
    assert [sum(f"a.py::test_b[{number}]" in deferred for deferred in turns) for number in (0, 1)] == [0, 3]
    assert not set.intersection(*turns)


def test_changes_are_relative_to_the_merge_base_or_else_to_the_parent(tmp_path):
    def git(*args):
        identity = ["-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *identity, *args], cwd=tmp_path, check=True, capture_output=True)

    def commit(name):
        (tmp_path / name).write_text(name)
        git("add", name)
        git("commit", "-m", name)
        return selection.changed_paths(tmp_path, selection.base_commit(tmp_path))

    git("init")
    assert commit("a") is None
    assert commit("b") == ["b"]
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    assert selection.changed_paths(tmp_path, selection.base_commit(tmp_path)) == ["b"]
    commit("c")
    git("mv", "a", "moved")
    assert commit("d") == ["a", "c", "d", "moved"]


FLAKY = """
import pathlib, pytest

@pytest.mark.{marker}
@pytest.mark.parametrize("case", range(4))
def test_flaky(case):
    attempts = pathlib.Path(__file__).with_name("attempts")
    with attempts.open("a") as file:
        file.write(str(case))
    assert len(attempts.read_text()) > {failures}
"""


@pytest.mark.variant
@pytest.mark.parametrize(
    ("marker", "failures", "attempts", "status"),
    [("variant", 1, "11", 0), ("variant", 2, "11", 1), ("guarantee", 1, "0123", 1)],
)
def test_a_failed_test_is_named_and_retried_once_unless_it_is_a_guarantee(tmp_path, marker, failures, attempts, status):
    (tmp_path / "test_flaky.py").write_text(FLAKY.format(marker=marker, failures=failures))
    done = subprocess.run(
        ["bash", ROOT / ".ci/retry", "-p", "tests.conftest", "-p", "no:schemathesis", "test_flaky.py"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "FEDFLEET_TURN": "1", "FEDFLEET_RETRY": ""},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, (tmp_path / "attempts").read_text()) == (status, attempts), done.stdout
    assert f"\nretried: test_flaky.py::test_flaky[{attempts[0]}]\n" in done.stdout
