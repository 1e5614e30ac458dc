"""The dashboard in Chromium, against a centre as ``fl server up`` runs it, with two sites that train."""

from __future__ import annotations

import re
import tomllib

import pytest
from playwright.sync_api import Browser, Page
from sqlalchemy import select, update

from fl.report import formatting
from server.actions.users import UserActions
from server.store import Store
from server.store.audit import Actor
from server.store.backends import VARIABLE
from server.store.tables import User, WebSession
from tests.support.browser import Watched, is_as_wide_as_the_screen, serious
from tests.support.real_centre import RealCentre

pytestmark = [pytest.mark.browser, pytest.mark.federation, pytest.mark.extended]

FILE = """\
secagg = false
[run]
name = "{name}"
rounds = {rounds}

[task]
name = "digits"
network = "mlp"

[round]
min_online = 2
quorum = 1.0

[evaluation]
sites_every = 1
"""
EXPECTED = re.compile(r"net::|status of 503")
"""Browser errors that are expected while the control plane or its store is unavailable."""

SECONDS = 1000.0
"""Playwright counts in milliseconds."""


BY = Actor(who="test", via="cli")


@pytest.fixture(scope="module")
def centre(tmp_path_factory, postgres):
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv(VARIABLE, postgres.database())
        made = RealCentre(tmp_path_factory.mktemp("centre"))
        yield made
        made.end()


@pytest.fixture(scope="module")
def store(centre):
    """The centre's store."""
    opened = centre.home.open_store()
    yield opened
    opened.close()


@pytest.fixture(scope="module")
def runs(centre):
    """Two completed runs with different settings, so that each test also passes on its own."""
    with centre.client() as client:
        names = [
            client.start_run(config=tomllib.loads(FILE.format(name=f"short-{rounds}", rounds=rounds)))
            for rounds in (2, 3)
        ]
        centre.wait(lambda: all(client.run(name).row.state == "completed" for name in names), "two runs")
    return names


def token_of(store: Store, name: str, role: str, projects: tuple[str, ...] = ("*",)) -> str:
    people = UserActions(store)
    people.add_user(BY, name, role, projects)
    return people.add_token(BY, name).secret


@pytest.fixture(scope="module")
def token(store):
    return token_of(store, "ada", "admin")


