"""Every page of the console in Chromium. ``FEDFLEET_SCREENSHOTS`` names a directory that receives their screenshots."""

import itertools
import os
from pathlib import Path

import pytest

from edge.console import egress, users
from edge.owner import datasets
from edge.owner.approvals import decisions
from edge.owner.egress import site_pause
from fl.policy.loader import Policy, sign
from fl.protocol.study import Study
from fl.secagg.identity import Identity
from tests.support import console_seeds as seeds
from tests.support.approvals import task_bundle
from tests.support.browser import Watched, is_as_wide_as_the_screen, launched, serious, served
from tests.support.egress import charge, send_private

pytestmark = [pytest.mark.browser, pytest.mark.extended]


@pytest.fixture(scope="module")
def chromium():
    with launched() as browser:
        yield browser


@pytest.fixture
def home(tmp_path):
    return seeds.hospital(tmp_path)


@pytest.fixture
def page(home, chromium, monkeypatch):
    monkeypatch.setattr(egress, "WAIT_S", 600)
    with served(seeds.console_of(home)) as address, chromium.new_context(base_url=address) as context:
        page = context.new_page()
        page.set_default_timeout(120_000)
        watched = Watched(page)
        page.goto("/")
        sign_in(page, users.add(home, "Dana Weber"))
        yield page
        assert [url for url in watched.asked if not url.startswith((address, "data:"))] == []
        assert [error for error in watched.errors if "responded with a status" not in error] == []


def sign_in(page, token):
    page.get_by_label("Access token").fill(token)
    press(page, "Sign in")


def press(page, button):
    with page.expect_navigation():
        page.get_by_role("button", name=button, exact=True).click()


def check(page, name, path="", status=200):
    """Check a page at both widths and in both colour schemes, and return its text."""
    if path:
        assert page.goto(path).status == status, page.inner_text("body")
    page.evaluate("document.querySelectorAll('details').forEach(details => details.open = true)")
    for width, scheme in itertools.product((360, 1180), ("dark", "light")):
        variant = f"{name}-{width}-{scheme}"
        page.set_viewport_size({"width": width, "height": 700})
        page.emulate_media(color_scheme=scheme)
        if folder := os.environ.get("FEDFLEET_SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{variant}.png"), full_page=True)
        assert is_as_wide_as_the_screen(page), variant
        assert serious(page) == [], variant
    assert page.locator("img, script:not([src='/static/forms.js'])").count() == 0, name
    html = page.content()
    assert not any(text in html for text in ("\u202e", "\u2066", seeds.RECORD)), name
    return page.inner_text("main")


def test_a_study_from_its_review_to_its_revocation(home, page):
    entry = seeds.submit_tutorial(home)
    check(page, "studies", "/")
    check(page, "review", f"/studies/{entry.id}")
    page.get_by_label("Last valid day").fill("2099-01-01")
    press(page, "Approve")
    assert "Approved by Dana Weber" in check(page, "approved")
    for _ in range(3):
        seeds.reply(home, entry.id, entry.study, approval="owner")
    seeds.report_running(home, entry.study)
    for path in seeds.READ_ONLY_PAGES:
        check(page, path[1:], path)
    page.get_by_role("combobox").select_option(entry.id)
    press(page, "Show")
    for link in ("Download the report", "Download the entries"):
        with page.expect_download() as download:
            page.get_by_role("link", name=link).click()
        assert entry.scope.purpose in download.value.path().read_text()
    page.goto("/activity")
    page.get_by_role("link", name=entry.id).click()
    press(page, "Revoke")
    assert "Revoked by Dana Weber" in check(page, "revoked")


def test_markup_and_bidirectional_characters_stay_text(home, page):
    markup = seeds.MARKUP

    def submit_code(source):
        bundle = task_bundle({"mine.py": source.encode()})
        return seeds.submit(home, task={"name": "mine:Task", markup: markup}, bundle=bundle, **seeds.CLAIMS)

    decisions.approve(home, Policy.from_file(home.policy), submit_code("rate = 1\n"), "2099-01-01", accept_risk=True)
    code = submit_code(f"rate = 2  # </code></pre>{markup}\n")
    task = {"name": "glm", "target": markup, "columns": ["approach"], "categories": {"approach": ["open", markup]}}
    analysis = seeds.submit(home, task=task, **seeds.CLAIMS)
    seeds.add_markup(home)
    charge(home, run=markup)
    paths = {"studies": "/", "code": f"/studies/{code.id}", "analysis": f"/studies/{analysis.id}"}
    paths |= {"decision": f"/studies/{code.id}/decision", "activity": "/activity"}
    for name, path in (paths | {"privacy": "/privacy", "egress": "/egress"}).items():
        assert "<img src=x" in check(page, f"markup-{name}", path)


