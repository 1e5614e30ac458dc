"""The run page's bands and grid, the pages of queries, and model cards, for runs of the real engine.

The sites run in this process. The centre adopts their journals, which ingests them and registers their models.
"""

import contextlib
import json
import re
import shutil
import time
import types

import pytest
from sqlalchemy import delete, select, update

from fl.journal.checkpoint import model_path
from fl.report import breakdown, data
from fl.report.facts.gather import gather
from fl.report.render import page
from fl.runfile import RunConfig
from server import web
from server.client import Client
from server.commands.model import model_card, model_client
from server.commands.run import run_client
from server.scheduler import recover
from server.store.tables import Model, ModelResult, Run
from server.views.model import model_card as card_view
from simulations.engine.secure import secure_federation
from tests.support import backfills, control_planes
from tests.support.html_page import Page
from tests.support.releases import Fleet
from tests.support.rounds import hospitals
from tests.support.rounds.working import WorkingSites, serve

TASK = {key: hospitals.TASK[key] for key in ("name", "target", "classes", "categories")}
TASK |= {"columns": ["age", "ward"], "hidden": [], "scale": {"age": [50, 30]}, "group": ""}
PURPOSE = "<b>triage</b>"
SECURE = {"secagg": {}}
PRIVATE = {"secagg": {}, "privacy": {"epsilon": 8.0}}
QUERIES = {
    "check": ("readiness", {}),
    "describe": ("statistics", {}),
    "describe-secure": ("statistics", SECURE),
    "describe-private": ("statistics", PRIVATE),
    "evaluate": ("evaluation", {}),
    "evaluate-secure": ("evaluation", SECURE),
    "evaluate-private": ("evaluation", PRIVATE),
    "vote": ("vote", {}),
    "vote-secure": ("vote", SECURE),
}


@pytest.fixture(scope="module")
def centre(tmp_path_factory, store_backend):
    """Model 1 is plain, and all evaluations and votes are about it. Model 2, its child, is secure. 3 is private."""
    folder = tmp_path_factory.mktemp("results")
    control_plane = control_planes.create(folder, access={"writes_per_minute": 1e6})
    web.install(control_plane.app)
    home, sizes = control_plane.actions.home, (200, 220, 240, 260)
    tables, directories = hospitals.write_tables(folder / "sites", *sizes)
    tables[3].rename(columns={"age": "years"}).to_csv(directories["site-4"] / "patients.csv", index=False)
    (folder / "keys").mkdir()
    credentials, secure = secure_federation(folder / "keys", list(directories))

    def run(name, run=None, **more):
        sites = {} if name in ("plain", "check", "describe") else {"sites": list(directories)[:3]}
        config = RunConfig.from_dict(
            {
                "run": {"name": name, "rounds": 3, "purpose": PURPOSE, **(run or {})},
                "task": TASK,
                "round": {"wait_s": 0.1, "attempts": 1, **sites},
                "evaluation": {"sites_every": 1},
                "journal": {"keep_best": False},
                **more,
            }
        )
        at = {site: directories[site] for site in sites.get("sites", directories)}
        serve(home.runs / name, config, WorkingSites(config, at, secure), credentials if config.secagg else None)
        recover.adopt(control_plane.store, home.runs)

    home.runs.mkdir(exist_ok=True)
    first = str(model_path(home.runs / "plain", 3))
    run("plain")
    run("secure", {"initial_model": first}, **SECURE)
    run("private", **PRIVATE)
    for name, (question, more) in QUERIES.items():
        models = [first] if question in ("evaluation", "vote") else []
        run(name, measure={"question": question, "models": models}, **more)
    http = control_plane.client()
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        yield types.SimpleNamespace(
            control_plane=control_plane, home=home, http=http, client=client, store=control_plane.store
        )
    control_plane.store.close()


def html_of(centre, path):
    response = centre.http.get(path, headers={"accept": "text/html"})
    assert response.status_code == 200, response.text
    return response.text


def printed(capsys, command, *arguments, **options):
    capsys.readouterr()
    command(*arguments, **options)
    return " ".join(" ".join(capsys.readouterr()).split())


def figures(html):
    return {re.search("<figcaption>(.*?)<", one)[1]: one for one in re.findall("<figure.*?</figure>", html, re.S)}


def grid(html):
    """Each site's strip and the four counts after it."""
    return re.findall(r'<td class="wide"><svg class="strip".*?</td>(?:\s*<td.*?</td>){4}', html, re.S)


