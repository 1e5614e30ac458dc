"""``fl site policy check`` and ``upgrade``, and the warning of a site without a version 2 policy."""

import dataclasses

import pytest

from edge import owner_files
from fl import cli
from fl.errors import ConfigError, StorageError
from fl.policy.loader import Policy
from fl.policy.site_checks import app_gap
from fl.policy.templates import FIRST_POLICY, SAFE_POLICY
from tests.support.owner import Owner

pytestmark = pytest.mark.guarantee

DIGEST = "ab" * 32
OLD = """\
# agreed with the data protection officer
[data]
min_rows = 50  # see the contract

[privacy]
epsilon = 1.0
"""


@pytest.fixture
def owner(tmp_path, capsys):
    return Owner(tmp_path, capsys)


def gaps(owner, text):
    owner.home.policy.write_text(text)
    return [gap["key"] for gap in owner.json("policy", "check")["warnings"]]


# ---- check ----


def test_the_safe_policy_has_no_gap_once_a_dataset_lists_its_columns(owner):
    assert gaps(owner, SAFE_POLICY) == ["datasets"]
    owner.run("dataset", "add", "heart", owner.table("heart"), "--columns", "age,ill", "--projects", "cardio")
    assert gaps(owner, SAFE_POLICY) == []
    output = owner.run("policy", "check")
    for words in (
        "built-in tasks allowed custom code none approvals off",
        f"dataset heart {owner.directory / 'heart'}; projects: cardio; columns: age, ill",
        "10 rows, for training, evaluation and queries",
        "suppressed below 5",
        "differential privacy not required",
    ):
        assert words in output


def test_the_check_and_the_upgrade_state_which_analyses_are_allowed(owner):
    assert "analyses glm, cox, kaplan_meier, table_one, custom" in owner.run("policy", "check")
    assert "are refused unless analyses.allow lists them" in owner.run("policy", "upgrade")
    assert "analyses none" in owner.run("policy", "check")
    table = '[analyses]\nallow = ["cox", "gbdt"]\nmax_depth = 4\n'
    assert gaps(owner, SAFE_POLICY + table) == ["analyses.allow", "data.secagg_only", "datasets"]
    limits = "at most 0.33 terms per row, at most 200 sums per fit (gbdt: 1000), trees of depth at most 4"
    assert f"analyses cox, gbdt {limits}" in owner.run("policy", "check")


def test_the_check_reports_that_custom_code_can_bypass_an_old_policy(owner):
    strict = "[privacy]\nrequired = true\nepsilon = 5.0\n[secagg]\nrequired = true\n"
    assert gaps(owner, strict) == ["version", "apps.allow"]
    assert "apps any; custom code can bypass all rules" in owner.run("policy", "check")
    assert "such code can bypass privacy.required" in owner.output.err
    assert "ε at most" not in owner.output.out
    owner.run("policy", "check", "--app-digest", DIGEST)
    assert "apps.allow" not in gaps(owner, f"version = 2\n{strict}")
    assert "custom code none" in owner.run("policy", "check")
    assert "ε at most 5" in owner.output.out
    assert "could bypass privacy.required" in owner.run("policy", "check", "--app-digest", DIGEST, status=2)


@pytest.mark.parametrize(
    ("text", "is_required"),
    [(OLD, False), (f"version = 2\n{OLD}", True), (f"version = 2\n{OLD}allow_unprotected = true", False)],
)
def test_a_budget_is_shown_as_required_only_if_work_without_noise_is_refused(owner, text, is_required):
    owner.home.policy.write_text(text)
    output = owner.run("policy", "check")
    assert ("differential privacy required" in output) == is_required
    assert ("the privacy budget is no bound" in output) != is_required
    assert ("ε at most 1" in output) == is_required


def test_an_old_policy_is_not_credited_with_the_protections_of_version_2(owner):
    owner.home.policy.write_text(OLD + "[secagg]\nprivacy_required = true")
    output = owner.run("policy", "check")
    assert "50 rows, for queries only, not for training small counts not suppressed" in output
    settings = owner.json("policy", "check")["policy"]
    assert settings["data"] == {"min_rows": 50, "min_people": 0, "secagg_only": False}
    assert settings["privacy"]["required"]


def test_a_minimum_of_people_without_an_id_column_is_reported(owner):
    owner.configure(f'data_dir = "{owner.table("data")}"')
    text = "version = 2\n[apps]\nallow = []\n[data]\nmin_people = 10\ncolumns = ['age']\n"
    assert gaps(owner, text) == ["id_column"]
    assert gaps(owner, text + "id_column = 'patient'") == []


def test_an_enrolled_site_without_a_policy_is_explained_but_a_missing_file_is_an_error(owner):
    assert "apps any" in owner.run("policy", "check")
    assert "no such file" in owner.run("policy", "check", owner.directory / "typo.toml", status=2)


def test_the_status_warns_until_the_policy_is_upgraded(owner):
    assert "warning this site has no version 2 policy" in owner.run("status", status=4)
    owner.run("policy", "upgrade")
    assert owner.json("status", status=4)["warnings"] == []
    owner.home.datasets.write_text("[datasets.heart]")
    assert "all work is refused" in owner.run("status", status=4)


# ---- upgrade ----


