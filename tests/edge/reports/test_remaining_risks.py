"""The manual and ``fl site policy check`` state the same remaining risks."""

from pathlib import Path

import pytest

from fl.policy.templates import PRESETS
from tests.support.owner import Owner

PAGE = Path(__file__).parents[3] / "docs" / "remaining-risks.md"
POLICIES = PRESETS | {"budget": PRESETS["strict"].replace("[privacy]", "[privacy]\nrequired = true\nepsilon = 3")}


def printed(policy, tmp_path, capsys):
    owner = Owner(tmp_path, capsys)
    owner.home.policy.write_text(POLICIES[policy])
    risks = owner.json("policy", "check")["remaining_risks"]
    assert " ".join(f"{who} {risk}" for who, risk in risks.items()) in owner.run("policy", "check")
    return risks


def test_the_pages_only_table_has_the_rows_that_a_strict_site_prints(tmp_path, capsys):
    lines = PAGE.read_text().splitlines()
    assert sum(line.startswith("|---") for line in lines) == 1
    rows = {tuple(line.strip("| ").split(" | ")[::2]) for line in lines if line.startswith("| ")}
    risks = printed("strict", tmp_path, capsys)
    assert list(risks) == ["a project member", "an operator", "a malicious centre", "the limit"]
    assert risks.items() <= rows


@pytest.mark.parametrize(("policy", "start"), [("open", "Under the open"), ("budget", "With a required")])
def test_the_page_states_what_another_policy_prints(policy, start, tmp_path, capsys):
    item = " ".join(PAGE.read_text().split(f"* **{start}")[1].split("\n* ")[0].split())
    risks = printed(policy, tmp_path, capsys)
    assert len(risks) == 3
    assert all(risk in item for risk in risks.values())
