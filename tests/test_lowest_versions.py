"""The test with the lowest versions covers every direct dependency, and notices a wrong environment."""

import sys

import pytest
from packaging.version import Version

from tests.support import lowest_versions


def test_every_direct_dependency_has_a_lower_bound_and_tests_that_exist():
    groups = lowest_versions.load_groups()
    listed = [package for group in groups for package in group["packages"]]
    assert sorted(listed) == sorted(lowest_versions.lower_bounds(lowest_versions.load_project()))
    for test in (test for group in groups for test in group["tests"]):
        path, _, name = test.partition("::")
        assert f"def {name}" in (lowest_versions.ROOT / path).read_text()


@pytest.mark.parametrize(("extra", "message"), [("b<2", "one lower bound"), ("A>=2", "different lower bounds")])
def test_a_missing_or_ambiguous_bound_is_refused(extra, message):
    with pytest.raises(SystemExit, match=message):
        lowest_versions.lower_bounds({"dependencies": ["a>=1"], "optional-dependencies": {"extra": [extra]}})


def test_a_package_above_its_bound_is_refused():
    lowest_versions.check_installed({"pytest": Version(pytest.__version__)}, sys.executable)
    with pytest.raises(SystemExit, match=f"pytest is {pytest.__version__}, but its bound is 1"):
        lowest_versions.check_installed({"pytest": Version("1")}, sys.executable)
