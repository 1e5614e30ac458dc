"""The owner's reports name the states and fractions that leave the site."""

import pytest

from edge.home import Home
from edge.owner.egress.export import Selection
from edge.reports import egress_report


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ("", "also the tenths done"),
        ("[secagg]\nrequired = true\n", "but not the fraction done"),
        ("[data]\nsecagg_only = true\n", "but not the fraction done"),
        ("[privacy]\nepsilon = 3.0\n", "but not the fraction done"),
    ],
)
def test_the_report_names_the_flow_and_what_the_policy_allows_of_it(tmp_path, table, words):
    home = Home(tmp_path)
    home.policy.write_text(f"version = 2\n{table}")
    egress_report.write(home, tmp_path / "report.html", Selection())
    page = (tmp_path / "report.html").read_text()
    assert "in tenths and at a fixed interval" in page
    assert words in page
