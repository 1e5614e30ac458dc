"""An owner follows a notification's link in Chromium, to a console with its own TLS or behind a reverse proxy."""

import concurrent.futures
import contextlib
import dataclasses
import json
import re

import pytest
import tomli_w

from edge.console import users
from edge.notify import events, wording
from edge.notify.notifier import Notifier
from edge.owner.approvals import store
from edge.site_file import ConsoleSettings
from fl.system.network.ports import free_port
from tests.support import console_seeds as seeds
from tests.support.browser import Watched, launched
from tests.support.owner_console import running
from tests.support.post import PASSWORD, SECRET, Certificate, Webhook, mail_server, secret_file
from tests.support.proxies import ReverseProxy, needs_haproxy

pytestmark = [pytest.mark.browser, pytest.mark.extended]

NAME = "console.localhost"
"""Chromium resolves it to loopback by itself."""


@pytest.fixture(scope="module")
def chromium():
    with launched() as browser:
        yield browser


@pytest.fixture
def home(tmp_path):
    return seeds.hospital(tmp_path)


@pytest.fixture(params=["tls", pytest.param("proxy", marks=needs_haproxy)])
def url(request, home, tmp_path):
    Certificate(tmp_path, NAME)
    pem = tmp_path / "server.pem"
    port = free_port(reserve=True)
    address = f"127.0.0.1:{port}"
    with contextlib.ExitStack() as stack:
        settings = {"tls_cert": pem, "tls_key": pem}
        if request.param == "proxy":
            port = stack.enter_context(ReverseProxy(address, pem)).port
            settings = {}
        url = f"https://{NAME}:{port}"
        stack.enter_context(running(home, address, url=url, **settings))
        yield url


@pytest.fixture
def page(chromium):
    with chromium.new_context(ignore_https_errors=True) as context:  # the test's CA is not in Chromium's store
        page = context.new_page()
        page.set_default_timeout(120_000)
        watched = Watched(page)
        yield page
        assert watched.errors == []


def notified_links(home, url):
    """Run the site's notifier once, and return the links in its mails and in its webhook's requests."""
    folder = home.path / "mail"
    folder.mkdir(exist_ok=True)
    certificate = Certificate(folder, "127.0.0.1")
    trust = {"ca_file": str(certificate.ca_file)}
    with mail_server(certificate) as (server, mails), Webhook(certificate=certificate) as receiver:
        email = {"to": ["dpo@example.org"], "sender": "site@example.org", "server": server, **trust}
        email |= {"user": "fedfleet", "password_file": secret_file(home.path, PASSWORD).name}
        webhook = {"url": receiver.url, "secret_file": secret_file(home.path, SECRET).name, **trust}
        tables = {"id": "berlin", "gateways": ["127.0.0.1:1"], "console": {"url": url}}
        home.site_file.write_text(tomli_w.dumps(tables | {"notify": {"email": email, "webhook": webhook}}))
        Notifier(home).poll()
    mailed = [re.search(r"https://\S+", mail.get_content())[0] for _, mail in mails]
    return mailed, [json.loads(body)["data"]["link"] for _, body in receiver.heard]


def click_in_web_mail(page, link):
    """Follow a link from another website, which decides whether the browser sends the session's cookie."""
    page.route(
        "https://mail.localhost/",
        lambda route: route.fulfill(content_type="text/html", body=f'<a href="{link}">Open</a>'),
    )
    page.goto("https://mail.localhost/")
    with page.expect_navigation():
        page.get_by_role("link").click()


def press(page, button):
    with page.expect_navigation():
        page.get_by_role("button", name=button, exact=True).click()


def sign_in(page, token):
    page.get_by_label("Access token").fill(token)
    press(page, "Sign in")


def test_an_owner_follows_a_link_decides_and_downloads(home, url, page):
    token = users.add(home, "Dana Weber")
    entry = seeds.submit_tutorial(home)
    with concurrent.futures.ThreadPoolExecutor() as pool:  # Playwright occupies this thread's event loop
        (mailed,), (posted,) = pool.submit(notified_links, home, url).result()
    click_in_web_mail(page, mailed)
    sign_in(page, token)
    assert page.url == f"{url}/studies/{entry.id}"
    (cookie,) = page.context.cookies()
    assert (cookie["name"].startswith("__Host-"), cookie["secure"], cookie["httpOnly"]) == (True, True, True)

    page.get_by_label("Last valid day").fill("2099-01-02")
    page.context.clear_cookies()
    press(page, "Approve")
    sign_in(page, token)
    assert page.get_by_label("Last valid day").input_value() == "2099-01-02"
    assert store.find(home, entry.id).decision is None
    press(page, "Approve")
    assert "Approved by Dana Weber" in page.inner_text("main")

    click_in_web_mail(page, posted)
    assert "approved until 2099-01-02" in page.inner_text("h1")
    with page.expect_download() as download:
        page.get_by_role("link", name="Download for printing").click()
    assert download.value.suggested_filename == f"berlin-review-{entry.id}.html"
    press(page, "Sign out")
    assert page.url == f"{url}/sign-in"


def test_the_link_of_every_kind_of_message_opens_a_page(home, url, page):
    entry = seeds.submit_tutorial(home)
    site = dataclasses.replace(home.site(), console=ConsoleSettings(url=url))
    links = {wording.compose_test(site, 0.0).link}
    for kind in events.SOURCES:
        event = events.Event("key", entry.id)
        links |= {wording.compose(site, kind, [event] * number, 0.0).link for number in (1, 2)}
    page.goto(url)
    sign_in(page, users.add(home, "Dana Weber"))
    for link in sorted(links):
        assert (page.goto(link).status, page.url) == (200, link)
