"""The manual and ``fl site policy check`` state the same remaining risks."""

from pathlib import Path

import pytest

from fl.policy.templates import PRESETS
from tests.support.owner import Owner

PAGE = Path(__file__).parents[2] / "docs" / "remaining-risks.md"
POLICIES = {f"The {name} preset": text for name, text in PRESETS.items()} | {
    "A required privacy budget": PRESETS["strict"].replace("[privacy]", "[privacy]\nrequired = true\nepsilon = 3"),
}


@pytest.mark.parametrize("heading", POLICIES)
def test_the_command_prints_the_pages_section(heading, tmp_path, capsys):
    owner = Owner(tmp_path, capsys)
    owner.home.policy.write_text(POLICIES[heading])
    section = PAGE.read_text().split(f"## {heading}\n")[1].split("##")[0]
    rows = dict(line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith(("| a", "| the")))
    assert owner.json("policy", "check")["remaining_risks"] == rows
    assert " ".join(f"{who} {risk}" for who, risk in rows.items()) in owner.run("policy", "check")
