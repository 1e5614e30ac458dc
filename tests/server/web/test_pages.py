"""The dashboard's pages without a browser: content, permissions and size."""

import re
import time

import pytest
from sqlalchemy import update

from fl.errors import StorageError
from fl.link.report import SiteReport
from server import web
from server.store.tables import Event, Run, Site
from tests.support import control_planes, seeds
from tests.support.forms import open_form

HTML = {"accept": "text/html"}
PAGES = (
    "/",
    "/sites/clinic-0006",
    "/runs",
    "/runs/1",
    "/runs/1/usage",
    "/runs/1/log",
    "/compare?run=1&run=3",
    "/models",
    "/models/2",
)


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory, store_backend):
    folder = tmp_path_factory.mktemp("centre")
    made = control_planes.create(folder)
    web.install(made.app)
    seeds.fill(made.store, folder / "home/models", time.time())
    yield made
    made.store.close()


def sign_in(control_plane, name, role="operator", projects=("*",)):
    """Return the browser of a user who has just signed in."""
    control_plane.users.add_user(control_planes.OPERATOR, name, role, projects)
    token = control_plane.users.add_token(control_planes.OPERATOR, name).secret
    browser = control_plane.client(token=None, follow_redirects=False)
    browser.headers.update(HTML)
    answer = browser.post("/sign-in", data={"token": token, "to": "/runs"})
    assert (answer.status_code, answer.headers["location"]) == (303, "/runs")
    return browser


def csrf_of(browser, path="/runs"):
    return re.search(r'name="csrf" value="([^"]+)"', browser.get(path).text)[1]


@pytest.mark.parametrize("path", PAGES)
def test_a_viewer_sees_every_page_and_nothing_inline(control_plane, path):
    text = control_plane.client().get(path, headers=HTML).text
    assert "<h1>" in text
    assert 'lang="en"' in text
    assert 'href="#content"' in text
    assert not re.search(r"<style|\sstyle=|\son\w+=|<script(?! src=| type=\"application/json\")", text)
    assert not re.search(r"<table(?!.*?<thead>)", text, re.DOTALL)


def test_an_anonymous_user_is_redirected_to_sign_in_and_back(control_plane):
    browser = control_plane.client(token=None, follow_redirects=False)
    answer = browser.get("/runs/1?round=2", headers=HTML)
    assert (answer.status_code, answer.headers["location"]) == (303, "/sign-in?to=%2Fruns%2F1%3Fround%3D2")
    assert 'value="/runs/1?round=2"' in browser.get(answer.headers["location"]).text


def test_an_invalid_token_is_reported_on_the_form(control_plane):
    answer = control_plane.client(token=None).post("/sign-in", data={"token": "fl_wrong"}, headers=HTML)
    assert answer.status_code == 401
    assert "the access token is unknown, expired or revoked" in answer.text
    assert "fl server user token NAME" in answer.text


def test_signing_in_redirects_only_to_local_pages(control_plane):
    control_plane.users.add_user(control_planes.OPERATOR, "mallet", "viewer", ("*",))
    token = control_plane.users.add_token(control_planes.OPERATOR, "mallet").secret
    browser = control_plane.client(token=None, follow_redirects=False)
    answer = browser.post("/sign-in", data={"token": token, "to": "//evil.example/"})
    assert answer.headers["location"] == "/"


def test_the_fleet_shows_each_sites_state_and_a_button_for_each_problem(control_plane):
    text = control_plane.client().get("/", headers=HTML).text
    assert "Outside its owner&#39;s limits: window 20:00–06:00" in text
    assert '<a class="button" href="/sites/clinic-0008">Open the site</a>' in text
    assert "At the site: <code>fl site status</code>" in text
    assert "<code>fl server site show" not in text
    assert "Training round 20 of " in text


@pytest.mark.parametrize(
    ("query", "number"),
    [("text=clinic-0006", 1), ("state=training", 9), ("label=region%3Dnorth", 6), ("text=nobody", 0)],
)
def test_the_fleet_is_filtered(control_plane, query, number):
    assert _sites_in(control_plane.client().get(f"/?{query}", headers=HTML).text) == number