@pytest.mark.parametrize("name", ["plain", "secure", "private"])
def test_the_run_page_has_the_charts_and_the_grid_of_the_report(centre, name):
    report, shown = page.render(gather(centre.home.runs / name)), html_of(centre, f"/runs/{name}")
    assert grid(shown) == grid(report) != []
    for title in ("clipped_loss" if name == "private" else "loss", "accuracy (per cent of examples)"):
        label = title.capitalize().replace("_", " ")
        assert figures(shown)[label] == figures(report)[title].replace(title, label, 1)
    assert ('class="band' in shown) == (name == "plain")
    assert ("not their metrics or numbers of examples" in shown) == (name != "plain")
    assert "no stage yet" not in shown
    heading = re.search("<h1>.*?</h1>", report, re.S)[0]
    assert ("secure aggregation" in heading, "differential privacy" in heading) == (name != "plain", name == "private")


def test_the_page_reads_no_journal_and_a_missing_breakdown_is_rebuilt(centre):
    directory = centre.home.runs / "plain"
    saved = centre.client.breakdown("plain")
    assert [(site.name, site.cells) for site in saved.sites][2:] == [("site-3", "aaa"), ("site-4", "fff")]
    (directory / "events.jsonl").rename(directory / "hidden")
    try:
        assert len(grid(html_of(centre, "/runs/plain"))) == 4
    finally:
        (directory / "hidden").rename(directory / "events.jsonl")
    (directory / breakdown.FILE).unlink()
    assert centre.client.breakdown("plain") == saved
    assert breakdown.Breakdown.load(directory) == saved


@pytest.mark.parametrize("name", QUERIES)
def test_a_querys_result_is_in_the_api_the_page_and_the_command(centre, capsys, monkeypatch, name):
    monkeypatch.setenv("COLUMNS", "200")
    found, question = hospitals.answer(centre.home.runs / name), QUERIES[name][0]
    answer = centre.client.query_result(name)
    assert (answer.question, answer.result) == (question, found)
    shown = Page(html_of(centre, f"/runs/{name}")).text
    terminal = printed(capsys, run_client.show, centre.client, name, as_json=False)
    for stale in ("No metrics yet", "No rounds yet", "no stage yet"):
        assert stale not in shown
    if question == "readiness":
        expected = ["site-1 ready 200 rows", "site-4 not ready"]
    elif question == "statistics":
        expected = ["surgery"]
        standalone = data.render(found, name)
        columns = standalone[standalone.index('<div class="columns">') : standalone.index("</main>")].strip()
        assert columns in html_of(centre, f"/runs/{name}")
    elif question == "evaluation":
        expected = ["model 1", f"{found['models'][0]['metrics']['accuracy']:.4f}", f"{found['rows']} examples of 3"]
    else:
        expected = ["model 1", "3 of 3 vote yes"]
    for text in expected + ["ε ≤ 1"] * name.endswith("private"):
        assert text in shown
        assert text in terminal
    assert json.loads(printed(capsys, run_client.show, centre.client, name, as_json=True))["result"] == found


def test_a_query_without_its_result_file_says_so(centre):
    file = centre.home.runs / "check" / "measured.json"
    file.rename(file.with_name("hidden"))
    try:
        assert "The result cannot be read" in html_of(centre, "/runs/check")
    finally:
        file.with_name("hidden").rename(file)
    assert "is not a query" in centre.http.get("/api/v1/runs/plain/result").text


def test_a_card_has_the_data_privacy_results_and_lineage(centre):
    plain, secure, private = (centre.client.model_card(number) for number in "123")
    report = gather(centre.home.runs / "plain")
    assert plain.data.sites == {site.name: site.num_examples for site in report.sites if site.answered}
    assert plain.data.examples == secure.data.examples == sum(plain.data.sites.values())
    assert secure.data.sites == dict.fromkeys(plain.data.sites)
    assert (plain.data.target, plain.data.classes, plain.data.purpose) == ("urgent", ("no", "yes"), PURPOSE)
    assert (plain.is_secure, secure.is_secure, plain.describe_privacy()) == (False, True, "no differential privacy")
    assert (private.privacy.budget, private.privacy.delta) == (8.0, 1e-5)
    measured = gather(centre.home.runs / "private").rounds[1].measured["sites"].metrics
    assert (private.earlier_metrics.round, private.earlier_metrics.metrics, plain.earlier_metrics) == (
        2,
        measured,
        None,
    )
    assert 0 < private.privacy.epsilon <= 8
    assert [entry.run for entry in plain.evaluations] == ["evaluate-private", "evaluate-secure", "evaluate"]
    evaluated = hospitals.answer(centre.home.runs / "evaluate")["models"][0]
    assert plain.evaluations[-1].result["metrics"] == evaluated["metrics"]
    assert [(entry.result["yes"], len(entry.result["votes"])) for entry in plain.votes] == [(3, 0), (3, 3)]
    assert ([one.model for one in plain.children], [one.model for one in secure.parents]) == ([2], [1])
    assert (secure.evaluations, private.parents) == ((), ())


