"""The results of analyses in the API, the dashboard and the commands, for runs of the real engine."""

import contextlib
import csv
import dataclasses
import json
import math
import shutil
import types

import pytest
from sqlalchemy import update

from fl.errors import ConfigError, JournalError, RunError
from fl.report.analysis import AnalysisResult
from fl.report.export import write_files
from fl.report.facts.gather import gather
from fl.report.render import page
from server import web
from server.client import Client
from server.client.client import Event
from server.commands.run import exports, offline, run_client, run_list
from server.scheduler import recover
from server.store.tables import Run
from tests.support import analysis_results, browser, control_planes
from tests.support.html_page import Page
from tests.support.rounds.fits import Study

GLM = {"name": "glm", "target": "urgent", "classes": ["no", "yes"], "columns": ["age", "crp"], "group": ""}
TASKS = {
    "logistic": GLM,
    "curves": {"name": "kaplan_meier", "time": "age", "event": "urgent", "step": 5, "until": 90, "group": ""},
    "separated": GLM | {"columns": ["age", "leak"]},
}


@pytest.fixture(scope="module")
def centre(tmp_path_factory, store_backend):
    folder = tmp_path_factory.mktemp("analyses")
    control_plane = control_planes.create(folder)
    web.install(control_plane.app)
    runs = control_plane.actions.home.runs
    runs.mkdir(exist_ok=True)
    for name, task in TASKS.items():
        study = Study(folder / name, sites=4, secure=name == "logistic", task=task, analysis={"quorum": 3})
        for site, table in zip(study.data, study.tables, strict=True):
            table = table.assign(leak=(table.urgent == "yes") + table.age / 1000)
            study.write(site, table.drop(columns="age") if site == "site-4" else table)
        study.directory = runs / name
        with pytest.raises(RunError) if name == "separated" else contextlib.nullcontext():
            study.serve()
    recover.adopt(control_plane.store, runs)
    http = control_plane.client()
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        yield types.SimpleNamespace(control_plane=control_plane, runs=runs, http=http, client=client)
    control_plane.store.close()


def printed(capsys, command, *arguments, **options):
    capsys.readouterr()
    command(*arguments, **options)
    return capsys.readouterr().out


@contextlib.contextmanager
def changed(centre, name, **values):
    """Change a stored run for the duration of the block."""
    with centre.control_plane.store.write() as session:
        run = session.query(Run).filter_by(name=name).one()
        before = {key: getattr(run, key) for key in values}
        session.execute(update(Run).where(Run.name == name).values(**values))
    try:
        yield
    finally:
        with centre.control_plane.store.write() as session:
            session.execute(update(Run).where(Run.name == name).values(**before))


@pytest.mark.parametrize("name", ["logistic", "curves"])
def test_every_interface_gives_the_same_result(centre, capsys, name):
    result = AnalysisResult.load(centre.runs / name)
    assert centre.client.analysis_result(name) == result
    assert centre.http.get(f"/runs/{name}/result.json").json() == result.data
    commands = [
        lambda **options: run_client.show(centre.client, name, **options),
        lambda **options: run_client.follow(centre.client, name, None, follow=True, **options),
        lambda **options: offline.show(centre.runs.parent, name, **options),
    ]
    with pytest.MonkeyPatch.context() as patch:  # the test client cannot stream events
        patch.setattr(centre.client, "events", lambda **_: (event for event in [Event("alive", {})]))
        for command in commands:
            text = printed(capsys, command, as_json=False)
            assert str(result) in text
            assert "round" not in text.replace("rounded", "")
            assert json.loads(printed(capsys, command, as_json=True))["result"] == result.data
    assert "left out site-4: " in " ".join(str(result).split())


@pytest.mark.parametrize("name", ["logistic", "curves"])
def test_the_run_page_has_the_figures_and_tables_of_the_report(centre, name):
    report, shown = page.render(gather(centre.runs / name)), centre.http.get(f"/runs/{name}").text
    assert report[report.index("<figure") : report.index('<section id="run"')].strip() in shown
    assert ("the centre saw only totals" in shown) == (name == "logistic")
    assert "completed without site-4" in Page(shown).text


def test_each_table_is_downloaded_as_csv(centre):
    result, shown = AnalysisResult.load(centre.runs / "curves"), centre.http.get("/runs/curves").text
    for table in ("survival", "groups"):
        assert f'href="/runs/curves/result.csv?table={table}"' in shown
        response = centre.http.get(f"/runs/curves/result.csv?table={table}")
        assert response.text == result.to_csv(table)
        assert response.headers["content-disposition"] == f'attachment; filename="curves-{table}.csv"'
    assert centre.http.get("/runs/curves/result.csv").text == result.to_csv()
    assert 400 <= centre.http.get("/runs/curves/result.csv?table=other").status_code < 500


def test_downloads_need_access_to_the_project(centre):
    eve = centre.control_plane.user("eve", "viewer", ["default"])
    paths = ["/runs/logistic/result.csv", "/runs/logistic/result.json", "/api/v1/runs/logistic/result"]
    assert [eve.get(path).status_code for path in paths] == [200] * 3
    with changed(centre, "logistic", project="xray"):
        assert [eve.get(path).status_code for path in paths] == [404] * 3


