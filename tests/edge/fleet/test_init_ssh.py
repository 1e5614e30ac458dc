"""``fl init fleet`` over real SSH, on isolated hosts."""

import contextlib
import json
import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from edge.fleet.centre import CentreCommand
from edge.fleet.config import Fleet
from edge.fleet.rollout.audit_reporter import AuditReporter
from edge.fleet.rollout.state import begin
from fl import __version__
from fl.config.yaml import read_yaml
from fl.system.network import ports
from fl.system.processes import supervision
from tests.support.fleet import hosts, made, mirror
from tests.support.sessions import Beside

pytestmark = [
    pytest.mark.ssh,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(hosts.missing()), reason=hosts.missing()),
    pytest.mark.extended,
]

CENTRE = "--centre=fl.example.org:8443"


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with hosts.Net(tmp_path_factory.mktemp("net")) as net:
        yield net


@pytest.fixture(autouse=True)
def home(net, tmp_path, monkeypatch):
    """An operator with a default key."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    Path(".ssh").mkdir()
    shutil.copy(net.key, ".ssh/id_ed25519")


def fl(*words, status=0, typed=""):
    done = subprocess.run([supervision.program("fl"), *words], input=typed, capture_output=True, text=True)
    assert done.returncode == status, done.stdout + done.stderr
    return done


def fingerprint(host):
    return hosts.run("ssh-keygen", "-lf", host.file("/etc/ssh/ssh_host_ed25519_key.pub")).stdout.split()[1]


def remember(*known):
    Path(".ssh/known_hosts").write_text("".join(host.known_hosts_line for host in known))
    hosts.run("ssh-keygen", "-Hf", ".ssh/known_hosts")


def fleet(file="fleet/fleet.yaml"):
    return Fleet.from_dict(read_yaml(Path(file)))


def test_there_is_no_login_before_the_key_is_confirmed_and_no_file_is_replaced(net):
    (host,) = net.add(1)
    init = ("init", "fleet", "--host", f"fleet@{host.address}")
    assert "--centre" in fl(*init, status=2).stderr
    fl("server", "init", "--address", "fl.example.org:8443", "--roster-key-here")
    remember(host)
    Path(".ssh/config").write_text("StrictHostKeyChecking no\n")  # so known_hosts proves nothing
    assert fingerprint(host) in fl(*init, status=2).stderr
    fl(*init, "--fingerprint", f"SHA256:{'A' * 43}", typed="y\n", status=3)
    assert "Accepted" not in (host.folder / "log").read_text()
    assert not Path("fleet").exists()

    assert "cd fleet\n  fl fleet bundle build bundle.yaml" in fl(*init, typed="y\n").stdout
    assert "Accepted" in (host.folder / "log").read_text()
    assert not host.file("/var/lib/fedfleet").exists()
    assert fleet().gateway.addresses == ("fl.example.org:8443",)
    assert fleet().centre.home == str(Path(".fedfleet/server").resolve())
    assert fleet().site(host.name).ssh.key_file == Path(".ssh/id_ed25519").resolve()
    assert Path("fleet/known_hosts").read_text().split() == host.known_hosts_line.split()[:3]
    key = Path("fleet/keys/bundle")
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    before = key.read_bytes()
    assert "already exists" in fl(*init, typed="y\n", status=2).stderr
    assert key.read_bytes() == before


def test_all_unusable_hosts_are_reported_together(net):
    good, off, changed, no_login, no_sudo, no_data = six = net.add(6)
    remember(*six)
    good.file("/srv/heart").mkdir()
    off.power_off()
    changed.new_key()
    changed.reboot()
    changed.wait()
    no_login.file("/home/fleet/.ssh/authorized_keys").unlink()
    no_sudo.file("/etc/sudoers.d/fleet").unlink()
    options = [f"--host=fleet@{host.address}" for host in six]
    output = fl("init", "fleet", CENTRE, "--dataset=heart=/srv/heart", *options, status=3).stderr
    lines = dict(line.split(": ", 1) for line in output.splitlines() if line.startswith(net.prefix))
    causes = {off: "refused", changed: "known_hosts", no_login: "denied", no_sudo: "sudo", no_data: "/srv/heart"}
    assert len(lines) == len(causes), output
    for host, cause in causes.items():
        assert cause in lines[host.address]
    assert not Path("fleet").exists()


def test_aliases_a_jump_host_ipv6_gpus_and_architectures_are_detected(net):
    bastion, gpu, arm = net.add(3)
    remember(bastion, gpu)
    shutil.copy(hosts.HERE / "doubles.py", gpu.file("/usr/local/bin/nvidia-smi"))
    gpu.file("/usr/local/bin/nvidia-smi").chmod(0o755)
    gpu.nature(gpus=2)
    arm.file("/usr/local/bin/uname").write_text('#!/bin/sh\n/bin/uname "$@" | sed s/x86_64/aarch64/\n')
    arm.file("/usr/local/bin/uname").chmod(0o755)
    hosts.run("ip", "address", "add", "fd23:3::1/64", "dev", net.bridge, "nodad")
    hosts.run("ip", "-n", arm.netns, "address", "add", "fd23:3::2/64", "dev", "eth0", "nodad")
    Path(".ssh/config").write_text(
        f"User fleet\nIdentityFile {net.key}\nUserKnownHostsFile {Path.cwd()}/.ssh/known_hosts\n"
        f"Host porto\nHostName {gpu.address}\nProxyJump gate\nHost gate\nHostName {bastion.address}\n"
    )
    Path("hosts.txt").write_text(f"porto\n[fd23:3::2]:22 {fingerprint(arm)}\n")
    result = json.loads(fl("init", "fleet", ".", CENTRE, "--hosts=hosts.txt", "--distro=microk8s", "--json").stdout)

    porto = fleet("fleet-amd64.yaml").site("porto")
    assert (porto.host, porto.ssh.jump, porto.ssh.key_file) == (gpu.address, f"fleet@{bastion.address}", net.key)
    assert (porto.gpu.count, porto.gpu.cuda) == (2, 12)
    assert fleet("fleet-arm64.yaml").site(arm.name).host == "fd23:3::2"
    assert read_yaml(Path("bundle-arm64.yaml")) == {
        "distro": "microk8s",
        "architecture": "arm64",
        "channel": "1.36/stable",
    }
    assert result["next_steps"][-1] == "fl fleet apply fleet-arm64.yaml"


def test_a_key_with_a_passphrase_is_left_to_the_agent(net):
    (host,) = net.add(1)
    remember(host)
    hosts.run("ssh-keygen", "-p", "-P", "", "-N", "a passphrase", "-f", ".ssh/id_ed25519")
    script = f"ssh-add {net.key} && {supervision.program('fl')} init fleet {CENTRE} --host fleet@{host.address}"
    done = hosts.run("ssh-agent", "sh", "-c", script, check=False)
    assert done.returncode == 0, done.stderr
    assert fleet().sites[0].ssh.key_file is None


def test_two_hundred_sites_do_not_overload_one_sshd(net):
    (host,) = net.add(1)
    remember(host)
    Path("hosts.txt").write_text("".join(f"site-{number}=fleet@{host.address}\n" for number in range(200)))
    fl("init", "fleet", CENTRE, "--hosts=hosts.txt")
    assert len(fleet().sites) == 200


@pytest.mark.parametrize("distro", ["k3s", "microk8s"])
def test_the_files_install_a_cluster_and_the_smoke_data_on_a_bare_host(net, monkeypatch, distro):
    """The images are tiny, and the rollout ends before the release, because the doubles run no pods."""
    (host,) = net.add(1)
    remember(host)
    init = (CENTRE, f"--host=fleet@{host.address}", f"--distro={distro}", "--json")
    build, apply = json.loads(fl("init", "fleet", ".", *init).stdout)["next_steps"]
    with Path("bundle.yaml").open("a") as file:
        file.write(f"images: {json.dumps(mirror.own_images(Path.cwd()))}\n")
    monkeypatch.setenv("FEDFLEET_CACHE", str(Path("cache").resolve()))
    with mirror.Mirror() as publishers:
        fl(*build.split()[1:], "--mirror", publishers.url)
    assert "there is no join token" in fl(*apply.split()[1:], "--without-centre", status=1).stderr
    table = host.file("/var/lib/fedfleet/smoke/points.csv")
    assert [stat.S_IMODE(path.stat().st_mode) for path in (table.parent, table)] == [0o755, 0o644]

    assert "--signing-key" in fl("init", "fleet", *init, status=3).stderr
    fl("init", "fleet", *init, "--signing-key=keys/bundle")
    assert fleet().sites[0].distro == distro
    fl("fleet", "remove", "fleet.yaml", "--yes")
    assert not host.file("/var/lib/fedfleet").exists()


def test_the_remembered_centre_gives_its_address_and_tokens_and_records_the_rollout(net, tmp_path, monkeypatch):
    (host,) = net.add(1)
    remember(host)
    monkeypatch.setenv("FEDFLEET_LOGIN_FILE", str(tmp_path / "login.json"))
    monkeypatch.setenv("PATH", str(Path(supervision.program("fl")).parent), prepend=os.pathsep)
    gateway, control = (f"127.0.0.1:{ports.free_port()}" for _ in range(2))
    fl("server", "init", "--address=fl.example.org:8443", f"--listen={gateway}", "--roster-key-here", "--home=centre")
    with Path("centre/server.toml").open("a") as file:
        file.write(f'\n[control]\nlisten = "{control}"\n')
    running = Beside("fl server up --home centre", tmp_path / "centre.log")
    try:
        running.until("listening on")
        login = fl("server", "user", "add", "ada", "--role=admin", "--login", "--home=centre").stdout
        fl("server", "login", f"https://{control}", typed=login)
        fl("init", "fleet", f"--host=fleet@{host.address}")
        assert (fleet().gateway.addresses, fleet().centre.home) == (("fl.example.org:8443",), None)

        centre = CentreCommand(fleet().centre)
        assert centre.version() == __version__
        assert "BEGIN CERTIFICATE" in centre.authorities()
        assert centre.join_token("berlin") != centre.join_token("berlin")
        assert list(centre.sites()) == ["berlin"]
        assert centre.open_rounds() == {}
        session = made.fake_fleet(tmp_path, {"berlin": {}})
        with contextlib.closing(AuditReporter(fleet().centre, pytest.fail)) as reporter:
            reporter.report(begin(session.fleet, session.wanted, force=False), "begin")
        assert "fleet.begin" in fl("server", "audit", "list", "--action=fleet", "--home=centre").stdout
    finally:
        running.end()