def _sites_in(text):
    """Count the rows of the table of sites, which follows the list of problems."""
    return text.partition('id="sites"')[2].partition('id="history"')[0].count('<th scope="row">')


def test_the_fleet_page_starts_with_the_problems_regardless_of_the_filter(control_plane):
    text = control_plane.client().get("/?state=training", headers=HTML).text
    assert re.search(r"<h1>\d+ problems need attention</h1>", text)
    assert text.index('<h2 id="wrong-title"') < text.index('id="sites"') < text.index('id="history"')


def test_a_round_shows_dropout_reasons_and_each_metric_has_one_card(control_plane):
    text = control_plane.client().get("/runs/1", headers=HTML).text
    assert re.search(r"\d+ of 12 sites; .*failed: (disk is full|cuda out of memory|task hospital)", text)
    assert text.count("<dt>Loss</dt>") == 1


def test_a_flower_app_run_shows_no_round_count(control_plane):
    def set_rounds(done, wanted):
        with control_plane.store.write() as session:
            session.execute(update(Run).where(Run.number == 1).values(rounds_done=done, rounds_wanted=wanted))

    client = control_plane.client()
    before = client.get("/api/v1/runs/1").json()["row"]
    set_rounds(0, 0)
    try:
        for path in ("/runs", "/runs/1", "/compare?run=1&run=3"):
            assert not re.search(r"\b0\s*(<small>)?\s*of 0\b", client.get(path, headers=HTML).text), path
    finally:
        set_rounds(before["rounds_done"], before["rounds_wanted"])


def test_a_form_without_the_csrf_token_or_from_another_origin_changes_nothing(control_plane):
    browser = sign_in(control_plane, "eve")
    assert browser.post("/models/promote", data={"model": "1", "name": "eve", "csrf": "guessed"}).status_code == 403
    token = csrf_of(browser)
    foreign = browser.post(
        "/models/promote", data={"model": "1", "name": "eve", "csrf": token}, headers={"origin": "https://evil.example"}
    )
    assert foreign.status_code == 403
    assert "eve" not in [alias["name"] for alias in control_plane.client().get("/api/v1/aliases").json()]


def test_a_viewer_gets_no_buttons_and_cannot_post_changes(control_plane):
    browser = sign_in(control_plane, "vera", "viewer")
    assert "Yes, stop" not in browser.get("/runs/1").text
    assert browser.post("/runs/1/stop", data={"csrf": csrf_of(browser)}).status_code == 403
    assert browser.get("/audit").status_code == 403


def test_a_model_is_promoted_and_rolled_back(control_plane):
    browser = sign_in(control_plane, "olga")
    for model in (1, 2):
        form = open_form(browser, f"/models/{model}", "/models/promote")
        assert form.filled(name="candidate").send(browser).status_code == 303
    assert open_form(browser, "/models", "/models/roll-back", name="candidate").send(browser).status_code == 303
    moves = control_plane.client().get("/api/v1/aliases/candidate").json()
    assert [move["model"] for move in moves] == [1, 2, 1]
    assert {move["by"] for move in moves} == {"olga"}


def test_an_invalid_run_file_is_refused_and_the_form_keeps_its_values(control_plane):
    browser = sign_in(control_plane, "rosa")
    wrong = '[run]\nrounds = "many"\n'
    answer = open_form(browser, "/runs/new", "/runs/new").filled(file=wrong).send(browser)
    assert answer.status_code == 422
    assert "rounds" in answer.text
    assert "rounds = &#34;many&#34;" in answer.text


def test_a_run_of_another_project_is_not_found(control_plane):
    browser = sign_in(control_plane, "paul", "operator", ("default",))
    assert browser.get("/runs/1").status_code == 200
    there, nowhere = browser.get("/runs/2"), browser.get("/runs/77")
    assert (there.status_code, nowhere.status_code) == (404, 404)
    assert there.text.replace("no run 2", "") == nowhere.text.replace("no run 77", "")
    assert "20261125-digits-2" not in browser.get("/runs").text


