"""Releases on the dashboard's pages, their actions, and their metrics."""

import re

import pytest
from prometheus_client.parser import text_string_to_metric_families

from server import web
from server.api.release_metrics import MAX_NAMED_SITES
from server.web.releases import MAX_SITES
from tests.support import control_planes
from tests.support.forms import differences, open_form, post_current
from tests.support.releases import NORTH, Fleet

HOSTILE = "<script>alert(1)</script>"
FORM = {"name": "production", "project": "default", "version": "2"}


@pytest.fixture
def fleet(tmp_path):
    """Version 2 is in its canary phase. Berlin serves it and has drift, Oslo loads it, and Lyon is offline."""
    made = Fleet(tmp_path)
    web.install(made.control_plane.app)
    made.now_s -= 600
    made.roll_out()
    made.report("lyon", 1, "active", requests=7, errors=7, p95_ms=900, drift=("age",))
    made.wait(600, offline=["lyon"])
    made.release(2, canary=NORTH, soak_s=3600)
    made.report("berlin", 2, "active", requests=41_202, errors=3, p95_ms=3.0, drift=("crp", HOSTILE))
    made.report("oslo", 2, "loading", active=1)
    yield made
    made.store.close()


def token_of(fleet, role, projects=("*",)):
    fleet.control_plane.users.add_user(control_planes.OPERATOR, "ada", role, projects)
    return fleet.control_plane.users.add_token(control_planes.OPERATOR, "ada").secret


def sign_in(fleet, role, projects=("*",)):
    browser = fleet.control_plane.client(token=None)
    page = browser.post("/sign-in", data={"token": token_of(fleet, role, projects), "to": "/models"})
    return browser, re.search(r'name="csrf" value="([^"]+)"', page.text)[1]


def scrape(fleet):
    """Return the alias's samples, by name and the values of their further labels."""
    found = {}
    for family in text_string_to_metric_families(fleet.control_plane.client().get("/metrics").text):
        for name, labels, value, *_ in family.samples:
            if (labels.pop("project", ""), labels.pop("alias", "")) == ("default", "production"):
                found[name.removeprefix("fedfleet_"), *labels.values()] = value
    return found


def test_the_pages_show_what_runs_where_and_escape_a_sites_text(fleet):
    browser, _ = sign_in(fleet, "viewer")
    overview, models, berlin, lyon = (
        browser.get(path).text for path in ("/", "/models", "/sites/berlin", "/sites/lyon")
    )
    for page in (models, berlin):
        cells = re.findall(r"<td[^>]*>([^<]*)</td>", page.partition("v2 canary</td>")[2])[:5]
        assert cells[:4] == ["Serving", "41,202", "3", "3 ms"]
        assert cells[4].startswith("crp, &lt;script&gt;")
    assert '<span class="state l-warn">in its canary phase' in models  # a canary drifts
    for page in (models, lyon):
        assert "v1 (stale)</td><td>Offline since " in page
    assert "v2 is in its canary phase" in models
    assert 'href="/models#release-production"' in overview
    assert 'id="release-production"' in models
    assert HOSTILE not in overview + models + berlin
    assert "/releases/" not in models


def test_an_operator_continues_and_withdraws_a_release(fleet):
    browser, _ = sign_in(fleet, "operator", ["default"])
    withdraw = open_form(browser, "/models", "/releases/withdraw")
    other_tab = open_form(browser, "/models", "/releases/withdraw")
    assert browser.post("/releases/continue", data=FORM).status_code == 403
    page = open_form(browser, "/models", "/releases/continue").send(browser).text
    assert ("production v2 is rolling out" in page, "Continue v2" in page, "Withdraw v2" in page) == (True, False, True)
    assert fleet.versions() == {"berlin": 2, "oslo": 2, "lyon": 2}
    assert "production v2 is withdrawn" in withdraw.send(browser).text
    assert differences(other_tab.send(browser).text) == {"Current release": ("v2", "v1")}
    assert fleet.assigned("berlin") == (1, (2,))
    assert [(row.action, row.who) for row in fleet.audited()[-2:]] == [
        ("release.continue", "ada"),
        ("release.withdraw", "ada"),
    ]