def sign_in(page: Page, token: str) -> None:
    page.goto("/runs")
    page.get_by_label("Access token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("button", name="Sign out").wait_for()  # the address alone is "/sign-in?to=/runs" before


@pytest.fixture(scope="module")
def cookies(chromium: Browser, centre, token):
    """The browser storage state of a signed-in user."""
    context = chromium.new_context(ignore_https_errors=True, base_url=centre.client().url)
    sign_in(context.new_page(), token)
    kept = context.storage_state()
    context.close()
    return kept


@pytest.fixture
def page(chromium: Browser, centre, cookies):
    """A signed-in page. A script error or a Content Security Policy violation fails the test."""
    context = chromium.new_context(ignore_https_errors=True, base_url=centre.client().url, storage_state=cookies)
    shown = context.new_page()
    watched = Watched(shown)
    yield shown
    context.close()
    assert [error for error in watched.errors if not EXPECTED.search(error)] == []


def start(page: Page, name: str, rounds: int) -> str:
    """Start a run through the form and return its name."""
    page.goto("/runs/new")
    page.get_by_label("Run file, TOML").fill(FILE.format(name=name, rounds=rounds))
    page.get_by_role("button", name="Check and start").click()
    page.wait_for_url(f"**/runs/*{name}*")
    return page.url.split("?")[0].rsplit("/", 1)[1]


def confirm(page: Page, verb: str) -> None:
    """Click an action and confirm it."""
    page.locator("summary", has_text=verb).first.click()
    page.get_by_role("button", name=f"Yes, {verb.lower()}").first.click()


def refresh_sooner(page: Page) -> None:
    """Make the periodic refresh, which shows the changes that have no event, ten times as frequent."""
    page.add_init_script("const every = setInterval; window.setInterval = (call, ms) => every(call, ms / 10)")


def wait_for_state(page: Page, state: str) -> None:
    page.locator("h1 .state", has_text=state).wait_for(timeout=240 * SECONDS)


def test_the_run_page_updates_live_and_stops_the_run(page, centre):
    name = start(page, "watched", 100_000)
    page.evaluate("window.stays = true")
    wait_for_state(page, "running")
    rows = page.locator("#rounds tbody tr", has_text=re.compile("2 of 2 sites(?!,| answered)"))
    rows.first.wait_for(timeout=240 * SECONDS)
    with centre.client() as client:
        done = client.run(name).row.rounds_done
        centre.wait(lambda: client.run(name).row.rounds_done > done, "a round")
        number = client.run(name).row.rounds_done
    page.wait_for_function(
        "number => Number(document.querySelector('#tiles dd').firstChild.textContent) >= number",
        arg=number,
        timeout=60 * SECONDS,
    )
    assert page.evaluate("window.stays")  # the page was not loaded again
    page.locator("#curves figure svg").first.wait_for()
    page.wait_for_function(
        "number => document.querySelector('#sites table')?.dataset.last >= number", arg=number, timeout=60 * SECONDS
    )
    assert page.locator("#sites .strip").count() == 2
    confirm(page, "Stop")
    wait_for_state(page, "stopped")
    assert page.get_by_text(f"fl run resume {name}").count() == 1


def test_the_fleets_history_updates_live_in_the_selected_range(page, centre, runs):
    refresh_sooner(page)
    page.goto("/")
    page.get_by_role("link", name="1h", exact=True).click()
    page.get_by_text("Show as a table").click()
    with centre.client() as client:
        name = client.start_run(config=tomllib.loads(FILE.format(name="history", rounds=2)))
        centre.wait(lambda: client.run(name).row.state == "completed", "the run")
        rounds = sum(run.rounds_done for run in client.runs())
    page.get_by_text(f"median of {formatting.count(rounds)} rounds").wait_for(timeout=120 * SECONDS)
    page.get_by_text("sites online on average").wait_for(timeout=120 * SECONDS)
    assert "one point per minute" in page.locator("#history-charts").inner_text()
    assert page.locator("#history-table tbody tr").first.is_visible()


def test_a_promotion_is_audited_with_its_user(page, runs):
    page.goto(f"/models?run={runs[0]}")
    page.locator("#models tbody th a").first.click()
    confirm(page, "Promote")
    page.get_by_text("production was set to model").wait_for()
    page.goto("/audit?verify=1")
    page.get_by_text(re.compile(r"Verified [\d,]+ rows")).wait_for()
    row = page.locator("tbody tr", has_text="production").first
    assert "ada" in row.inner_text()
    page.goto(f"/compare?run={runs[0]}&run={runs[1]}")
    page.get_by_text("Settings that differ").wait_for()
    with page.expect_download() as download:
        page.goto("/models/production")
        page.get_by_role("link", name="Download").first.click()
    assert download.value.suggested_filename.endswith(".safetensors")


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 1280])
def test_axe_finds_nothing_serious_and_nothing_is_wider_than_the_page(page, runs, scheme, width):
    page.set_viewport_size({"width": width, "height": 800})
    page.emulate_media(color_scheme=scheme)
    for path in (
        "/",
        "/?from=2000-01-01",
        "/sites/site-1",
        "/runs",
        f"/runs/{runs[0]}",
        f"/runs/{runs[0]}/log",
        "/runs/new",
        "/runs?sort=accuracy&value=best&state=finished",
        f"/runs/{runs[0]}/tags",
        "/compare",
        f"/compare?run={runs[0]}&run={runs[1]}",
        "/models",
        "/models/1",
        "/audit",
        "/flwr",
    ):
        assert page.goto(path).ok, path
        assert serious(page) == [], path
        assert is_as_wide_as_the_screen(page), path