def test_signing_out_ends_the_session(control_plane):
    browser = sign_in(control_plane, "otto")
    browser.post("/sign-out", data={"csrf": csrf_of(browser)})
    assert browser.get("/runs").headers["location"].startswith("/sign-in")


def test_the_page_of_an_invited_site_shows_how_to_join_with_the_safe_policy(control_plane, tmp_path):
    assert "fl site join" not in control_plane.client().get("/sites/clinic-0001", headers=HTML).text
    made = control_planes.create(tmp_path)
    web.install(made.app)
    made.actions.sites.invite(control_planes.OPERATOR, "berlin")
    page = made.client().get("/sites/berlin", headers=HTML).text
    made.store.close()
    assert "<code>fl site join @TOKEN_FILE</code>" in page


def test_text_from_a_site_is_escaped(control_plane):
    with control_plane.store.write() as session:
        session.add(Event(site=1, at_s=1.0, what="said", words="<script>alert(1)</script>"))
    text = control_plane.client().get("/sites/clinic-0001", headers=HTML).text
    assert "&lt;script&gt;alert(1)" in text
    assert "<script>alert" not in text


def test_probe_facts_are_formatted_and_empty_ones_omitted(control_plane):
    facts = {
        "memory_mib": 65536,
        "memory_limit_mib": None,
        "kubernetes": False,
        "gpu_problem": "",
        "oddity": [1],
        "cores": 8,
    }
    with control_plane.store.write() as session:
        session.get(Site, 2).report = SiteReport(facts=facts).to_json()
    text = control_plane.client().get("/sites/clinic-0002", headers=HTML).text
    assert "<dt>Memory</dt><dd>64.0 GiB</dd>" in text
    assert "<dt>Kubernetes</dt><dd>no</dd>" in text
    assert "<dt>Cores</dt><dd>8</dd>" in text
    assert not any(name in text.lower() for name in ("memory limit", "gpu problem", "oddity"))


def test_a_404_is_html_for_a_browser_and_problem_json_for_a_program(control_plane):
    page, problem = control_plane.client().get("/nowhere", headers=HTML), control_plane.client().get("/nowhere")
    assert (page.status_code, problem.status_code) == (404, 404)
    assert "<h1>Not found</h1>" in page.text
    assert problem.json()["detail"] == "not found"


def test_an_unavailable_store_gives_503_until_it_recovers(control_plane, monkeypatch):
    def down():
        raise StorageError("the store is unavailable", hint="retry")

    with monkeypatch.context() as broken:
        broken.setattr(control_plane.store, "read", down)
        answer = control_plane.client().get("/", headers=HTML)
        assert answer.status_code == 503
        assert "the store is unavailable" in answer.text
    assert control_plane.client().get("/", headers=HTML).status_code == 200


def test_the_first_page_of_a_thousand_sites_is_small(tmp_path):
    made = control_planes.create(tmp_path)
    web.install(made.app)
    seeds.fill(made.store, tmp_path / "home/models", time.time(), seeds.Size(sites=1000, rounds=3, cohort=100))
    answer = made.client().get("/", headers=HTML)
    made.store.close()
    assert _sites_in(answer.text) == 200
    assert len(answer.content) <= 200_000


def test_anonymous_view_allows_reads_but_no_changes(tmp_path):
    made = control_planes.create(tmp_path, access={"anonymous_view": True})
    web.install(made.app)
    seeds.fill(made.store, tmp_path / "home/models", time.time(), seeds.Size(sites=3, rounds=2, cohort=2))
    browser = made.client(token=None, follow_redirects=False)
    browser.headers.update(HTML)
    for path in ("/", "/runs", "/runs/1", "/models"):
        text = browser.get(path).text
        assert "Sign in" in text
        assert 'method="post"' not in text, path
    assert browser.post("/runs/1/stop", data={"csrf": ""}).status_code in (303, 401, 403)
    assert browser.get("/audit").headers.get("location", "").startswith("/sign-in")
    assert made.client().get("/api/v1/runs/1").json()["row"]["state"] == "running"
    made.store.close()
