"""``make test-host`` over real SSH against the K3s and MicroK8s doubles, which start no pods, so it cannot pass."""

import base64
import os
import signal
import subprocess

import pytest
import yaml

from fl.system.processes import supervision
from tests.support.fleet import hosts, made
from tests.support.fleet.acceptance_run import HostTest
from tests.support.fleet.mirror import Mirror
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ssh,
    pytest.mark.extended,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(hosts.missing()), reason=hosts.missing()),
]

LOGIN = "ada:c0rrect#horse"


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with hosts.Net(tmp_path_factory.mktemp("net")) as net:
        yield net


@pytest.fixture
def host(net):
    return net.add(1)[0]


@pytest.fixture
def start(host, tmp_path_factory):
    folder = tmp_path_factory.mktemp("h")
    images = []
    for name, value in (("site", "image"), ("site-torch", "tasks.image")):
        made.image_archive(folder / f"{name}.tar", layers=[name.encode()])
        images.append({"reference": f"localhost/fl-{name}:1", "archive": f"{folder}/{name}.tar", "value": value})
    (folder / "extra.yaml").write_text(yaml.safe_dump({"images": images}))
    with Mirror() as mirror:
        env = {"FEDFLEET_CACHE": str(folder / "cache"), "FEDFLEET_SERVER_HOME": str(folder / "real-centre")}
        env["https_proxy"] = mirror.url.replace("://", f"://{LOGIN.replace('#', '%23')}@")
        env["no_proxy"] = "127.0.0.1,localhost"
        yield lambda **variables: HostTest(host, folder, mirror, env, BUNDLE_EXTRA=folder / "extra.yaml", **variables)
    assert not (folder / "real-centre").exists()


def check_ended_in_the_rollout(test, host, status):
    assert test.process.wait(900) != 0
    assert list(test.statuses.values()) == ["passed"] * 7 + [status] + ["not run"] * 4 + ["passed"] * 2, test.output
    assert test.report.startswith(f"# fedfleet host test: {status}\n")
    assert "Debian GNU/Linux 12" in test.report
    assert "its certificate is the centre's" in test.report, "the host reaches the centre through the tunnel"
    assert not test.leftovers()
    assert not host.state["active"]
    assert not host.file("/var/lib/fedfleet").exists()
    assert not host.file("/srv/sepsis").exists()


def secrets_of(test, host):
    """Return the run's join token, private keys and proxy login, and an access token of its centre."""
    (directory,) = test.folder.glob("fl-host-*")
    files = [host.net.key, directory / "keys/bundle", *directory.glob(".fedfleet/server/**/*")]
    keys = [path.read_text() for path in files if path.is_file() and b"PRIVATE KEY-----" in path.read_bytes()[:50]]
    assert len(keys) > 3
    join_token = host.file("/var/lib/doubles/secret").read_text().strip()
    add_user = [supervision.program("fl"), "server", "user", "add", "ada", "--role", "admin"]
    access_token = subprocess.run(add_user, cwd=directory, capture_output=True, text=True, check=True).stdout.strip()
    assert (join_token[:4], access_token[:3]) == ("fl1.", "fl_")
    encoded = [base64.b64encode(text.encode()).decode() for text in (LOGIN, join_token)]
    return [*keys, join_token, access_token, LOGIN.partition(":")[2], *encoded]


def test_ctrl_c_after_installing_k3s_leaves_a_report_without_the_secrets_in_the_hosts_logs(start, host):
    with start(DISTRO="k3s") as test:

        def is_released():
            assert test.process.poll() is None, test.output
            return any("upgrade" in words for words in host.recorded("helm"))

        wait_until(is_released, 900, tick_s=1)
        assert "k3s" in host.state["active"]
        assert test.report.startswith("# fedfleet host test: incomplete\n")
        secrets = secrets_of(test, host)
        host.file("/journal").write_text("".join(f"a careless program logs {secret}\n" for secret in secrets))
        host.file("/usr/local/bin/journalctl").write_text("#!/bin/sh\ncat /journal\n")
        os.killpg(test.process.pid, signal.SIGINT)
        check_ended_in_the_rollout(test, host, "interrupted")
    assert "a careless program logs [redacted]" in test.report
    for line in "\n".join(secrets).splitlines():
        assert len(line) < 8 or line[-30:] not in test.report + test.output


def test_a_release_that_fails_on_microk8s_is_reported_with_its_cause(start, host):
    host.nature(helm_fails=True, internet=False, first_boot=True)
    with start(DISTRO="microk8s") as test:
        check_ended_in_the_rollout(test, host, "failed")
    assert ["microk8s", "enable", "rbac"] in host.recorded()
    assert "context deadline exceeded" in test.report


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"YES": 0}, "nothing was changed"),
        ({"FINGERPRINT": ""}, "is not in your known_hosts"),
        ({"FINGERPRINT": "SHA256:" + "A" * 43}, "differs from FINGERPRINT"),
        ({}, "/srv/sepsis exists"),
    ],
)
def test_a_host_that_is_unconfirmed_or_in_use_is_left_alone(start, host, variables, cause):
    records = host.file("/srv/sepsis/patients.csv")
    records.parent.mkdir()
    records.write_text("the owner's")
    with start(DISTRO="k3s", **variables) as test:
        assert test.process.wait(300) != 0
    assert cause in test.report
    assert test.statuses["Start the centre"] == "not run"
    assert records.read_text() == "the owner's"
    assert ("Accepted publickey" in (host.folder / "log").read_text()) == (not variables)
