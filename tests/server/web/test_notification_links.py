"""The link in each of the centre's notifications leads through the sign-in to a page about its subject."""

import contextlib
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from server.notifications.conditions import Condition
from server.notifications.notifier import Notifier
from server.settings.notify import KINDS
from tests.server.notifications.test_notifier import to_webhook
from tests.server.web.test_every_form import Dashboard
from tests.support import control_planes
from tests.support.control_planes import OPERATOR
from tests.support.post import Webhook

pytestmark = [pytest.mark.browser, pytest.mark.extended]

TARGETS = {
    "run": ("paused", "paused"),
    "budget": ("oslo", "oslo"),
    "pipeline": ("default/suspended", "suspended"),
    "model": ("default/production", "Models"),
    "release": ("default/production", "Models"),
    "site": ("lyon", "attention"),
    "certificate": ("gateway", "attention"),
    "disk": ("state directory", "attention"),
    "centre": ("backup", "attention"),
}
"""A subject and a part of its page's heading, by the first part of a notification's kind."""


@pytest.fixture
def dashboard(tmp_path):
    made = Dashboard(tmp_path)
    yield made
    made.control_plane.store.close()


def received_links(dashboard, folder, public_url):
    """Notify a webhook of two real events, and of a condition of every kind."""
    with Webhook() as server:
        recipient = to_webhook(folder, server.url, about=list(KINDS))
        notifier = Notifier(dashboard.control_plane.store, [recipient], "fl.example.org", public_url=public_url)
        dashboard.actions.runs.stop(OPERATOR, "paused")
        dashboard.actions.pipelines.resume(OPERATOR, "suspended")
        dashboard.actions.pipelines.suspend(OPERATOR, "suspended")
        assert notifier.outbox.collect() == 2
        notifier.outbox.collect_conditions(
            Condition(
                kind=kind, subject=TARGETS[kind.split(".")[0]][0], since_s=time.time() - 1e5, summary="", action=""
            )
            for kind in KINDS
        )
        with ThreadPoolExecutor(1) as thread:  # Playwright has an event loop in this one
            thread.submit(notifier.deliver, recipient).result()
    bodies = [json.loads(body) for _, body in server.heard]
    assert {body["type"] for body in bodies} == set(KINDS)
    return {(body["type"].split(".")[0], body["data"].get("link")) for body in bodies}


def test_each_link_opens_its_page_after_the_sign_in(chromium, dashboard, tmp_path):
    token = dashboard.actions.users.add_token(OPERATOR, "ada").secret
    with control_planes.served(dashboard.control_plane) as url, contextlib.closing(chromium.new_context()) as context:
        page = context.new_page()
        for kind, link in sorted(received_links(dashboard, tmp_path, url)):
            context.clear_cookies()
            page.goto(link)
            page.get_by_label("Access token").fill(token)
            page.get_by_role("button", name="Sign in").click()
            page.get_by_role("button", name="Sign out").wait_for()
            assert page.url == link
            assert TARGETS[kind][1] in page.locator("h1").inner_text()
            page.goto("about:blank")


def test_a_centre_without_a_public_address_sends_no_link(dashboard, tmp_path):
    assert {link for _, link in received_links(dashboard, tmp_path, "")} == {None}