def test_the_keyboard_reaches_everything(page, runs):
    page.goto("/")
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.textContent") == "Skip to the content"
    page.keyboard.press("Enter")
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.closest('main') !== null")
    page.goto(f"/runs/{runs[0]}")
    page.locator("#curves svg").first.focus()
    page.keyboard.press("ArrowLeft")
    assert page.locator("#tip").inner_text().startswith("round")


def site_link(page: Page):
    """Locate the site's link in the table, because the list of problems above it may also name the site."""
    return page.get_by_role("region", name="Table of sites").get_by_role("link", name="site-1")


def test_pages_work_without_scripts(chromium, centre, token):
    context = chromium.new_context(ignore_https_errors=True, base_url=centre.client().url, java_script_enabled=False)
    page = context.new_page()
    page.goto("/")
    page.get_by_label("Access token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    site_link(page).click()
    confirm(page, "Quarantine")
    page.locator("h1 .state", has_text="quarantined").wait_for()
    confirm(page, "Release")
    page.get_by_text("is released from quarantine").wait_for()
    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("Access token").wait_for()
    context.close()


def test_an_expired_session_redirects_to_sign_in_and_back(chromium, centre, store):
    context = chromium.new_context(ignore_https_errors=True, base_url=centre.client().url)
    page, token = context.new_page(), token_of(store, "vera", "viewer")

    def end_session():
        with store.write() as session:
            number = session.scalar(select(User.number).where(User.name == "vera"))
            session.execute(update(WebSession).where(WebSession.user == number).values(expires_s=1.0))

    sign_in(page, token)
    end_session()
    page.goto("/?text=site")
    page.get_by_label("Access token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("button", name="Sign out").wait_for()
    assert page.url.endswith("/?text=site")
    refresh_sooner(page)
    page.goto("/runs")
    end_session()
    page.get_by_label("Access token").wait_for(timeout=45 * SECONDS)  # an open page detects the expiry
    assert "/sign-in?to=" in page.url
    context.close()


def test_a_run_of_another_project_is_not_found(chromium, centre, runs, store):
    context = chromium.new_context(ignore_https_errors=True, base_url=centre.client().url)
    page = context.new_page()
    sign_in(page, token_of(store, "paul", "operator", ("hearts",)))
    page.get_by_text("No runs yet").wait_for()
    answers = {}
    for name in (runs[0], "other"):
        answer = page.goto(f"/runs/{name}")
        answers[name] = answer.status, page.locator("main").inner_text().replace(f"no run {name}", "")
    assert answers[runs[0]] == answers["other"]
    assert answers["other"][0] == 404
    assert page.goto("/audit").status == 403
    assert serious(page) == []
    context.close()


def test_a_store_outage_is_shown_until_it_ends(page, postgres, runs):
    refresh_sooner(page)
    page.goto("/")
    site_link(page).wait_for()
    postgres.stop()
    try:
        page.get_by_text("Service unavailable").wait_for(timeout=60 * SECONDS)
        assert site_link(page).is_visible()  # the last known content remains
        assert page.context.new_page().goto("/runs").status == 503
    finally:
        postgres.start()
    page.locator("#pulse").wait_for(state="hidden", timeout=60 * SECONDS)
    page.goto("/runs")
    page.get_by_role("link", name="short-2").first.wait_for()


def test_a_control_plane_crash_is_shown_until_it_restarts(page, centre):
    page.goto("/runs")
    assert centre.kill_part("server.control_plane")
    page.get_by_text(re.compile(r"Not updated since .* UTC")).wait_for(timeout=20 * SECONDS)
    page.locator("#pulse").wait_for(state="hidden", timeout=60 * SECONDS)
    with centre.client() as client:
        name = client.start_run(config=tomllib.loads(FILE.format(name="after-the-crash", rounds=1)))
    page.get_by_role("link", name=name).first.wait_for(timeout=60 * SECONDS)