@pytest.mark.parametrize("number", "123")
def test_the_page_and_the_command_show_the_card(centre, capsys, monkeypatch, number):
    monkeypatch.setenv("COLUMNS", "400")
    card, shown = centre.client.model_card(number), Page(html_of(centre, f"/models/{number}")).text
    terminal = printed(capsys, model_card.show, centre.client, number, project=None, as_json=False)
    facts = [PURPOSE, card.describe_privacy(), card.describe_aggregation(), card.model.digest, *card.data.sites]
    facts += [entry.words for entry in (*card.evaluations, *card.votes)]
    facts += [f"model {one.model}" for one in (*card.parents, *card.children)]
    assert [text for text in facts if text not in shown or text not in terminal] == []
    assert f'href="/models/{number}"' in html_of(centre, "/models")


@contextlib.contextmanager
def moved(centre, runs, project):
    def move(to):
        with centre.store.write() as session:
            session.execute(update(Run).where(Run.name.in_(runs)).values(project=to))

    move(project)
    try:
        yield
    finally:
        move("default")


def test_a_card_omits_the_runs_and_models_of_other_projects(centre):
    eve = centre.control_plane.user("eve", "viewer", ["default"])
    with moved(centre, ["secure", "evaluate", "vote"], "xray"):
        card = eve.get("/api/v1/models/1/card").json()
        assert (card["children"], len(card["evaluations"]), len(card["votes"])) == ([], 2, 1)
    with moved(centre, ["plain"], "xray"):
        assert eve.get("/api/v1/models/2/card").json()["parents"] == []
        assert eve.get("/api/v1/runs/vote/result").json()["models"] == [
            {"label": "a model of another project", "number": None}
        ]


def test_the_card_of_an_earlier_releases_model_is_completed_at_start(centre):
    before = centre.client.model_card("1")
    with centre.store.write() as session:
        stored = session.execute(select(Model.number, Model.provenance)).mappings().all()
        session.execute(update(Model).values(provenance="", parent_run=None, parent_round=None))
        session.execute(delete(ModelResult))
    backfills.upgrade(centre.store, centre.home)
    after = centre.client.model_card("1")
    with centre.store.write() as session:
        session.execute(update(Model), [dict(row) for row in stored])
    assert (after.data.sites, after.children) == (before.data.sites, before.children)
    assert (after.evaluations, after.votes) == (before.evaluations, before.votes)


def test_a_card_outlasts_its_runs(centre, tmp_path):
    control_plane = control_planes.create(tmp_path)
    web.install(control_plane.app)
    for name in ("plain", "secure", "evaluate", "vote"):
        shutil.copytree(centre.home.runs / name, control_plane.actions.home.runs / f"{'x' * (name != 'plain')}{name}")
    recover.adopt(control_plane.store, control_plane.actions.home.runs)
    http = control_plane.client()
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        before = client.model_card("1")
        for name in ("plain", "xsecure", "xevaluate", "xvote"):
            control_plane.actions.retention.delete_run(control_planes.OPERATOR, name)
        after = client.model_card("1")
        assert model_client.run_file(client, after.model) == before.config
    assert (after.data, after.model.metrics, after.model.is_run_deleted) == (before.data, before.model.metrics, True)
    assert [entry.result for entry in (*after.evaluations, *after.votes)] == [
        before.evaluations[0].result,
        before.votes[0].result,
    ]
    assert [one.model for one in after.children] == [2]
    for path in ("/models", "/models/1", "/models/2"):
        assert 'href="/runs/' not in http.get(path).text
        assert "plain (deleted)" in http.get(path).text
    assert http.get("/api/v1/models/1/file").content == model_path(centre.home.runs / "plain", 3).read_bytes()
    control_plane.store.close()


def test_a_card_has_the_alias_history_and_the_sites_that_serve_the_model(tmp_path):
    fleet = Fleet(tmp_path)
    web.install(fleet.control_plane.app)
    fleet.roll_out()
    fleet.release(2)
    fleet.report("berlin", 2, "active")
    with fleet.store.read() as session:
        old, new = (card_view.card(session, fleet.home, number, time.time()) for number in "12")
    assert [(one.release.number, [site.site for site in one.sites]) for one in old.deployments] == [
        (1, ["lyon", "oslo"])
    ]
    assert [site.site for site in new.deployments[0].sites] == ["berlin"]
    assert (old.alias_history[0].next_model, old.alias_history[0].to_s) == (2, new.alias_history[0].from_s)
    assert new.alias_history[0].to_s is None
    assert "Served at 2 sites" in Page(fleet.control_plane.client().get("/models/1").text).text
    assert "Model 2" in fleet.control_plane.client().get("/models/production").text
    fleet.store.close()
