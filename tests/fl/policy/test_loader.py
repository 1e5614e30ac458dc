"""Rules of a loaded policy that are the same at every entry point."""

import pytest

from edge.reports.policy_report import protection_rows
from fl.config.toml import MAX_BYTES
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.reloading import current
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee


def test_a_policy_cannot_be_constructed_with_an_unknown_version():
    with raises_error(ConfigError, "invalid_value", key="version"):
        Policy(version=99)


def test_a_change_in_the_last_byte_of_the_largest_file_is_reloaded(tmp_path):
    for rows in (5, 6):
        (tmp_path / "policy.toml").write_text(f"\n[data]\nmin_rows = {rows}".rjust(MAX_BYTES))
        assert current(tmp_path / "policy.toml").data.min_rows == rows


@pytest.mark.parametrize(("apps", "needs_approval"), [({"allow": []}, True), ({}, False)])
def test_the_report_says_that_code_needs_approval_only_if_it_does(apps, needs_approval):
    policy = Policy.from_tables({"version": 2, "apps": apps, "approvals": {"enabled": True}})
    assert ("approved" in dict(protection_rows(policy, None))["custom code"]) == needs_approval
