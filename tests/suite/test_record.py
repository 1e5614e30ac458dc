"""The record of test results, through the real ``.ci/run`` on a small checkout."""

import shutil
import signal
from xml.etree import ElementTree

import pytest

from tests.support.checkout import Checkout
from tests.support.record.attempts import DIRECTORY
from tests.support.record.tree import current_tree
from tests.support.waiting import wait_until

PART = "slow-docs"
SOURCE = """
import os, pathlib, time, pytest
pytestmark = pytest.mark.extended

@pytest.mark.parametrize("name", {names})
def test_it(name, request):
    with open("state/ran", "a") as file:
        print(name, file=file)
    action = pathlib.Path("state", name)
    if action.exists():
        code = action.read_text()
        action.unlink()
        exec(code)
"""
"""A test runs ``state/NAME`` once. git ignores that directory, so the test's outcome changes on one tree."""
ALL = ["a1", "a2", "b1", "b2", "c1", "c2"]
B1 = "tests/docs/test_b.py::test_it[b1]"


@pytest.fixture
def checkout(tmp_path):
    checkout = Checkout(tmp_path / "a checkout", workers=0)
    for letter in "abc":
        checkout.write(f"tests/docs/test_{letter}.py", SOURCE.format(names=[f"{letter}1", f"{letter}2"]))
    checkout.write("source.py", "x = 1")
    checkout.commit()
    return checkout


def started(checkout, *arguments, status=0, **options):
    """Run the part, and return the tests that started."""
    checkout.write("state/ran")
    actual_status, output = checkout.run(*arguments, PART, **options)
    assert actual_status == status, output
    return (checkout.root / "state/ran").read_text().split()


def report(checkout):
    status, output = checkout.run("--report", PART)
    assert status == 0, output
    return output


@pytest.mark.extended
def test_an_interrupted_part_continues_and_starts_again_after_an_edit(checkout):
    checkout.write("state/b2", "pathlib.Path('state/reached').touch(); time.sleep(600)")
    process = checkout.start(PART, WORKERS="1")
    wait_until(lambda: (checkout.root / "state/reached").exists(), timeout_s=120)
    wait_until(lambda: list((checkout.root / DIRECTORY).rglob("*test_a.py.xml")), timeout_s=120)
    process.send_signal(signal.SIGINT)
    process.communicate()
    assert "has not passed" in report(checkout)

    assert started(checkout, "--resume", WORKERS="1") == ALL[2:]
    text = report(checkout)
    assert f"last passed on this tree (commit {checkout.git('rev-parse', '--short=8', 'HEAD')}," in text
    assert "recorded tests (6)" in text
    assert "intermittent" not in text
    assert started(checkout, "--resume") == []

    checkout.write("source.py", "x = 2")
    assert started(checkout, "--resume") == ALL
    checkout.commit()
    assert started(checkout, "--resume") == []
    assert started(checkout) == ALL


def test_a_failure_stays_until_its_test_passes_and_is_then_intermittent(checkout):
    checkout.write("state/b1", r"raise ValueError('<\x1b\x00&')")
    assert started(checkout, status=1) == ALL
    (path,) = (checkout.root / DIRECTORY).rglob("*test_b.py.xml")
    suite = ElementTree.parse(path).getroot()
    assert (suite.tag, suite.get("tests"), suite.get("failures")) == ("testsuite", "2", "1")
    assert suite.find(".//property[@name='tree']").get("value") == checkout.git("rev-parse", "HEAD^{tree}")
    assert "ValueError" in suite.findtext("testcase/failure")

    checkout.write("state/b1", "pytest.skip('no browser')")
    assert started(checkout, "--resume", CI="") == ["b1", "b2"]
    assert f"failing: {B1}" in report(checkout)

    assert started(checkout, "--resume") == ["b1", "b2"]
    text = report(checkout)
    assert f"intermittent: {B1}" in text
    assert "failing" not in text


def test_the_required_tier_ignores_the_record(checkout):
    checkout.write("tests/test_required.py", "def test_it(): pass")
    checkout.write(DIRECTORY / "suite/1/part.xml", "damaged")
    for _ in range(2):
        status, output = checkout.run("--resume", "suite")
        assert (status, output.splitlines()[-1]) == (0, "required tests: 1 passed, 0 failed, 0 skipped")


def test_the_tree_follows_the_content_of_all_files_that_git_does_not_ignore(checkout):
    committed = checkout.git("rev-parse", "HEAD^{tree}")
    checkout.write("state/log", "ignored")
    assert current_tree(checkout.root) == committed

    source = checkout.root / "source.py"
    checkout.git("update-index", "--assume-unchanged", source.name)
    objects = checkout.git("count-objects")
    trees = {committed}
    for change in (
        lambda: source.write_text("x = 2"),
        lambda: source.chmod(0o755),
        source.unlink,
        lambda: checkout.write("new.py"),
    ):
        change()
        trees.add(current_tree(checkout.root))
    assert len(trees) == 5
    assert checkout.git("diff", "--cached") == ""
    assert checkout.git("count-objects") == objects


