"""A site returns after its certificate has expired, on a host and in a pod, against the real gateway."""

import asyncio
import dataclasses
import itertools
import shutil
import time

import pytest
import tomli_w

from edge.cluster.identity import enrol, save
from edge.connection.certificate import read_key
from edge.connection.channel import Channel
from edge.enrolment import identity
from edge.home import Home
from fl import cli
from fl.errors import ConfigError
from fl.link.identity import spki
from fl.privacy.ledger import FILE, Charge, Ledger
from fl.system.network import ports
from server.registry.join_tokens import invite, reinvite
from tests.edge.cluster.test_identity_in_a_secret import Kept
from tests.support import members
from tests.support.egress import send
from tests.support.link.world import until
from tests.support.proxies import Squid, needs_squid
from tests.support.site_backups import waits

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = members.make_centre(tmp_path_factory.mktemp("centre") / "server")
    centre.refresh()
    with members.running_gateway(centre) as centre.port:
        yield centre


class Pod:
    """A site's pod: its volume, its identity Secret and the chart's settings, which alone have the right address."""

    def __init__(self, centre, directory):
        self.centre, self.id = centre, f"site-{next(NUMBERS)}"
        self.home, self.secret, self._file = Home(directory / "site"), Kept(), directory / "settings.toml"
        self.settings = {"id": self.id, "gateways": [f"127.0.0.1:{centre.port}"], "proxy": ""}
        self.first_token = self.token(invite)

    def token(self, issue=reinvite):
        return members.at(issue(self.centre.enrolment, self.id), ports.free_port()).encode()

    def start(self, token, **options):
        """Run the init container, and return its log."""
        log = []
        self._file.write_text(tomli_w.dumps(self.settings))
        enrol(self.home, self.secret, token, self._file, say=log.append, **options)
        return "\n".join(log)

    def expire(self):
        public = spki(read_key(self.home.transport_key).public_key())
        issued = self.centre.enrolment.ca.issue_site(self.id, public, days=7, now_s=time.time() - 8 * 86_400)
        self.home.chain.write_bytes(issued.pem)
        save(self.home, self.secret)

    def keys(self):
        return self.home.node_key.read_bytes(), (self.home.secagg / "identity.key").read_bytes()

    def answers_charged(self):
        return Ledger(self.home.secagg / FILE).read().runs["digits"].answers

    def connect(self):
        """Return the first line of the link's log."""

        async def scenario():
            log = []
            task = asyncio.create_task(Channel(self.home, self.home.site(), on_message=log.append).run())
            await until(lambda: log, 60)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            return log[0]

        return asyncio.run(scenario())


@pytest.fixture
def pod(centre, tmp_path, monkeypatch):
    monkeypatch.setattr(identity, "PAUSE_S", 0.01)
    pod = Pod(centre, tmp_path)
    pod.start(pod.first_token)
    Ledger(pod.home.secagg / FILE).charge(Charge(run="digits", round=1, rho=0.1, answers=9, terms="", question=""))
    save(pod.home, pod.secret)
    return pod


def test_a_site_connects_after_the_kubelet_has_applied_another_fs_group(pod):
    for path in pod.home.path.rglob("*"):
        if not path.is_symlink():
            path.chmod(path.stat().st_mode | 0o660)
    assert "files private again" in pod.start(None)
    assert pod.connect().startswith("connected")


@needs_squid
def test_the_charts_proxy_and_addresses_apply_to_enrolment(centre, tmp_path):
    pod, login = Pod(centre, tmp_path), tmp_path / "login"
    login.write_text("ada:a#b")
    login.chmod(0o600)
    with Squid({"fl.example.test": "127.0.0.1"}, login="ada:a#b") as proxy:
        address = f"fl.example.test:{centre.port}"
        pod.settings |= {"gateways": [address], "proxy": proxy.url, "proxy_credentials_file": str(login)}
        pod.start(pod.first_token)
        assert pod.connect() == f"connected to {address} as {pod.id}"


def test_a_token_for_another_site_is_not_spent(centre, tmp_path):
    pod = Pod(centre, tmp_path)
    pod.settings["id"] = "lyon"
    with pytest.raises(ConfigError, match="the settings are for the site lyon"):
        pod.start(pod.first_token)
    pod.settings["id"] = pod.id
    assert "has joined" in pod.start(pod.first_token)