def test_a_failed_fit_shows_its_reason_and_no_estimates(centre, capsys, tmp_path):
    facts = gather(centre.runs / "separated")
    assert "leak" in facts.run.reason
    terminal = printed(capsys, offline.show, centre.runs.parent, "separated", as_json=False)
    for text in (Page(centre.http.get("/runs/separated").text).text, Page(page.render(facts)).text, terminal):
        assert facts.run.reason in text
        assert f"after {facts.summary.sums} sums" in text
        assert "odds ratio" not in text
    assert 400 <= centre.http.get("/runs/separated/result.csv").status_code < 500
    with pytest.raises(ConfigError, match="it has no result"):
        write_files(facts, ["csv"], tmp_path)


def test_lists_and_the_page_count_sums_while_the_fit_runs(centre, capsys):
    sums = AnalysisResult.load(centre.runs / "logistic").data["sums"]
    filters = {"state": "", "project": "", "limit": 9, "category": "analysis", "as_json": False}
    assert f"analysis, {sums} sums" in printed(capsys, run_list.list_runs, centre.client, **filters)
    with changed(centre, "logistic", state="running"):
        assert f"{sums} sums completed" in Page(centre.http.get("/runs/logistic").text).text
        assert f"Analysis, {sums} sums so far" in Page(centre.http.get("/runs?category=analysis").text).text
    assert "Analyses 3" in Page(centre.http.get("/runs").text).text


def test_runs_are_exported_and_compared(centre, capsys, tmp_path):
    client, result = centre.client, AnalysisResult.load(centre.runs / "logistic")
    run = client.run("logistic")
    assert exports.is_result_export([run], "csv", None)
    exports.write_results(client, [run], None, tmp_path / "out.csv", as_json=False)
    age = list(csv.DictReader((tmp_path / "out.csv").read_text().splitlines()))[1]
    assert (age["run"], age["term"], float(age["ratio"])) == ("logistic", "age", math.exp(float(age["coefficient"])))
    training = dataclasses.replace(run, config={})
    with pytest.raises(ConfigError, match="is an analysis"):
        exports.is_result_export([run, training], "csv", None)
    with pytest.raises(ConfigError, match="--table only applies"):
        exports.is_result_export([training], "csv", "groups")
    scalars = {scalar.tag: scalar.value for scalar in exports.fetch_run(client, "logistic").scalars}
    assert scalars["deviance/result"] == result.summary["deviance"]
    assert "odds ratio (95 % CI)" in printed(capsys, run_client.compare, client, list(TASKS), as_json=False)
    compared = Page(centre.http.get("/compare", params={"run": list(TASKS)}).text).text
    assert ("odds ratio (95 % CI)" in compared, "Metrics by round" in compared) == (True, False)


def test_the_report_is_written_in_every_format(centre, tmp_path):
    facts = dataclasses.replace(gather(centre.runs / "logistic"), result=analysis_results.hostile())
    written = [path for _, path in write_files(facts, ["html", "json", "csv", "png"], tmp_path)]
    assert sorted(written) == sorted(tmp_path.iterdir())
    assert len(written) == 3 + len(facts.result["tables"])
    assert json.loads((tmp_path / "report.json").read_text())["result"] == facts.result
    write_files(gather(centre.runs / "curves"), ["png"], tmp_path, file=tmp_path / "curves.png")
    assert {(tmp_path / name).read_bytes()[:4] for name in ("report.png", "curves.png")} == {b"\x89PNG"}


def test_a_changed_result_is_refused(centre, tmp_path):
    directory = shutil.copytree(centre.runs / "logistic", tmp_path / "copy")
    file = directory / "measured.json"
    file.write_text(file.read_text().replace("age", "sex"))
    with pytest.raises(JournalError, match="digest does not match"):
        AnalysisResult.load(str(directory))
    file.unlink()
    with pytest.raises(JournalError, match="cannot read the result"):
        AnalysisResult.load(directory)


@pytest.mark.extended
@pytest.mark.browser
@pytest.mark.parametrize(("scheme", "width"), [("light", 1200), ("dark", 390)])
def test_the_figures_are_accessible_in_a_browser(centre, tmp_path, scheme, width):
    facts = dataclasses.replace(gather(centre.runs / "logistic"), result=analysis_results.hostile())
    (tmp_path / "report.html").write_text(page.render(facts))
    with browser.launched() as chromium:
        tab = chromium.new_page(viewport={"width": width, "height": 900}, color_scheme=scheme)
        watched = browser.Watched(tab)
        tab.goto((tmp_path / "report.html").as_uri())
        browser.point_at(tab, ".survival svg", 0.99)
        assert f"{analysis_results.HOSTILE[0]}: 0.500" in tab.inner_text("#tip")
        assert (watched.errors, browser.serious(tab), browser.is_as_wide_as_the_screen(tab)) == ([], [], True)