def test_a_rejected_script_returns_and_its_hold_is_lifted(home, page):
    policy = Policy.from_file(home.policy)
    approved = seeds.submit(home, **seeds.script_request(seeds.SCRIPT), purpose="Predict complications")
    decisions.approve(home, policy, approved, "2099-01-01", accept_risk=True)
    rejected = seeds.submit(home, **seeds.script_request(seeds.LEAKING_SCRIPT), purpose="Debug the model")
    page.goto(f"/studies/{rejected.id}")
    page.get_by_label("Reason").fill("It prints the records")
    with page.expect_navigation():
        page.get_by_role("button", name="Reject").dblclick()
    assert "Rejected by Dana Weber" in check(page, "rejected")
    edited = seeds.script_request(seeds.LEAKING_SCRIPT + "# tidied \U0001f469\u200d\u2695\ufe0f\n")
    returned = seeds.submit(home, **edited, purpose="Debug the new model")
    text = check(page, "returned", f"/studies/{returned.id}")
    assert "It prints the records" in page.locator("section.review").first.inner_text()
    assert "\U0001f469\u200d\u2695\ufe0f" in text
    assert "__main__" not in text.partition("Custom code\n")[0]
    copy = seeds.submit(home, **seeds.script_request(seeds.LEAKING_SCRIPT), purpose="Something else")
    text = check(page, "held", f"/studies/{copy.id}/decision")
    assert "code that the policy does not list" in text
    assert "on hold" in text
    page.get_by_role("link", name=f"study {rejected.id}").click()
    press(page, "Lift the hold")
    assert "The hold on related studies was lifted" in check(page, "lifted")
    assert "code that the policy does not list" in page.inner_text("#related")
    assert "on hold" not in page.inner_text("#related")
    check(page, "reasons", "/")


def test_a_pause_after_the_session_has_ended_and_from_an_outdated_page(home, page):
    entry = seeds.submit_tutorial(home)
    page.goto("/activity")
    page.context.clear_cookies()
    press(page, "Pause the site")
    sign_in(page, users.add(home, "Ola"))
    assert "Your session had ended" in check(page, "restored")
    assert site_pause.since_s(home) is None
    press(page, "Pause the site")
    assert "This site is paused" in check(page, "paused-activity")
    assert "This site is paused" in check(page, "paused-studies", "/")
    page.goto(f"/studies/{entry.id}/decision")
    decisions.reject(home, Policy.from_file(home.policy), entry, "no ethics vote", by="Kari")
    page.get_by_label("Reason").fill("mine")
    press(page, "Reject")
    assert "Rejected by Kari" in check(page, "stale")


def test_a_slow_download_ends_on_a_page_that_keeps_the_filter(home, page, monkeypatch):
    seeds.reply(home, "aa11", Study(purpose="First question"))
    page.context.clear_cookies()
    page.goto("/egress?since=2026-01-01&until=2999-01-01&study=aa11")
    sign_in(page, users.add(home, "Aud", read_only=True))
    monkeypatch.setattr(egress, "WAIT_S", 0)
    with page.expect_download() as download:
        page.get_by_role("link", name="Download the report").click()
    assert download.value.suggested_filename == "berlin-report-2026-01-01-to-2999-01-01-study-aa11.html"
    assert "The report is ready" in check(page, "ready")
    monkeypatch.setattr(egress, "WAIT_S", 600)
    page.get_by_role("link", name="Back to What left").click()
    assert page.get_by_label("First day").input_value() == "2026-01-01"
    assert page.get_by_role("combobox").input_value() == "aa11"


def test_a_site_that_requires_signatures(home, page):
    entry = seeds.submit(home, task={"name": "glm", "target": "died", "columns": ["age"]})
    owner = Identity.from_seed("owner", bytes(32))
    sign(home.policy, owner.key)
    datasets.sign(home.datasets, owner.key)
    home.keys.mkdir()
    (home.keys / "policy.pub").write_text(owner.public.hex())
    assert "fl site study approve" in check(page, "signed", f"/studies/{entry.id}")
    page.goto("/policy")
    assert "accepts only signed ones" in page.inner_text("main")


def test_empty_pages_and_errors(home, page):
    home.datasets.unlink()
    for path in ("/", "/activity", "/datasets", "/egress"):
        check(page, f"empty-{path[1:] or 'studies'}", path)
    check(page, "not-found", "/studies/0", 404)
    check(page, "invalid-period", "/egress?since=2026-02-02&until=2026-02-01", 400)
    home.policy.write_text("")
    check(page, "invalid-policy", "/policy", 503)
    press(page, "Sign out")
    sign_in(page, "wrong")
    assert "not valid" in check(page, "sign-in")


def test_a_budget_and_a_broken_log_that_takes_long_to_check(home, page, monkeypatch):
    home.policy.write_text("version = 3\n[privacy]\nrequired = true\nepsilon = 4.0\n")
    send_private(home, 20)
    assert "The guarantee holds" in check(page, "budget", "/privacy")
    seeds.remove_last_entry(home)
    monkeypatch.setattr(egress, "WAIT_S", 0)
    waiting = page.request.get("/egress?since=").text()
    page.route("**/waiting", lambda route: route.fulfill(body=waiting, content_type="text/html"))  # without a reload
    assert "Checking the log" in check(page, "waiting", "/waiting")
    assert page.goto("/egress").status == 202
    page.get_by_text("Do not rely on these figures").wait_for()
    page.wait_for_load_state()
    check(page, "broken-log")
