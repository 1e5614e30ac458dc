"""A study in the terminal, the dashboard and the files of a paper."""

import csv
import tomllib
import types
from xml.etree import ElementTree

import numpy as np
import pytest

from fl import cli
from fl.errors import ConfigError
from fl.report.analysis import AnalysisResult, analysis_charts, analysis_tables, labels
from fl.report.export import _analysis_files
from fl.report.render import page, paper_figures
from fl.runfile import RunConfig
from server import web
from server.client import Client
from server.commands.run import exports, run_client
from server.scheduler import recover
from tests.support import control_planes, r_references
from tests.support.analysis_results import HOSTILE
from tests.support.html_page import Page
from tests.support.rounds.fits import Study

RUN = tomllib.loads("""
[task]
name = "study"
filter = "age >= 45"
categories = { treated = [0, 1], sex = ["f", "m"], stage = ["I", "II", "III"] }

[[task.analyses]]
id = "baseline"
name = "table_one"
columns = ["age", "sex", "bmi"]
by = "treated"

[[task.analyses]]
id = "curves"
name = "kaplan_meier"
time = "time"
event = "died"
by = "treated"
step = 1
until = 48
times = [12, 24, 36, 48]

[[task.analyses]]
id = "model"
name = "cox"
formula = "Surv(time, died) ~ treated + I(age / 10) + stage + log(marker)"
ph_test = "log"
treatment = "treated"
subgroups = ["sex", "age >= 65"]

[labels]
title = "The trial"
analyses = { baseline = "Table 1" }
columns = { age = "Age", sex = "Sex", treated = "Arm", time = "Follow-up", died = "death", marker = "CRP" }
units = { age = "years", time = "months", bmi = "kg/m²" }
levels = { treated = { 0 = "Placebo", 1 = "Drug" }, sex = { f = "Female", m = "Male" } }
terms = { "I(age/10)" = "Age, per 10 years" }
""")


@pytest.fixture(scope="module")
def centre(tmp_path_factory, store_backend):
    folder = tmp_path_factory.mktemp("study")
    control_plane = control_planes.create(folder)
    web.install(control_plane.app)
    runs = control_plane.actions.home.runs
    runs.mkdir(exist_ok=True)
    study = Study(folder / "sites", sites=4, secure=False, **RUN)
    for index, directory in enumerate(study.data.values()):
        r_references.write_csv(next(directory.glob("*.csv")), index)
    study.directory = runs / "trial"
    study.serve()
    recover.adopt(control_plane.store, runs)
    http, result = control_plane.client(), AnalysisResult.load(study.directory)
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        yield types.SimpleNamespace(directory=study.directory, http=http, client=client, result=result)
    control_plane.store.close()


@pytest.fixture(scope="module")
def paper(centre, tmp_path_factory):
    folder = tmp_path_factory.mktemp("export") / "paper"
    exports.write_report(centre.client, [centre.client.run("trial")], None, folder, as_json=False)
    return folder


def included(arm):
    cohort = r_references.cohort()
    return {name: it[(cohort["age"] >= 45) & (cohort["treated"] == arm)] for name, it in cohort.items()}


def texts(svg):
    return [it.text.strip() for it in ElementTree.fromstring(svg).findall(".//{*}text")]


@pytest.mark.extended
def test_the_terminal_the_dashboard_and_the_report_show_every_analysis(centre, paper, capsys):
    run_client.show(centre.client, "trial", as_json=False)
    html = centre.http.get("/runs/trial").text
    for text in (capsys.readouterr().out, Page(html).text, Page((paper / "report.html").read_text()).text):
        for expected in ("The trial", "Table 1", "time to death, by Arm", "Age, per 10 years", "GLOBAL", "Age ≥ 65"):
            assert expected in text
    link = "/runs/trial/result.csv?table=model.subgroups"
    assert link in html
    assert centre.http.get(link).text == centre.result.parts["model"].to_csv("subgroups")
    assert " model: treated[1]" in [row[0] for row in analysis_tables.side_by_side({"a": centre.result.data}).rows]


def test_table_1_has_a_column_for_each_group(paper):
    lines = (paper / "report-baseline-characteristics-formatted.csv").read_text("utf-8-sig").splitlines()
    rows, drug = list(csv.reader(lines)), included(1)
    cells = [(row[0].strip(), row[3]) for row in rows]
    assert cells[:3] == [
        ("Characteristic", f"Drug (n = {len(drug['age'])})"),
        ("Age (years)", ""),
        ("Mean (SD)", f"{drug['age'].mean():.1f} ({drug['age'].std(ddof=1):.1f})"),
    ]
    assert ("Male", f"{drug['sex'].sum():.0f} ({100 * drug['sex'].mean():.1f})") in cells
    assert ("Missing, n", str(np.isnan(drug["bmi"]).sum())) in cells
    assert any("rounded to multiples of" in name for name, _ in cells)


