"""``make release`` needs both tiers on one candidate, and names each part that passed on an earlier commit."""

import re
import shutil

import pytest
import tomli_w

from fl import __version__
from tests.support.checkout import Checkout
from tests.support.record import __main__ as record
from tests.support.record.attempts import DIRECTORY, directories_of
from tests.support.releasing import results
from tests.support.releasing.checks import ReleaseError

PARTS = ["lint", "slow-docs", "workflows", "gpu"]
TESTS = """
import pathlib, pytest
pytestmark = pytest.mark.extended

@pytest.mark.parametrize("number", [1, 2])
def test_it(number):
    assert not pathlib.Path("state", __name__.rpartition(".")[2]).exists()
"""


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A checkout whose tiers have only four parts."""
    checkout = Checkout(tmp_path / "checkout", workers=0)
    script = (checkout.root / ".ci/run").read_text()
    script = re.sub(r"(?m)^REQUIRED=.*", "REQUIRED=(install lint)", script)
    script = re.sub(r"(?m)^EXTENDED=.*", "EXTENDED=(slow-docs workflows gpu)", script)
    checkout.write(".ci/run", script)
    checkout.commit()
    monkeypatch.chdir(checkout.root)
    return checkout


def finish(*parts, status=0):
    """Record the parts as ``.ci/run`` does."""
    for part in parts:
        record.begin(part, resume=False)
        record.end(directories_of(part)[-1], status=status, seconds=60, last_line="")


def change(checkout, name="source.py"):
    path = checkout.root / name
    checkout.write(name, path.read_text() + "\n" if path.exists() else "")
    checkout.commit()
    return checkout.git("rev-parse", "HEAD")


def release(checkout, candidate):
    """Write and commit the summary, and return what the check prints."""
    results.summarise_record(checkout.root, candidate)
    change(checkout, "CHANGELOG.md")
    return results.check_results(checkout.root)


def refused(cause):
    return pytest.raises(ReleaseError, match=rf"\A.*{cause}.*; .+\Z")


def test_a_fresh_clone_confirms_a_candidate_on_which_every_part_passed(checkout):
    candidate = change(checkout)
    finish(*PARTS)
    lines = release(checkout, candidate)
    assert lines == [
        f"candidate {candidate[:8]}: 4 parts, 0 tests, 4 min",
        f"passed on the released source ({candidate[:8]}): lint, slow-docs, workflows, gpu",
    ]
    shutil.rmtree(DIRECTORY)
    assert results.check_results(checkout.root) == lines


def test_after_a_late_fix_each_part_that_was_not_repeated_is_named(checkout):
    candidate = change(checkout)
    finish("lint", "workflows")
    finish("slow-docs", status=1)
    finish("gpu", status=77)
    with refused(f"slow-docs failed on {candidate[:8]}"):
        release(checkout, candidate)

    fix = change(checkout)
    finish("slow-docs")
    with refused("lint is required"):
        release(checkout, candidate)
    last = checkout.git("rev-parse", "HEAD")
    finish("lint")
    assert release(checkout, candidate)[1:] == [
        f"slow-docs failed on {candidate[:8]}: slow-docs",
        "gpu did not run, because no machine could run it",
        f"passed on the released source ({last[:8]}): lint",
        f"passed on the released source ({fix[:8]}): slow-docs",
        f"passed on the earlier commit {candidate[:8]}: workflows",
        f"  changed since: source.py; see git diff --stat {candidate[:8]} HEAD",
    ]


def test_parts_that_ran_on_different_commits_are_not_a_whole_tier(checkout):
    first = change(checkout)
    finish(*PARTS[1:])
    second = change(checkout)
    finish("lint")
    with refused("lint has not run on the candidate"):
        release(checkout, first)
    with refused("slow-docs has not run on the candidate"):
        release(checkout, second)


def test_only_the_gpu_part_may_be_unavailable_and_only_if_it_has_not_failed(checkout):
    finish("lint", "slow-docs")
    finish("gpu", status=1)
    finish("workflows", "gpu", status=77)
    assert results.summarise_record(checkout.root, "HEAD") == [
        "workflows could not run on that machine",
        f"gpu failed on {checkout.git('rev-parse', 'HEAD')[:8]}",
    ]


def test_a_run_on_uncommitted_changes_does_not_count(checkout):
    finish(*PARTS[1:])
    checkout.write("source.py", "uncommitted")
    finish("lint")
    (line,) = results.summarise_record(checkout.root, "HEAD")
    assert re.fullmatch("lint has not run on .*; its last attempt ran on uncommitted changes", line)


def test_a_run_counts_while_the_summary_is_not_committed(checkout):
    finish(*PARTS)
    assert results.summarise_record(checkout.root, "HEAD") == []
    finish("workflows", status=1)
    with refused("lacks some runs"):
        results.check_results(checkout.root)
    with refused("workflows failed"):
        release(checkout, "HEAD")


def test_a_failure_stands_after_a_pass_on_an_earlier_commit_until_its_cause_is_reverted(checkout):
    candidate = change(checkout)
    finish(*PARTS)
    fault = change(checkout)
    finish("lint")
    finish("slow-docs", status=1)
    checkout.git("checkout", candidate)
    finish("slow-docs")
    checkout.git("checkout", "-")
    assert results.summarise_record(checkout.root, candidate) == [f"slow-docs failed on {fault[:8]}"]
    checkout.git("revert", "--no-edit", fault)
    assert results.summarise_record(checkout.root, candidate) == []


def test_the_results_of_two_machines_are_combined_and_keep_their_failures(checkout):
    candidate = change(checkout)
    first_machine = checkout.root.parent / "first machine"
    finish(*PARTS[:3])
    assert len(results.summarise_record(checkout.root, candidate)) == 1
    shutil.move(DIRECTORY, first_machine)
    finish("gpu")
    assert results.summarise_record(checkout.root, candidate) == []
    finish("workflows", status=1)
    results.summarise_record(checkout.root, candidate)
    shutil.rmtree(DIRECTORY)
    shutil.move(first_machine, DIRECTORY)
    with refused("workflows failed"):
        release(checkout, candidate)


def test_the_results_of_another_version_or_history_are_refused(checkout):
    with refused("is missing"):
        results.check_results(checkout.root)
    finish(*PARTS)
    release(checkout, "HEAD")
    project = (checkout.root / "pyproject.toml").read_text()
    checkout.write("pyproject.toml", project.replace(f'version = "{__version__}"', 'version = "99.0.0"'))
    with refused(f"has the version {__version__}"):
        results.check_results(checkout.root)
    checkout.git("checkout", "--orphan", "unrelated")
    checkout.commit()
    with refused("not a commit in the history of HEAD"):
        results.check_results(checkout.root)
    run = {"part": "test", "commit": "a", "started": 1, "result": "passed", "failures": []}
    run |= {"duration_s": 1, "passed": 1, "skipped": 0}
    wrong_type = tomli_w.dumps({"version": 1, "candidate": "HEAD", "runs": [run]})
    for text in ("[", wrong_type):
        checkout.write(results.FILE, text)
        with refused("is damaged"):
            results.check_results(checkout.root)


def test_a_resumed_part_counts_each_test_once_and_names_the_intermittent_ones(checkout):
    checkout.write("tests/docs/test_a.py", TESTS)
    checkout.write("tests/docs/test_b.py", TESTS)
    checkout.commit()
    checkout.write("state/test_b")
    assert checkout.run("slow-docs")[0] == 1
    (checkout.root / "state/test_b").unlink()
    assert checkout.run("--resume", "slow-docs")[0] == 0
    finish("lint", "workflows", "gpu")

    lines = release(checkout, "HEAD")
    assert "4 parts, 4 tests" in lines[0]
    assert lines[1] == "slow-docs is intermittent: tests/docs/test_b.py::test_it[1] and 1 more"