@pytest.mark.parametrize(("role", "projects", "status"), [("viewer", ["*"], 403), ("operator", ["xray"], 404)])
def test_viewers_and_other_projects_cannot_change_a_rollout(fleet, role, projects, status):
    browser, csrf = sign_in(fleet, role, projects)
    for change in ("continue", "withdraw"):
        assert post_current(browser, f"/releases/{change}", csrf, FORM).status_code == status
    assert fleet.serving().releases[0].state == "canary"


def test_a_user_of_another_project_finds_no_trace_of_a_release(fleet):
    browser, _ = sign_in(fleet, "operator", ["xray"])
    for path in ("/", "/models", "/sites/berlin", "/api/v1/status", "/api/v1/sites", "/api/v1/sites/berlin"):
        page = browser.get(path)
        assert (page.status_code, re.findall("production|crp|41,?202", page.text)) == (200, []), path


def test_metrics_count_versions_and_problems_and_leave_out_stale_counters(fleet):
    found = scrape(fleet)
    assert found.pop(("release_state_seconds",)) >= 0
    assert {key: value for key, value in found.items() if value} == {
        ("release_version",): 2,
        ("release_state", "canary"): 1,
        ("serving_sites", "1"): 1,
        ("serving_sites", "2"): 1,
        ("serving_stale_sites",): 1,
        ("serving_problem_sites", "drift"): 1,
        ("serving_site_problem", "drift", "berlin"): 1,
        ("serving_requests",): 41_202,
        ("serving_errors",): 3,
        ("serving_worst_p95_seconds",): 0.003,
    }


def test_many_sites_with_invented_versions_keep_the_metrics_and_the_page_bounded(fleet):
    few = len(scrape(fleet))
    for number in range(100, 160):
        fleet.enrol(f"clinic-{number}", serving=False)
        fleet.report(f"clinic-{number}", number, "active", drift=(f"input-{number}",))
    found = scrape(fleet)
    assert (found["serving_sites", "other"], found["serving_problem_sites", "drift"]) == (60, 61)
    assert len(found) == few + MAX_NAMED_SITES
    page = fleet.control_plane.client().get("/models").text
    assert page.count('<a href="/sites/') == MAX_SITES
    assert "13 more: <code>fl model status production</code>" in page


@pytest.fixture
def address(fleet):
    with control_planes.served(fleet.control_plane) as url:
        yield url


@pytest.mark.extended
@pytest.mark.browser
def test_the_models_page_is_accessible_and_updates_live(fleet, address, chromium):
    from tests.support.browser import Watched, is_as_wide_as_the_screen, serious

    with chromium.new_context(base_url=address) as context:
        page = context.new_page()
        watched = Watched(page)
        page.goto("/sign-in?to=/models")
        page.get_by_label("Access token").fill(token_of(fleet, "operator"))
        page.get_by_role("button", name="Sign in").click()
        page.locator("summary", has_text="Continue v2").click()
        page.get_by_role("button", name="Yes, continue v2").click()
        page.get_by_text("production v2 is rolling out").wait_for()
        page.evaluate("window.stays = true")
        fleet.report("oslo", 2, "failed", active=1, reason="x" * 300)
        fleet.control_plane.live.publish("release", "production", project="default")
        page.get_by_role("cell", name="v2 failed: xxx").wait_for(timeout=20_000)  # before the periodic reload
        assert page.evaluate("window.stays")
        for path, width in (("/models", 1200), ("/models", 390), ("/sites/oslo", 390), ("/", 390)):
            page.set_viewport_size({"width": width, "height": 800})
            page.goto(path)
            assert (serious(page), is_as_wide_as_the_screen(page)) == ([], True), path
        assert watched.errors == []
