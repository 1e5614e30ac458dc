"""The report of a run with a baseline has its tables, figures and methods in every export."""

import csv
import json

import pytest

from fl import cli
from tests.support.evidence import TASK, Federation


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    task = TASK | {"group": ""}
    holdout = {"fraction": 0.5}
    federation = Federation(tmp_path_factory.mktemp("run"), task=task, holdout=holdout, run={"rounds": 1})
    federation.run()
    return federation


def export(federation, out, *formats):
    options = [word for name in formats for word in ("--format", name)]
    assert cli.run(["run", "report", str(federation.journal), "--out", str(out), *options]) == 0


def test_each_sites_row_of_the_forest_plot_is_what_its_owner_sees(federation, tmp_path):
    export(federation, tmp_path, "csv", "html", "json", "txt")
    with (tmp_path / "report-baseline.csv").open() as file:
        lines = list(csv.DictReader(file))
    assert [row["metric"] for row in lines if not row["site"]] == ["auroc_site_mean", "accuracy", "loss"]
    rows = [row for row in lines if row["site"]]
    assert len(rows) == 9
    for row in rows:
        own = federation.comparison(row["site"]).metrics[row["metric"]].difference
        assert (float(row["lower"]), float(row["p_value"])) == pytest.approx((own.lower, own.p_value), abs=1e-6)
    page = (tmp_path / "report.html").read_text()
    assert all(words in page for words in ("Forest plot", "ROC curve", "Calibration", "DeLong"))
    methods = json.loads((tmp_path / "report.json").read_text())["summary"]["methods"]
    assert (tmp_path / "report-methods.txt").read_text() == f"{methods}\n"
    assert "rows, which are assumed to be independent" in methods


@pytest.mark.extended
def test_the_figures_are_written_for_a_journal(federation, tmp_path):
    export(federation, tmp_path, "svg")
    assert "site-2" in (tmp_path / "report-forest-auroc.svg").read_text()
    assert "AUROC" in (tmp_path / "report-roc.svg").read_text()