@pytest.mark.parametrize("keeps_volume", [True, False])
def test_a_new_token_brings_an_expired_site_back_with_its_keys_and_ledger(pod, keeps_volume):
    keys = pod.keys()
    pod.expire()
    assert "certificate expired on" in pod.connect()
    token = pod.token()
    for _ in range(2):  # the second start finds the used token still mounted
        if not keeps_volume:
            shutil.rmtree(pod.home.path)
        log = pod.start(token)
        assert pod.connect().startswith("connected to")
    assert log == "this site has joined before: its identity is in the Secret"
    assert (pod.keys(), pod.answers_charged()) == (keys, 1)
    assert pod.secret["chain.pem"] == pod.home.chain.read_bytes()
    assert pod.start(pod.first_token) == log


@pytest.mark.parametrize("is_centre_up", [True, False])
def test_the_old_token_of_a_site_from_an_earlier_release_does_no_harm(pod, is_centre_up):
    pod.home.used_tokens.unlink()  # earlier releases do not record their token
    save(pod.home, pod.secret)
    before, settings = dict(pod.secret), dict(pod.settings)
    if not is_centre_up:
        pod.settings["gateways"] = [f"127.0.0.1:{ports.free_port()}"]
    assert "the join token is not used" in pod.start(pod.first_token)
    pod.settings = settings
    assert "is single-use" in pod.start(pod.first_token)
    assert pod.secret == before
    assert pod.connect().startswith("connected to")


def test_an_expired_or_foreign_token_is_ignored(pod):
    before = dict(pod.secret)
    expired = reinvite(dataclasses.replace(pod.centre.enrolment, token_hours=-1.0), pod.id)
    assert "expired at" in pod.start(expired.encode())
    assert "the token is for stranger" in pod.start(invite(pod.centre.enrolment, "stranger").encode())
    assert pod.secret == before


@pytest.mark.parametrize("keeps_volume", [True, False])
def test_a_pod_that_is_killed_before_it_saves_the_new_certificate_resumes(pod, keeps_volume, monkeypatch):
    pod.expire()
    token, install = pod.token(), identity.install

    def install_and_die(*arguments):
        install(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(identity, "install", install_and_die)
        with pytest.raises(KeyboardInterrupt):
            pod.start(token)
    if not keeps_volume:
        shutil.rmtree(pod.home.path)
    pod.start(token)
    assert pod.connect().startswith("connected to")
    assert not any(name.startswith("joining") for name in pod.secret)


@pytest.mark.parametrize("cause", ["emptied", "revoked", "renamed"])
def test_a_new_identity_has_new_keys_and_the_same_ledger(pod, cause):
    keys = pod.keys()
    if cause == "emptied":
        pod.expire()
        pod.secret.clear()
    elif cause == "revoked":
        pod.centre.registry.revoke(pod.id, "key copied")
    else:
        pod.centre.registry.rename(pod.id, f"{pod.id}-new")
        pod.id = pod.settings["id"] = f"{pod.id}-new"
    pod.start(pod.token())
    assert not set(keys) & set(pod.keys())
    assert pod.answers_charged() == 1
    assert pod.connect().endswith(f" as {pod.id}")


def test_an_emptied_secret_without_a_new_token_is_refilled_only_with_a_valid_identity(pod):
    before = dict(pod.secret)
    pod.secret.clear()
    assert "using the identity on the volume" in pod.start(pod.first_token)
    assert pod.secret == before
    pod.expire()
    pod.secret.clear()
    with pytest.raises(ConfigError, match="has expired, and there is no new join token"):
        pod.start(pod.first_token)
    assert not pod.secret


def test_on_a_host_one_command_brings_a_running_site_back(pod):
    async def scenario():
        site = dataclasses.replace(pod.home.site(), longest_backoff_s=0.2)
        channel = Channel(pod.home, site, on_message=print)
        task = asyncio.create_task(channel.run())
        await until(lambda: "fl server site rejoin" in channel.refused)
        assert await asyncio.to_thread(cli.run, ["site", "join", token, "--home", str(pod.home.path)]) == 0
        await until(lambda: channel.connection is not None and not channel.refused)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    keys, token = pod.keys(), members.at(reinvite(pod.centre.enrolment, pod.id), pod.centre.port).encode()
    pod.expire()
    asyncio.run(scenario())
    assert (pod.keys(), pod.answers_charged()) == (keys, 1)


def test_a_pod_waits_for_its_owner_only_after_the_loss_of_its_volume(pod):
    send(pod.home)
    save(pod.home, pod.secret)
    pod.start(None)
    assert waits(pod.home, "") == ""
    shutil.rmtree(pod.home.path)
    pod.start(None)
    assert waits(pod.home) == "site_restored"
    assert cli.run(["site", "confirm", "--spent", "0", "--home", str(pod.home.path)]) == 0
    save(pod.home, pod.secret)
    pod.start(None)
    assert (waits(pod.home, ""), pod.answers_charged()) == ("", 1)