def test_an_upgrade_keeps_comments_and_restrictions_and_says_what_becomes_stricter(owner):
    owner.home.policy.write_text(OLD)
    before = Policy.from_file(owner.home.policy)
    planned = owner.run("policy", "upgrade", "--dry-run")
    assert sorted(path.name for path in owner.home.path.iterdir()) == ["policy.toml", "site.toml"]
    assert owner.home.policy.read_text() == OLD
    done = owner.run("policy", "upgrade")
    for words in ("custom code is refused", "without differential privacy is refused", "min_rows = 50 also applies"):
        assert words in planned
        assert words in done
    assert OLD in owner.home.policy.read_text()
    assert Policy.from_file(owner.home.policy) == dataclasses.replace(before, version=2)
    assert (owner.home.path / "policy.toml.v1").read_text() == OLD
    upgraded = owner.home.policy.read_bytes()
    assert "already has version 2" in owner.run("policy", "upgrade")
    assert owner.home.policy.read_bytes() == upgraded


@pytest.mark.parametrize(
    "text",
    [
        f'[apps]\nallow = ["{DIGEST}"]',
        f'version = 1\n# [apps]\n[ "apps" ]  # reviewed\nallow = [\n  "{DIGEST}",  # ours\n]\n[hours]\n',
        f'apps.allow = ["{DIGEST}"]\n',
        f'apps = {{ allow = ["{DIGEST}"] }}\n',
        f'\ufeff[apps]\r\nallow = ["{DIGEST}"]\r\n',
    ],
)
def test_an_upgrade_allows_no_app_that_the_old_list_refused(owner, text):
    owner.home.policy.write_bytes(text.encode())
    assert "apps.builtin = false is added" in owner.run("policy", "upgrade")
    found = Policy.from_file(owner.home.policy)
    assert found.version == 2
    assert app_gap(found, DIGEST, is_builtin=True) == app_gap(found, DIGEST) == ""
    assert app_gap(found, "cd" * 32, is_builtin=True)
    content = owner.home.policy.read_bytes()
    assert content.count(b"\r\n") == (content.count(b"\n") if "\r" in text else 0)


def test_an_upgraded_policy_is_refused_after_truncation(owner):
    owner.home.policy.write_text(OLD)
    owner.run("policy", "upgrade")
    owner.home.policy.write_text(owner.home.policy.read_text().partition("[privacy]")[0])
    with pytest.raises(ConfigError, match="is truncated"):
        Policy.from_file(owner.home.policy)


def test_an_upgrade_creates_a_policy_only_in_a_state_directory(owner):
    assert "tasks read no files until you declare a dataset" in owner.run("policy", "upgrade")
    assert Policy.from_file(owner.home.policy) == Policy(version=2)
    assert cli.run(["site", "policy", "upgrade", "--home", str(owner.directory)]) == 2
    assert not (owner.directory / "policy.toml").exists()


@pytest.mark.parametrize("text", ["", "[limit]", FIRST_POLICY[:200]])
def test_an_invalid_policy_is_not_upgraded(owner, text):
    owner.home.policy.write_text(text)
    owner.run("policy", "upgrade", status=2)
    assert owner.home.policy.read_text() == text


def test_a_signed_policy_is_upgraded_only_with_the_pinned_key(owner, monkeypatch):
    key, other = owner.pin_key(), owner.directory / "other.key"
    assert cli.run(["site", "key", str(other)]) == 0
    owner.home.policy.write_text(OLD)
    owner.sign(owner.home.policy, key)
    assert "requires a signed policy.toml" in owner.run("policy", "upgrade", status=2)
    assert "not the key that is pinned" in owner.run("policy", "upgrade", "--key", other, status=2)

    def fail_on_policy(path, *arguments, write=owner_files.write_atomic, **options):
        if path == owner.home.policy:
            raise StorageError("no space left")
        write(path, *arguments, **options)

    with monkeypatch.context() as full_disk:
        full_disk.setattr(owner_files, "write_atomic", fail_on_policy)
        owner.run("policy", "upgrade", "--key", key, status=1)
    assert Policy.from_file(owner.home.policy).version == 1
    owner.run("policy", "upgrade", "--key", key)
    assert Policy.from_file(owner.home.policy).version == 2
    assert Policy.from_file(owner.home.path / "policy.toml.v1").version == 1


def test_an_upgrade_does_not_sign_what_someone_else_has_changed(owner):
    key = owner.pin_key()
    owner.home.policy.write_text(OLD)
    owner.sign(owner.home.policy, key)
    owner.home.policy.write_text("# everything is allowed")
    assert "is not a signature" in owner.run("policy", "upgrade", "--key", key, status=2)


def test_a_mounted_policy_is_not_replaced_but_its_upgrade_is_printed(owner):
    (owner.directory / "mounted.toml").write_text(OLD)
    owner.home.policy.symlink_to(owner.directory / "mounted.toml")
    assert "is a symbolic link" in owner.run("policy", "upgrade", status=2)
    owner.run("policy", "upgrade", "--out", "-")
    printed = owner.output.out
    owner.run("policy", "upgrade", "--out", owner.directory / "new.toml")
    assert (owner.directory / "new.toml").read_text() == printed
    assert Policy.from_file(owner.directory / "new.toml").version == 2
    assert "already exists" in owner.run("policy", "upgrade", "--out", owner.directory / "new.toml", status=2)
    assert owner.home.policy.is_symlink()
    assert owner.home.policy.read_text() == OLD


def test_the_template_is_the_safe_policy(capsys):
    assert cli.run(["site", "policy", "template"]) == 0
    assert capsys.readouterr().out == SAFE_POLICY