def test_the_figures_have_labels_tests_and_exact_counts_as_text(centre, paper):
    curves = texts((paper / "report-curves.svg").read_bytes())
    at_risk = [str((included(arm)["time"] >= time).sum()) for arm in (0, 1) for time in (0, 12, 24, 36, 48)]
    assert " ".join(at_risk) in " ".join(curves)
    assert {"Follow-up (months)", "Placebo", "Drug"} <= set(curves)
    assert any(text.startswith("Log-rank p ") for text in curves)
    forest, last = (
        texts((paper / "report-model-subgroups.svg").read_bytes()),
        centre.result.tables["model.subgroups"][-1],
    )
    assert {"Female", f"{last['events']}/{last['rows']}", f"{last['p_interaction']:.3f}"} <= set(forest)
    assert "Hazard ratio (95 % CI) for Arm: Drug vs Placebo" in forest
    assert b"/FontFile2" in (paper / "report-model.pdf").read_bytes()


def test_a_curve_holds_no_value_across_a_merged_period(centre):
    found = centre.result.parts["curves"].data
    rows = analysis_charts.survival_groups(found)[0]["1"]
    assert analysis_charts.curve_corners(found, rows, "survival") == [
        (0, 1),
        *((it["time"], it["survival"]) for it in rows),
    ]


def test_the_methods_paragraph_states_what_was_done(paper):
    text = (paper / "report-methods.txt").read_text()
    for expected in (
        "4 sites",
        "each site's sums",
        "if age >= 45",
        "times in months",
        "Efron",
        "logarithm of time",
        "by Sex",
    ):
        assert expected in text
    assert "secure aggregation" not in text


def test_labels_change_without_a_run_and_raw_tables_keep_their_names(centre, tmp_path, capsys):
    (tmp_path / "de.toml").write_text('[labels.columns]\nstage = "Stadium"\nstgae = "Stadium"')
    out, options = tmp_path / "new", ["--format", "csv", "--format", "html", "--labels-file", str(tmp_path / "de.toml")]
    assert cli.run(["run", "report", str(centre.directory), "--out", str(out), *options]) == 0
    assert "labels.columns.stgae has no effect" in capsys.readouterr().err
    assert "Stadium: II" in (out / "report.html").read_text()
    assert "stage[II]" in (out / "report-model-coefficients.csv").read_text()


def test_hostile_labels_stay_text(centre):
    columns = dict(zip(("sex", "treated", "time", "stage", "age", "bmi", "died", "marker"), HOSTILE, strict=True))
    found = centre.result.data | {"labels": {"columns": columns, "levels": {"sex": {"f": HOSTILE[4]}}}}
    html = page.render_template("paper_page.html", name="trial", found=found)
    assert ("<img" in html, "<script>alert" in html, "\x1b" in str(AnalysisResult(found))) == (False, False, False)
    assert HOSTILE[0] in texts(paper_figures.draw(labels.labelled(labels.parts(found)["model"]), "subgroups", "svg"))
    rows = [row for _, make in _analysis_files(found)["csv"] for row in csv.reader(make(None).splitlines())]
    assert not [cell for row in rows for cell in row if cell.strip().startswith(("=", "@"))]


@pytest.mark.parametrize(
    ("term", "label"),
    [
        ("treated[1]:sex[m]", "Arm: Drug \N{MULTIPLICATION SIGN} Sex: Male"),
        ("stage[a:b]", "stage: a:b"),
        ("log(marker)", "log(CRP)"),
        ("cut(age, c(0, 50, 99))[(50,99]]", "Age (years): (50,99]"),
        ("ns(age, knots = 50, Boundary.knots = c(0, 99))2", "Age (years), spline 2"),
        ("(Intercept)", "(Intercept)"),
    ],
)
def test_a_term_is_labelled_from_its_columns(term, label):
    assert labels.Names({"labels": RUN["labels"], "task": {"formula": term}}).term(term) == label


def test_groups_with_one_label_are_not_merged(centre):
    found = centre.result.parts["curves"].data | {"labels": {"levels": {"treated": {"0": "1"}}}}
    assert list(analysis_charts.survival_groups(labels.labelled(found))[0]) == ["1", "1 [1]"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"labels": {"columns": {"age": 1}}}, "labels.columns must be a table of non-empty texts"),
        ({"labels": {"levels": {"sex": ["Female", "Male"]}}}, "labels.levels.sex must be a table"),
        ({"labels": {"levels": {"sex": {"f": "A", "m": "A"}}}}, "two values one label"),
        ({"task": {"name": "digits"}}, "the task is not an analysis"),
    ],
)
def test_invalid_labels_are_refused(changes, message):
    with pytest.raises(ConfigError, match=message):
        RunConfig.from_dict(RUN | changes)
