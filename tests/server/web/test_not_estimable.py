"""Every output of a simulated study marks a subgroup variable with too few events."""

import csv

import pytest

from server import web
from server.client import Client
from server.commands.run import exports, run_client
from server.scheduler import recover
from simulations import Scenario, simulate
from tests.support import control_planes
from tests.support.html_page import Page

RUN = """
[population]
data = "sites"

[task]
name = "study"
yes_no = ["old"]
analyses = [{ id = "model", name = "glm", formula = "y ~ drug", treatment = "drug", subgroups = ["old"] }]
"""
TABLE = "old,drug,y\n" + "0,0,0\n0,0,1\n0,1,0\n0,1,1\n" * 10 + "1,0,0\n1,1,0\n" * 9 + "1,0,1\n1,1,1\n"


@pytest.mark.extended
def test_every_output_marks_both_levels(tmp_path, capsys):
    (tmp_path / "sites").mkdir()
    (tmp_path / "sites/a.csv").write_text(TABLE)
    (tmp_path / "sites/b.csv").write_text(TABLE + "0,0,0\n0,1,1\n")
    (tmp_path / "run.toml").write_text(RUN)
    control_plane = control_planes.create(tmp_path)
    web.install(control_plane.app)
    runs = control_plane.actions.home.runs
    simulate(Scenario.from_file(tmp_path / "run.toml"), runs / "trial")
    recover.adopt(control_plane.store, runs)
    http = control_plane.client()
    paper = tmp_path / "paper"
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        run_client.show(client, "trial", as_json=False)
        exports.write_report(client, [client.run("trial")], None, paper, as_json=False)
        dashboard = http.get("/runs/trial").text
        table = http.get("/runs/trial/result.csv?table=model.subgroups").text
    control_plane.store.close()

    for text in (capsys.readouterr().out, Page(dashboard).text, Page((paper / "report.html").read_text()).text):
        assert "The subgroups by old are not estimable" in text
        assert text.count("not estimable") >= 3
    _, *levels = csv.DictReader(table.splitlines())
    assert [(row["rows"], row["events"], row["note"]) for row in levels] == [("", "", "not estimable")] * 2
    assert (paper / "report-model-subgroups.svg").read_text().count("not estimable") == 2
    methods = (paper / "report-methods.txt").read_text()
    assert "subgroups by old were not estimable" in methods
    assert "also fitted" not in methods
