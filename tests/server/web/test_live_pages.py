"""A live page in Chromium equals a reloaded one, keeps the user's input, and says since when it is stale."""

import contextlib
import json
import re
import time
from pathlib import Path

import pytest
from playwright.sync_api import expect
from sqlalchemy import update

from fl.web.layout import when
from server import web
from server.store.tables import Metric, Run, Site
from tests.server.web.test_every_form import Dashboard
from tests.support import control_planes, live_pages
from tests.support.browser import Watched
from tests.support.control_planes import OPERATOR

pytestmark = [pytest.mark.browser, pytest.mark.extended]

TIMEOUT_MS = 60_000
PAGES = {
    "fleet.html": "/",
    "site.html": "/sites/oslo",
    "runs.html": "/runs",
    "run_frame.html": "/runs/running",
    "models.html": "/models",
    "model.html": "/models/3",
    "pipelines.html": "/pipelines",
    "pipeline.html": "/pipelines/default/busy",
    "execution.html": "/pipelines/default/busy/1",
    "admin_invitations.html": "/admin/invitations",
    "audit.html": "/audit",
}


class Centre(Dashboard):
    """The dashboard on a clock that only the test advances, so that two renderings have the same relative times."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self.now_s = time.time() + 1
        monkeypatch.setattr(time, "time", lambda: self.now_s)

    def set_run(self, name, **columns):
        with self.control_plane.store.write() as session:
            session.execute(update(Run).where(Run.name == name).values(changed_s=self.now_s, **columns))
        self.control_plane.live.publish("run", name, project="default")

    def add_run(self, name):
        with self.control_plane.store.write() as session:
            session.add(control_planes.a_run(name, project="eyes"))
        self.control_plane.live.publish("run", name, project="eyes")

    def change_everything(self):
        self.now_s += 600
        with self.control_plane.store.write() as session:
            number = session.query(Run.number).filter(Run.name == "running").scalar()
            session.add(control_planes.a_round(number, 1))
            session.add(control_planes.a_reply(number, 1, "oslo"))
            session.add(Metric(run=number, place="sites", name="accuracy", round=1, value=0.75))
        self.set_run("running", state="completed", finished_s=self.now_s, rounds_done=3, flower_run="91")
        self.add_run("newer")
        self.actions.run_tags.edit(OPERATOR, "running", add={"keep"}, note="<b>a note</b>")
        self.actions.sites.quarantine(OPERATOR, "oslo", "a test")
        self.actions.sites.invite(OPERATOR, "another")
        self.actions.models.set_alias(OPERATOR, "staging", 3)
        self.actions.pipelines.cancel(OPERATOR, "busy")
        self.actions.pipelines.suspend(OPERATOR, "busy")


@pytest.fixture
def centre(tmp_path, monkeypatch):
    made = Centre(tmp_path, monkeypatch)
    yield made
    made.control_plane.store.close()


@pytest.fixture
def page(chromium, centre):
    with (
        control_planes.served(centre.control_plane) as url,
        contextlib.closing(chromium.new_context(base_url=url)) as it,
    ):
        it.set_default_timeout(TIMEOUT_MS)
        shown = it.new_page()
        live_pages.sign_in(shown, centre.actions.users.add_token(OPERATOR, "ada").secret)
        watched = Watched(shown)
        yield shown
    assert [error for error in watched.errors if not re.search("net::|status of (401|409)", error)] == []


def open_live(page, path):
    """Open a page, and wait for the update that follows the opening of its event stream."""
    with page.expect_response(lambda response: response.request.resource_type == "fetch"):
        page.goto(path)
    page.evaluate("window.stays = true")


def test_each_live_template_has_a_page_in_this_file():
    templates = Path(web.__file__).with_name("templates").glob("*.html")
    live = {path.name for path in templates if re.search(r"block topics %}(?!{% endblock)", path.read_text())}
    assert live == PAGES.keys()


@pytest.mark.parametrize("path", PAGES.values())
def test_a_live_page_equals_a_reloaded_one(page, centre, path):
    open_live(page, path)
    before = live_pages.snapshot(page)
    centre.change_everything()
    live_pages.check_equals_reloaded(page)
    assert live_pages.snapshot(page) != before
    assert page.evaluate("window.stays")


def test_the_confirmation_goes_and_the_usage_follows_when_a_run_ends(page, centre):
    open_live(page, "/runs/running?said=The+run+is+in+the+queue.")
    page.locator("#used .tiles").wait_for()
    assert page.get_by_text("The run is in the queue.").is_visible()
    assert "GPU" not in page.locator("#used").inner_text()
    centre.change_everything()
    page.get_by_text("measured in 1 of 1 training").wait_for()
    assert page.get_by_text("The run is in the queue.").count() == 0
    assert page.url.endswith("/runs/running")


def test_ticks_text_and_focus_stay_while_the_list_changes(page, centre):
    open_live(page, "/runs?state=running")
    page.locator("[name=run][value=running]").check()
    page.locator("[name=text]").fill("half a wo")
    centre.add_run("newer")
    page.get_by_role("link", name="newer").wait_for()
    page.keyboard.type("rd")
    assert page.locator("[name=text]").input_value() == "half a word"
    assert [box.get_attribute("value") for box in page.locator("[name=run]:checked").all()] == ["running"]

    centre.set_run("running", state="completed", finished_s=centre.now_s)
    page.locator("tr[data-outdated] [value=running]").click()  # it has left the list, but was still ticked
    expect(page.locator("[name=run][value=running]")).to_have_count(0)


def test_an_open_form_keeps_the_state_that_it_assumed_and_says_that_it_is_outdated(page, centre):
    open_live(page, "/runs/paused")
    page.locator("summary", has_text="Resume").click()
    form = page.locator("form[action$='/resume']")
    centre.now_s += 60
    centre.set_run("paused", state="failed", reason="another cause")
    page.locator("h1 .state", has_text="failed").wait_for()
    assert form.get_attribute("data-outdated") == when(centre.now_s, seconds=True)
    assert json.loads(form.locator("[name=form_shown]").input_value())["State"] == "paused"
    form.get_by_role("button").click()
    page.get_by_role("heading", name="Nothing was done").wait_for()


def test_a_form_that_is_no_longer_offered_stays_until_it_is_closed(page, centre):
    open_live(page, "/sites/oslo")
    page.locator("summary", has_text="Quarantine").click()
    form = page.locator("form[action$='/quarantine']")
    form.locator("[name=reason]").fill("my reason")
    centre.actions.sites.quarantine(OPERATOR, "oslo", "somebody was faster")
    page.locator("h1 .state", has_text="quarantined").wait_for()
    assert form.get_attribute("data-outdated")
    assert form.locator("[name=reason]").input_value() == "my reason"
    page.locator("summary", has_text="Quarantine").click()
    live_pages.check_equals_reloaded(page)


def test_a_table_stays_sorted(page, centre):
    open_live(page, "/")
    page.get_by_role("button", name="site", exact=True).click()
    with centre.control_plane.store.write() as session:
        session.add(control_planes.a_site("milan"))
    centre.control_plane.live.publish("site", "milan")
    sites = page.locator("#sites tbody th")
    sites.filter(has_text="milan").wait_for()
    with centre.control_plane.store.read() as session:
        assert sites.all_inner_texts() == sorted((site.id for site in session.query(Site)), reverse=True)


def test_a_hanging_request_is_shown_and_then_repeated(page, centre):
    open_live(page, "/runs")
    updated = when(centre.now_s, seconds=True)
    hanging = []
    page.route("**/runs", lambda route: hanging.append(route))
    centre.now_s += 60
    centre.add_run("newer")
    page.get_by_text(f"Not updated since {updated}. The control plane does not respond.").wait_for()
    page.unroute("**/runs")
    assert hanging
    page.get_by_role("link", name="newer").wait_for()
    page.locator("#pulse").wait_for(state="hidden")


def test_input_survives_the_end_of_the_session_and_the_updates_after_the_sign_in(page, centre):
    open_live(page, "/runs/running")
    page.get_by_text("Add tags or a note").click()
    page.get_by_label("Note").fill("a long note")
    centre.end_session()
    centre.set_run("running", rounds_done=2)
    page.get_by_text("Your session has ended").wait_for()
    page.get_by_role("button", name="Save").click()
    page.get_by_label("Access token").fill(centre.actions.users.add_token(OPERATOR, "ada").secret)
    page.get_by_role("button", name="Sign in").click()
    page.locator("#restored").wait_for()
    centre.set_run("running", state="completed", finished_s=centre.now_s)
    page.locator("h1 .state", has_text="completed").wait_for()
    assert page.get_by_label("Note").input_value() == "a long note"
    assert page.locator("#restored").is_visible()
    assert page.locator("[data-outdated]").count() == 0
