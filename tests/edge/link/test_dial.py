"""Enrolment and the link against the real gateway, through real Squid and HAProxy."""

import asyncio
import contextlib
import dataclasses
import hashlib
import itertools
import random
import socket

import pytest

from edge.connection import diagnosis
from edge.connection.channel import Channel
from edge.enrolment import identity
from edge.home import Home
from edge.link.renewal import Renewal
from fl import cli
from fl.errors import ConfigError, UnreachableError
from fl.system.network import ports
from server.registry import enrolment
from server.registry.join_tokens import invite, reinvite
from tests.support import members
from tests.support.link.direct_centre import answer, id_of
from tests.support.link.file_centre import FileCentre
from tests.support.link.world import link, until, world
from tests.support.proxies import INSPECTION_CA, HAProxy, Squid, needs_haproxy, needs_squid

pytestmark = [needs_squid, needs_haproxy]

NAME, ALIAS, FIXED = "fl.example.test", "alias.example.test", "gateway.fedfleet"
"""The gateway's certificate lists the first and the last."""
HOSTS = {NAME: "127.0.0.1", ALIAS: "127.0.0.1"}
LOGIN = "clinic\\ada:p#a/s?s%41@w:ö[r] d&"
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = members.make_centre(tmp_path_factory.mktemp("centre") / "server", address=(f"{NAME}:443",))
    centre.refresh()
    with members.running_gateway(centre) as centre.port:
        yield centre


@pytest.fixture(scope="module")
def proxy():
    with Squid(HOSTS, login=LOGIN) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def inspector():
    with Squid(HOSTS, login=LOGIN, inspect=True, exempt=[NAME]) as proxy:
        yield proxy


@pytest.fixture
def home(tmp_path):
    return Home(tmp_path / "site")


@pytest.fixture
def login(tmp_path):
    (tmp_path / "login").write_text(LOGIN + " \r\n", encoding="utf-8-sig")  # as Notepad may save it
    (tmp_path / "login").chmod(0o600)
    return tmp_path / "login"


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(identity, "PAUSE_S", 0.0)
    monkeypatch.setattr(identity, "TRIES", 1)


def balancer(centre, *names):
    return HAProxy(dict.fromkeys(names, f"127.0.0.1:{centre.port}"))


def token_for(centre, address):
    return dataclasses.replace(invite(centre.enrolment, f"site-{next(NUMBERS)}"), gateways=(address,))


def join(centre, home, address, proxy="", login=None):
    identity.join(token_for(centre, address), home, say=[].append, proxy=proxy, proxy_credentials_file=login)


@contextlib.asynccontextmanager
async def connecting(home, **settings):
    """Run the link's channel until its first attempt has ended; yield it and its log."""
    log = []
    channel = Channel(home, dataclasses.replace(home.site(), **settings), on_message=log.append)
    task = asyncio.create_task(channel.run())
    try:
        await until(lambda: log, 60)
        yield channel, log
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def first_attempt(home, **settings):
    async def scenario():
        async with connecting(home, **settings) as (_, log):
            return log[0]

    return asyncio.run(scenario())


def failures(centre, home, address, proxy="", login=None):
    """Return the errors of enrolment and of an enrolled site's link on the same path."""
    with pytest.raises(UnreachableError) as caught:
        join(centre, home, address, proxy, login)
    assert not home.chain.exists()
    join(centre, home, f"127.0.0.1:{centre.port}")
    return caught.value.message, first_attempt(home, gateways=(address,), proxy=proxy, proxy_credentials_file=login)


def test_a_site_joins_connects_and_renews_through_a_proxy_and_an_sni_route(centre, proxy, home, login, monkeypatch):
    async def scenario():
        async with connecting(home) as (channel, _):
            first = channel.connection
            await Renewal(channel, on_message=print).renew()
            assert channel.connection not in (None, first)

    monkeypatch.setenv("no_proxy", ".example.test")
    monkeypatch.setattr(enrolment, "REISSUE_AFTER_S", -1.0)
    monkeypatch.chdir(login.parent)
    with balancer(centre, NAME) as front:
        token = token_for(centre, f"{NAME}:{front.port}").encode()
        options = ["--home", str(home.path), "--proxy", proxy.url, "--proxy-credentials-file", login.name]
        assert cli.run(["site", "join", token, *options]) == 0
        assert home.site().proxy_credentials_file == login
        assert "p#a" not in home.site_file.read_text()
        chain = home.chain.read_bytes()
        asyncio.run(scenario())
        assert home.chain.read_bytes() != chain
        assert front.server_names() == [NAME] * 3


def test_files_go_both_ways_through_a_proxy(tmp_path, proxy, login):
    content = random.Random(1).randbytes(3 << 20)
    digest = hashlib.sha256(content).hexdigest()

    async def scenario():
        centre = FileCentre(tmp_path / "files")
        keys = {"proxy": proxy.url, "proxy_credentials_file": str(login)}
        async with world(tmp_path, centre=centre, gateways=lambda port: [f"{NAME}:{port}"], **keys) as it:
            message = await centre.deliver_model(content)
            await until((it.home.files / digest).exists)
            await answer(it.home, message, content)
            await until(lambda: centre.came(id_of(message), content))
            assert (it.home.files / digest).read_bytes() == content

    asyncio.run(scenario())


@pytest.mark.parametrize("host", ["127.0.0.1", NAME, ALIAS])
def test_a_route_for_only_the_fixed_name_still_works(centre, proxy, home, login, host):
    with balancer(centre, FIXED) as front:
        join(centre, home, f"{host}:{front.port}", *(("", None) if host == "127.0.0.1" else (proxy.url, login)))
        assert first_attempt(home).startswith("connected to")
        assert front.server_names()[0] == (FIXED if host == "127.0.0.1" else host)


