"""A run's page in Chromium while one of three real sites is away from a secure training."""

import contextlib
import os

import pytest

from fl.system.processes.supervision import Restart
from server.actions.users import UserActions
from tests.support import live_pages
from tests.support.browser import Watched, is_as_wide_as_the_screen, serious
from tests.support.control_planes import OPERATOR
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

pytestmark = [pytest.mark.browser, pytest.mark.federation, pytest.mark.extended, pytest.mark.timeout(900)]

SITES = {"site-1", "site-2", "site-3"}
RUN_FILE = {"run": {"rounds": 100_000}, "task": {"name": "digits", "network": "mlp"}}


@pytest.fixture
def centre(tmp_path):
    centre = RealCentre(tmp_path, sites=3)
    try:
        centre.wait(lambda: online_nodes(centre.home) == SITES, "the sites")
        yield centre
    finally:
        centre.end()


@pytest.fixture
def page(chromium, centre):
    with contextlib.closing(centre.home.open_store()) as store:
        users = UserActions(store)
        users.add_user(OPERATOR, "ada", "operator", ("*",))
        token = users.add_token(OPERATOR, "ada").secret
    with centre.client() as client:
        context = chromium.new_context(ignore_https_errors=True, base_url=client.url)
    with contextlib.closing(context):
        context.set_default_timeout(240_000)
        shown = context.new_page()
        live_pages.sign_in(shown, token)
        watched = Watched(shown)
        yield shown
    assert [error for error in watched.errors if "net::" not in error] == []


def test_the_page_names_the_absent_site_and_follows_the_run_to_its_end(page, centre):
    with centre.client() as client:
        name = client.start_run(config=RUN_FILE)
        page.goto(f"/runs/{name}")
        centre.wait(lambda: client.run(name).row.rounds_done, "a round")
        assert client.run(name).is_secure
        argv = centre.sites.children["site-2"].argv
        centre.sites.stop("site-2", timeout_s=120)

        box = page.locator("#waiting")
        box.filter(has_text="it fails, and can be resumed").wait_for()
        assert client.run(name).row.state == "running"  # not only once it is suspended
        assert [link.get_attribute("href") for link in box.get_by_role("link").all()] == ["/sites/site-2"]
        assert "ask the owner of site-2 to check the site" in box.inner_text()
        assert "continues by itself" in box.inner_text()
        assert page.get_by_text("Finish without sites").count() == 0
        page.set_viewport_size({"width": 360, "height": 800})
        assert is_as_wide_as_the_screen(page)
        assert serious(page) == []

        rounds_done = client.run(name).row.rounds_done
        centre.sites.start("site-2", argv, env=os.environ, log=centre.folder / "site-2/site.log", restart=Restart())
        centre.wait(lambda: client.run(name).row.rounds_done > rounds_done, "a round with the site")
        box.wait_for(state="detached")
        client.change_run(name, "stop")
    page.locator("h1 .state", has_text="stopped").wait_for()
    live_pages.check_equals_reloaded(page, timeout_s=120)