@pytest.mark.extended
@pytest.mark.parametrize(
    ("action", "options", "status", "repeated"),
    [
        ("os.kill(os.getpid(), 9)", {}, 1, ALL[2:]),
        ("raise KeyboardInterrupt", {}, 1, ALL[2:]),
        ("request.config.add_cleanup(lambda: 1 / 0)", {}, 1, ALL),
        ("os._exit(1)", {"WORKERS": "1"}, 1, ALL[2:]),
        ("request.addfinalizer(lambda: 1 / 0)", {}, 1, ["b1", "b2"]),
        ("pytest.skip('no browser')", {"CI": ""}, 0, ["b1", "b2"]),
        ("pytest.skip('this machine has a GPU')", {}, 0, []),
        ("pytest.exit('enough', 0)", {}, 0, ALL[2:]),
        ("pathlib.Path('source.py').write_text('edited')", {}, 0, ALL[2:]),
        ("pass", {"options": "-k a1"}, 0, ALL),
        ("pass", {"options": "--setup-only"}, 0, ALL),
        ("pass", {"options": "--collect-only"}, 0, ALL),
    ],
)
def test_only_a_whole_file_that_passed_on_the_unchanged_tree_counts(checkout, action, options, status, repeated):
    checkout.write("state/b2", action)
    started(checkout, status=status, **options)
    checkout.git("restore", ".")
    assert started(checkout, "--resume") == repeated


@pytest.mark.extended
def test_a_later_failure_cancels_a_pass_also_after_it_is_fixed_on_another_tree(checkout):
    started(checkout)
    checkout.write("state/b1", "assert False")
    started(checkout, status=1)
    checkout.write("source.py", "x = 2")
    assert f"failing: {B1}" in report(checkout)
    started(checkout, "--resume")
    assert f"intermittent, or fixed by an edit: {B1}" in report(checkout)
    checkout.git("restore", ".")
    assert started(checkout, "--resume") == ["b1", "b2"]


@pytest.mark.extended
def test_a_pass_on_a_tree_that_changed_during_the_run_clears_no_failure(checkout):
    checkout.write("state/b1", "assert False")
    started(checkout, status=1)
    checkout.write("state/a1", "pathlib.Path('source.py').write_text('edited')")
    started(checkout)
    assert f"failing: {B1}" in report(checkout)


@pytest.mark.extended
def test_a_test_that_uses_up_its_parts_time_is_a_failure(checkout):
    started(checkout)
    checkout.write("state/b1", "os.kill(os.getppid(), 14); time.sleep(600)")  # timeout(1) takes SIGALRM as its limit
    started(checkout, status=1)
    assert f"failing: {B1}" in report(checkout)
    assert started(checkout, "--resume") == ["b1", "b2"]


@pytest.mark.extended
def test_a_deleted_failing_test_is_reported_and_blocks_nothing(checkout):
    checkout.write("state/b1", "assert False")
    started(checkout, status=1)
    checkout.write("tests/docs/test_b.py", SOURCE.format(names=["b2"]))
    started(checkout, "--resume")
    assert f"no longer in this part: {B1}" in report(checkout)
    assert started(checkout, "--resume") == []


@pytest.mark.extended
def test_a_retried_test_is_intermittent_and_the_slowest_is_listed_first(checkout):
    checkout.write("state/b1", "assert False")
    started(checkout, options="--reruns=1")
    (path,) = (checkout.root / DIRECTORY).rglob("*test_c.py.xml")
    document = ElementTree.parse(path)
    document.find("testcase").set("time", "999")
    document.write(path)
    _, text = checkout.run("--report", "slow", SLOWEST="1")
    assert "last passed on this tree" in text
    assert f"intermittent: {B1}" in text
    assert "999.0 s  tests/docs/test_c.py::test_it[c1]\nslow-training: no record" in text


@pytest.mark.extended
def test_a_file_that_cannot_be_imported_is_a_failure(checkout):
    checkout.write("tests/docs/test_d.py", "import missing")
    started(checkout, status=1, WORKERS="2")
    assert "failing: tests/docs/test_d.py," in report(checkout)
    assert started(checkout, "--resume", status=1, WORKERS="2") == []


@pytest.mark.extended
def test_a_damaged_record_or_a_missing_repository_prevents_only_resuming(checkout):
    checkout.write(DIRECTORY / PART / "1/part.xml", "<testsuite")
    status, output = checkout.run("--resume", PART)
    assert status == 1
    assert output.endswith(f"delete {DIRECTORY}/{PART}/1\n")
    shutil.rmtree(checkout.root / ".git")
    assert "needs a git checkout" in checkout.run("--resume", PART)[1]
    assert started(checkout) == ALL
