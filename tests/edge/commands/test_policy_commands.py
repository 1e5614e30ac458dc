"""``fl site policy check`` and ``template``, and the warnings of a site's status."""

import tomllib

import pytest
import tomli_w

from fl import cli
from tests.support.owner import Owner
from tests.support.policies import OPEN, STRICT, STRICT_UNMASKED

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


def test_the_strict_policy_has_no_gap_once_a_dataset_lists_its_columns(owner):
    assert gaps(owner, STRICT) == ["datasets"]
    owner.run("dataset", "add", "heart", owner.table("heart"), "--columns", "age,ill", "--projects", "cardio")
    assert gaps(owner, STRICT) == []
    output = owner.run("policy", "check")
    for words in (
        "built-in tasks allowed custom code only if approved",
        f"dataset heart {owner.directory / 'heart'}; projects: cardio; columns: age, ill",
        "10 rows, for training, evaluation and queries",
        "suppressed below 5",
        "differential privacy not required",
    ):
        assert words in output


def test_the_check_states_which_analyses_are_allowed(owner):
    assert "analyses only if approved" in owner.run("policy", "check")
    table = '[analyses]\nallow = ["cox", "gbdt"]\nmax_depth = 4\n'
    expected = ["secagg.unmasked", "analyses.allow", "analyses.allow", "data.secagg_only", "datasets"]
    assert gaps(owner, STRICT_UNMASKED + table) == expected
    assert gaps(owner, STRICT + table) == ["analyses.allow", "analyses.allow", "datasets"]
    limits = "at most 0.33 terms per row, at most 200 sums per fit (gbdt: 1000), trees of depth at most 4"
    assert f"analyses cox, gbdt; others if approved {limits}" in owner.run("policy", "check")


def test_the_check_reports_that_custom_code_can_bypass_the_policy(owner):
    strict = "[privacy]\nrequired = true\nepsilon = 5.0\n[secagg]\nrequired = true\n"
    assert gaps(owner, f'version = 3\napps.allow = "any"\n{strict}') == ["apps.allow", "datasets"]
    assert "custom code any; custom code can bypass all rules" in owner.run("policy", "check")
    assert "ε at most" not in owner.output.out
    owner.run("policy", "check", "--app-digest", DIGEST)
    assert "apps.allow" not in gaps(owner, strict)
    assert "ε at most 5" in owner.run("policy", "check")
    assert "is not in apps.allow" in owner.run("policy", "check", "--app-digest", DIGEST, status=2)


@pytest.mark.parametrize(
    ("text", "is_required"),
    [(OLD, True), (f"version = 2\n{OLD}", True), (f"version = 2\n{OLD}allow_unprotected = true", False)],
)
def test_a_budget_is_shown_as_required_only_if_work_without_noise_is_refused(owner, text, is_required):
    owner.home.policy.write_text(text)
    output = owner.run("policy", "check")
    assert ("differential privacy required" in output) == is_required
    assert ("the privacy budget is then no bound" in output) != is_required
    assert ("ε at most 1" in output) == is_required


def test_a_minimum_of_people_without_an_id_column_is_reported(owner):
    owner.configure(f'data_dir = "{owner.table("data")}"')
    text = "version = 2\n[apps]\nallow = []\n[data]\nmin_people = 10\ncolumns = ['age']\n"
    assert gaps(owner, text) == ["id_column"]
    assert gaps(owner, text + "id_column = 'patient'") == []


def test_an_enrolled_site_without_a_policy_is_explained_but_a_missing_file_is_an_error(owner):
    assert "custom code only if approved" in owner.run("policy", "check")
    assert "no such file" in owner.run("policy", "check", owner.directory / "typo.toml", status=2)


def test_the_status_warns_while_any_code_may_run(owner):
    owner.home.policy.write_text(OPEN)
    assert "warning this site runs any uploaded code" in owner.run("status", status=4)
    owner.home.policy.write_text(STRICT)
    assert owner.json("status", status=4)["warnings"] == []
    owner.home.datasets.write_text("[datasets.heart]")
    assert "all work is refused" in owner.run("status", status=4)


@pytest.mark.parametrize(("words", "text"), [([], STRICT), (["strict"], STRICT), (["open"], OPEN)])
def test_the_template_is_a_preset(capsys, words, text):
    assert cli.run(["site", "policy", "template", *words]) == 0
    assert capsys.readouterr().out == text


def test_each_key_of_the_open_preset_is_a_gap_and_the_most_dangerous_comes_first(owner):
    tables = tomllib.loads(OPEN)
    del tables["version"]
    keys = [f"{name}.{key}" for name, table in tables.items() for key in table]
    keys.remove("approvals.enabled")  # which refuses instead of asking
    assert gaps(owner, OPEN)[0] == "apps.allow"
    for key in keys:
        name, _, entry = key.partition(".")
        assert gaps(owner, tomli_w.dumps({"version": 3, name: {entry: tables[name][entry]}}))[0] == key
