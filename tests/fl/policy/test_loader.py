"""Rules of a loaded policy that are the same at every entry point."""

import pytest

from edge.reports.policy_report import protection_rows
from fl.config.toml import MAX_BYTES
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.reloading import current
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee


def test_a_file_of_an_unknown_format_is_refused():
    with raises_error(ConfigError, "invalid_value", key="version"):
        Policy.from_tables({"version": 99})


def test_a_change_in_the_last_byte_of_the_largest_file_is_reloaded(tmp_path):
    for rows in (5, 6):
        (tmp_path / "policy.toml").write_text(f"\n[data]\nmin_rows = {rows}".rjust(MAX_BYTES))
        assert current(tmp_path / "policy.toml").data.min_rows == rows


@pytest.mark.parametrize(("apps", "needs_approval"), [({}, True), ({"allow": "any"}, False)])
def test_the_report_says_that_code_needs_approval_only_if_it_does(apps, needs_approval):
    policy = Policy.from_tables({"version": 3, "apps": apps})
    assert ("approved" in dict(protection_rows(policy, None))["custom code"]) == needs_approval


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        ("apps.allow", "all", "must be a list or 'any'"),
        ("data.selections", "all", "known: any, declared"),
        ("data.expressions", True, "known: any, approved, declared"),
        ("data.groups", "pid", "known: any, declared"),
        ("data.paths", ["/srv"], "known: any, declared"),
        ("data.row_numbers", "yes", "must be true or false"),
        ("analyses.max_sums", "any", "must be an integer or 'unlimited'"),
        ("analyses.max_sums", 0, "must be at least 1"),
        ("analyses.max_terms_per_row", "any", "must be a number or 'unlimited'"),
        ("analyses.max_terms_per_row", 0, "must be above 0"),
    ],
)
def test_a_wrong_value_is_refused_with_the_right_ones(key, value, expected):
    table, name = key.split(".")
    with pytest.raises(ConfigError) as raised:
        Policy.from_tables({"version": 3, table: {name: value}})
    assert raised.value.key == key
    assert expected in f"{raised.value.message} {raised.value.hint}"


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"apps": {"allow": [1]}}, r"apps.allow\[0\] is 1, must be a string"),
        ({"data": {"holdouts": [{"fods": 5}]}}, r"unknown key data.holdouts\[0\].fods"),
    ],
)
def test_a_wrong_item_of_a_list_is_named(tables, message):
    with pytest.raises(ConfigError, match=message):
        Policy.from_tables({"version": 3, **tables})
