"""Forms and single sign-on in Chromium, with real servers."""

import pytest
from sqlalchemy import update

from fl.system.network import ports
from server import web
from server.settings.access import OidcConfig
from server.store.tables import WebSession
from tests.server.web.test_every_form import DIGITS
from tests.server.web.test_every_form import dashboard as dashboard
from tests.support import control_planes, identity_provider
from tests.support.control_planes import OPERATOR

pytestmark = [pytest.mark.extended, pytest.mark.browser]


@pytest.fixture
def address(dashboard):
    with control_planes.served(dashboard.control_plane) as url:
        yield url


def sign_in(page, dashboard):
    page.get_by_label("Access token").fill(dashboard.token)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("button", name="Sign out").wait_for()


def check_layout(page):
    from tests.support.browser import is_as_wide_as_the_screen, serious

    for width in (390, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        assert (serious(page), is_as_wide_as_the_screen(page)) == ([], True), width


def test_a_double_click_starts_one_run_and_the_page_says_that_it_is_checked(dashboard, address, chromium):
    with chromium.new_context(base_url=address) as context:
        page = context.new_page()
        page.goto("/runs/new")
        sign_in(page, dashboard)
        page.get_by_label("Run file, TOML").fill(DIGITS)
        double_click = """async () => {
            const button = document.querySelector("main form > button");
            button.click();
            await new Promise((done) => setTimeout(done, 250));
            button.click();
            return [...document.querySelectorAll("main form [role=status]")].map((sign) => sign.textContent);
        }"""
        requests = []
        page.on("request", lambda request: requests.append(request.method))
        with dashboard.control_plane.store.write():  # neither request can finish
            assert page.evaluate(double_click) == ["Checking the run file…"]
        page.get_by_text("The run was submitted").wait_for()
    assert (requests.count("POST"), dashboard.changes()) == (2, ["run.start"])


@pytest.mark.parametrize("has_script", [True, False])
def test_a_run_file_outlasts_its_session_and_starts_only_when_sent_again(dashboard, address, chromium, has_script):
    with chromium.new_context(base_url=address, java_script_enabled=has_script) as context:
        page = context.new_page()
        page.goto("/runs/new")
        sign_in(page, dashboard)
        page.get_by_label("Run file, TOML").fill(DIGITS)
        page.get_by_label("Project").select_option("xray")
        dashboard.end_session()
        page.get_by_role("button", name="Check and start").click()
        page.get_by_text("Sign in to find the form as you left it").wait_for()
        sign_in(page, dashboard)
        assert [page.locator(f"[name={name}]").input_value() for name in ("file", "project")] == [DIGITS, "xray"]
        assert dashboard.changes() == []
        if has_script:
            check_layout(page)
        page.get_by_role("button", name="Check and start").click()
        page.get_by_text("of project xray").wait_for()
    assert dashboard.changes() == ["run.start"]


def test_a_live_update_keeps_restored_input(dashboard, address, chromium):
    with chromium.new_context(base_url=address) as context:
        page = context.new_page()
        page.goto("/admin/invitations")
        sign_in(page, dashboard)
        page.get_by_label("Site ID").fill("clinic")
        dashboard.end_session()
        page.get_by_role("button", name="Invite a new site").click()
        sign_in(page, dashboard)
        dashboard.actions.sites.invite(OPERATOR, "another")
        page.get_by_role("link", name="another").wait_for()
        assert page.get_by_label("Site ID").input_value() == "clinic"
        assert page.get_by_text("The form below is as you left it").is_visible()


def test_an_open_rollback_is_refused_after_the_alias_has_moved(dashboard, address, chromium):
    dashboard.actions.models.set_alias(OPERATOR, "production", 3)
    with chromium.new_context(base_url=address) as context:
        page = context.new_page()
        page.goto("/models")
        sign_in(page, dashboard)
        page.locator("summary", has_text="Roll back").click()
        dashboard.actions.models.roll_back_alias(OPERATOR, "production")
        page.locator("h3 a", has_text="model 2").wait_for()
        page.get_by_role("button", name="Yes, roll back").click()
        page.get_by_role("row", name="Alias production model 3 model 2").wait_for()
        check_layout(page)
        page.get_by_role("link", name="Open the page again").click()
        page.get_by_role("heading", name="Aliases").wait_for()
    assert dashboard.changes() == []


def test_a_page_that_the_back_button_restores_does_not_get_its_old_answer(dashboard, address, chromium):
    with chromium.new_context(base_url=address) as context:
        page = context.new_page()
        page.goto("/admin/users/bob")
        sign_in(page, dashboard)
        form = page.locator("form[action$='/disable']")
        send = "(form) => fetch(form.action, {method: 'POST', body: new URLSearchParams(new FormData(form))})"
        form.evaluate(send)
        dashboard.actions.users.enable_user(OPERATOR, "bob")
        page.evaluate(
            "dispatchEvent(new PageTransitionEvent('pageshow', {persisted: true}))"
        )  # Playwright has no cache
        form.evaluate(send)
    assert dashboard.changes().count("user.disable") == 2


@pytest.mark.download
@pytest.mark.skipif(bool(identity_provider.missing()), reason=identity_provider.missing())
def test_single_sign_on_leads_to_the_page_and_back_to_its_input(tmp_path, chromium):
    secret_file = tmp_path / "secret"
    secret_file.touch(0o600)
    secret_file.write_text(identity_provider.SECRET)
    port = ports.free_port()
    settings = {"client_id": identity_provider.CLIENT, "secret_file": secret_file, "roles": {"fl-admins": "admin"}}
    config = OidcConfig(issuer=f"http://127.0.0.1:{port}", **settings)
    control_plane = control_planes.create(tmp_path, oidc_config=config)
    web.install(control_plane.app)
    with control_planes.served(control_plane) as url:
        address = url.replace("127.0.0.1", "localhost")  # another site than the provider, for the cookies
        with (
            identity_provider.serving("dex", f"{address}/api/v1/oidc/callback", port=port),
            chromium.new_context(base_url=address) as context,
        ):
            page = context.new_page()
            page.goto("/runs/new")
            page.get_by_role("link", name=config.title).click()
            page.get_by_text("ada, admin").wait_for()
            page.get_by_label("Run file, TOML").fill(DIGITS)
            with control_plane.store.write() as session:
                session.execute(update(WebSession).values(expires_s=0))
            page.get_by_role("button", name="Check and start").click()
            page.get_by_role("link", name=config.title).click()
            assert page.get_by_label("Run file, TOML").input_value() == DIGITS
            assert control_plane.client().get("/api/v1/runs").json()["items"] == []
            page.get_by_role("button", name="Check and start").click()
            page.get_by_text("Submitted by ada").wait_for()
            page.get_by_role("button", name="Sign out").click()
            page.get_by_role("heading", name="Sign in").wait_for()
    control_plane.store.close()
