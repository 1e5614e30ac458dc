"""The ``[serving]`` table of the owner's policy."""

import pytest

from edge.reports import policy_report
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy

pytestmark = pytest.mark.guarantee

KEY = "ab" * 32


@pytest.mark.parametrize("version", [1, 2])
def test_serving_is_opt_in_by_project_and_alias_under_any_version(tmp_path, version):
    assert not Policy(version=version).serving.allows("default", "production")
    path = tmp_path / "policy.toml"
    path.write_text(f'version = {version}\n[serving]\nmodels = ["production", "icu/sepsis"]\nkeys = ["{KEY}"]\n')
    assert Policy.from_file(path).serving.allowed == (("default", "production"), ("icu", "sepsis"))
    assert OwnerPolicy.read(path.parent).serving.models  # tasks read the same file


@pytest.mark.parametrize(
    ("table", "reason"),
    [
        ({"models": "production"}, "must be a list"),
        ({"models": ["*"]}, r"the alias of serving.models\[0\]"),
        ({"models": ["/production"]}, r"the project of serving.models\[0\]"),
        ({"models": ["a/b/c"]}, r"the project of serving.models\[0\]"),
        ({"models": ["production", "icu/production"]}, "repeats the alias production"),
        ({"models": [f"m{number}" for number in range(17)]}, "at most 16"),
        ({"keys": ["release.pub"]}, r"serving.keys\[0\] is not a public key"),
        ({"model": []}, "unknown key serving.model"),
    ],
)
def test_an_invalid_table_names_the_key(table, reason):
    with pytest.raises(ConfigError, match=reason):
        Policy.from_tables({"serving": table})


def test_the_check_shows_what_is_served_and_warns_without_a_key():
    policy = Policy.from_tables({"serving": {"models": ["production"], "keys": [KEY]}})
    assert policy_report.protection_rows(policy, None)[-3:] == [
        ("served models", "production"),
        ("release key", KEY),
        ("serving metrics", "the centre receives only versions and states"),
    ]
    assert "serving.keys" not in [gap.key for gap in policy_report.gaps(policy, {})]
    keyless = Policy.from_tables({"serving": {"models": ["production"]}})
    assert "serving.keys" in [gap.key for gap in policy_report.gaps(keyless, {})]