def test_a_name_that_the_certificate_lacks_falls_back_to_the_fixed_name(centre, proxy, home, login):
    async def scenario(front):
        async with connecting(home) as (channel, _):
            before = len(front.server_names())
            await channel.reconnect()
            assert front.server_names()[before:] == [FIXED]  # the name that worked is remembered

    with balancer(centre, ALIAS, FIXED) as front:
        join(centre, home, f"{ALIAS}:{front.port}", proxy.url, login)
        asyncio.run(scenario(front))


def test_a_routed_name_that_the_certificate_lacks_is_explained(centre, proxy, home, login):
    with balancer(centre, ALIAS) as front:
        for message in failures(centre, home, f"{ALIAS}:{front.port}", proxy.url, login):
            assert f"its certificate does not list {ALIAS}; ask the operator to add this name" in message


def test_a_load_balancer_without_a_route_is_explained(centre, home):
    with balancer(centre, NAME) as front:
        for message in failures(centre, home, f"localhost:{front.port}"):
            assert "TLS handshake failed (connection closed)" in message
            assert "server name (SNI) localhost" in message


def test_an_inspecting_proxy_is_named_and_not_trusted(centre, inspector, home, login):
    for message in failures(centre, home, f"{ALIAS}:{centre.port}", inspector.url, login):
        assert f'but by "CN={INSPECTION_CA},O=Example Hospital": the proxy {inspector.url} performs TLS' in message
        assert f"exempt {ALIAS} from inspection" in message
    assert {request.method for request in inspector.requests() if request.status == 200} == {"CONNECT"}


def test_the_status_of_a_running_site_names_the_inspecting_proxy(tmp_path, inspector, login):
    async def scenario():
        keys = {"proxy": inspector.url, "proxy_credentials_file": str(login)}
        async with world(tmp_path, start=False, gateways=lambda port: [f"{ALIAS}:{port}"], **keys) as it, link(it):
            await until(lambda: it.home.status.exists() and INSPECTION_CA in it.home.status.read_text())
            assert not it.centre.hellos

    asyncio.run(scenario())


def test_an_exemption_for_the_gateways_host_name_is_enough(centre, inspector, home, login):
    join(centre, home, f"{NAME}:{centre.port}", inspector.url, login)
    assert first_attempt(home).startswith(f"connected to {NAME}")


def test_a_missing_proxy_login_is_explained(centre, proxy, home):
    for message in failures(centre, home, f"{NAME}:{centre.port}", proxy.url):
        assert f"the proxy {proxy.url} requires authentication (HTTP 407)" in message


def test_a_wrong_proxy_password_is_explained_and_not_shown(centre, proxy, home, login, capfd):
    login.write_text("ada:not#this/one")
    for message in failures(centre, home, f"{NAME}:{centre.port}", proxy.url, login):
        assert f"the proxy {proxy.url} rejects the credentials in {login} (HTTP 407)" in message
        assert "this/one" not in message + capfd.readouterr().err


def test_a_destination_that_the_proxy_denies_is_explained(centre, proxy, home, login):
    for message in failures(centre, home, "unlisted.example.test:443", proxy.url, login):
        assert f"the proxy {proxy.url} denies the connection (HTTP 403)" in message


def test_a_gateway_that_is_down_behind_a_proxy_is_explained(centre, proxy, home, login):
    for message in failures(centre, home, f"{NAME}:{ports.free_port()}", proxy.url, login):
        assert f"the proxy {proxy.url} cannot reach the gateway (HTTP 503)" in message


def test_a_proxy_that_is_down_is_named(centre, home):
    url = f"http://127.0.0.1:{ports.free_port()}"
    for message in failures(centre, home, f"{NAME}:443", url):
        assert f"the proxy {url} is unreachable (connection refused)" in message


def test_a_proxy_that_hangs_is_named(centre, home, monkeypatch):
    monkeypatch.setattr(identity, "REPLY_TIMEOUT_S", 0.3)
    monkeypatch.setattr(diagnosis, "PROBE_S", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as hung, pytest.raises(UnreachableError, match="does not answer CONN"):
        join(centre, home, f"{NAME}:443", f"http://127.0.0.1:{hung.getsockname()[1]}")


def test_another_centre_is_not_mistaken_for_tls_inspection(centre, home, tmp_path):
    other = members.make_centre(tmp_path / "other")
    with pytest.raises(UnreachableError, match="this is another centre, or its CA was replaced"):
        join(other, home, f"127.0.0.1:{centre.port}")


@pytest.mark.parametrize(
    ("text", "mode", "url", "words"),
    [
        ("a:b", 0o644, "http://127.0.0.1:9", "open to other users"),
        ("password", 0o600, "http://127.0.0.1:9", "has no user:password"),
        ("a:b", 0o600, "", "but no proxy"),
    ],
)
def test_invalid_proxy_settings_are_refused_before_keys_are_made(centre, home, login, text, mode, url, words):
    login.write_text(text)
    login.chmod(mode)
    with pytest.raises(ConfigError, match=words):
        join(centre, home, f"{NAME}:443", url, login)
    assert not home.joining.exists()


def test_joining_again_keeps_the_proxy_and_the_owners_address_if_only_that_works(centre, proxy, home, login):
    join(centre, home, f"{ALIAS}:{centre.port}", proxy.url, login)
    before = home.site()
    token = dataclasses.replace(reinvite(centre.enrolment, before.id), gateways=("unlisted.example.test:443",))
    identity.join(token, home, say=[].append)
    assert home.site() == before
    assert first_attempt(home).startswith("connected to")
