"""An owner follows an invitation, and the container trains with a site on a host and one with task pods."""

import contextlib
import dataclasses
import hashlib
import json
import os
import re
import shutil
import socket
import ssl
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import tomli_w

from fl.journal.event_log import load_state
from server.local import shards
from tests.fl.workflows.test_training import final_model
from tests.support import engines, old_release, owner_console, pages
from tests.support.cluster import built
from tests.support.cluster.kube import ROOT
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

pytestmark = [
    pytest.mark.federation,
    pytest.mark.extended,
    pytest.mark.cold,  # a fork server is in another network namespace
    pytest.mark.skipif(not engines.IS_AVAILABLE, reason=f"needs root and {engines.PROGRAMS}"),
]

IN_CONTAINER, ON_HOST, IN_PODS = SITES = ("site-1", "site-2", "site-3")
NEW, OLD = "localhost/fl-site-torch:new", "localhost/fl-site-torch:old"
STATE = "/var/lib/fedfleet"
READ_STATUS = f"exec -T fedfleet cat {STATE}/status.json"
DATA_GROUP = 2000
TASK = """
import os, time
import fl, torch
from fl.tasks.builtin.digits import Digits

class Interrupted(Digits):
    def model(self):
        model = super().model()
        for parameter in model.parameters():
            parameter.data.zero_()
        return model

    def fit(self, model, data, training, seed):
        site = fl.tasks.current_site()
        if "FEDFLEET_COMPOSE" in os.environ:
            torch.ones(32 << 20).share_memory_()  # twice an engine's default for /dev/shm
            (site.work_dir / f"round-{site.round}").touch()
            if site.round == 2 and not (site.work_dir / "interrupted").exists():
                (site.work_dir / "interrupted").touch()
                time.sleep(600)
            assert (site.work_dir / "round-1").exists()
        for parameter in model.parameters():
            parameter.data += 0.01 * int(site.id[-1])
        return {"loss": 1.0}
"""


def documented(language, kind):
    """Return the commands of the guide's first block in a language, for this site and engine."""
    text = pages.fences("docs/how-to/run-a-site-in-a-container.md", language)[0].replace("clinic-7", IN_CONTAINER)
    if kind == "podman":
        text = text.replace("docker compose", "podman-compose").replace("docker", "podman")
    return text.splitlines()


class Centre(RealCentre):
    def initialise(self, config):
        addresses = (f"{engines.HOST}:8443",)
        gateway = dataclasses.replace(config.gateway, listen=addresses)
        super().initialise(dataclasses.replace(config, addresses=addresses, gateway=gateway))


class Owner:
    """Types commands in the invitation's directory."""

    def __init__(self, folder, engine):
        self.folder = folder
        self.engine = engine
        self.kind = engine.program
        self.compose = engine.compose

    def type(self, line):
        done = self.engine.type(line, cwd=self.folder, env={"https_proxy": "http://owner:hunter2@127.0.0.1:1"})
        print(f"$ {line}", done.stdout[:1500] + done.stderr[-1500:], sep="\n")
        return done

    def run(self, line):
        done = self.type(line)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def exec(self, line):
        return self.run(f"{self.compose} exec -T fedfleet {line}")

    def step(self, number):
        """Return the commands of one of the README's steps."""
        text = re.search(rf"(?ms)^{number}\. .*?\n\n", (self.folder / "README.txt").read_text())[0]
        return re.findall(r"(?m)^    (\S.*)", text)

    def edit(self, name, old, new):
        text, count = re.subn(old, new, (self.folder / name).read_text())
        assert count, old
        (self.folder / name).write_text(text)

    def container(self):
        (container,) = self.run(f"{self.kind} ps -aq --filter label=com.docker.compose.service=fedfleet").split()
        return json.loads(self.run(f"{self.kind} inspect {container}"))[0]

    def is_healthy(self):
        return self.engine.is_healthy(self.container()["Id"])


@pytest.fixture(scope="module")
def archives(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    built.make("site-torch")
    old_release.install(folder / "old", "f28274a1")
    built.with_sources("site-torch", next(folder.glob("old/lib/*/site-packages")), folder / "old.tar")
    yield {NEW: built.TESTED / "site-torch.tar", OLD: folder / "old.tar"}
    (folder / "old.tar").unlink()


@pytest.fixture(scope="module", params=["docker", "podman"])
def engine(request, archives):
    with engines.engine(request.param) as engine:
        for name, archive in archives.items():
            engine.load_image(archive, name)
        yield engine


@pytest.fixture
def centre(engine, tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(contextlib.closing(LocalPods(tmp_path / "pods")))
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        centre = Centre(tmp_path, sites=0)
        stack.callback(centre.end)
        directories = [tmp_path / site / "data" for site in SITES]
        for directory in directories:
            directory.mkdir(parents=True)
        shards.write(shards.ShardsConfig(task="digits"), directories)
        centre.start_site(ON_HOST, work_mib=10)
        centre.start_site(IN_PODS, work_mib=10, pods=pods.config_for(tmp_path / IN_PODS))
        yield centre


@pytest.fixture
def owner(centre, engine, tmp_path):
    (tmp_path / "fl-site-images.yaml").write_text("tasks: {image: {repository: localhost/fl-site-torch, tag: new}}")
    (invite,) = documented("", engine.program)
    done = fl(*invite.split()[1:], home=centre.home.path, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    owner = Owner(tmp_path / f"invitation-{IN_CONTAINER}", engine)
    yield owner
    owner.type(f"{owner.compose} logs --tail=10")
    owner.run(f"{owner.compose} down --volumes")
    owner.run(f"{owner.kind} volume rm fedfleet-{IN_CONTAINER}-state")  # which fails if "down" has deleted it


def test_an_owner_installs_recreates_and_downgrades_a_site(owner, centre):
    install(owner, centre)
    check_confinement(owner)
    check_console(owner)
    train_through_a_new_container(owner, centre)
    go_back_and_upgrade(owner, centre)


def test_each_kind_of_custom_code_is_confined_in_a_container(engine, tmp_path):
    """Runs the tests of a host with the engine's own seccomp profile, the image's user, and no capabilities."""
    mounts = " ".join(f"-v {path}:{path}:ro" for path in {ROOT, sys.prefix, sys.base_prefix})
    options = "--rm --cap-drop ALL --security-opt no-new-privileges --read-only --tmpfs /tmp:exec --network none"
    (tmp_path / "root").mkdir()
    options += f" -v {tmp_path}/root:/root"  # which may contain the interpreter, and is private in the image
    tests = "tests/edge/runner/executors/warm/test_confinement.py"
    tests += " -k 'forbidden or copies or connection or grants or temporary_files'"
    command = f"--entrypoint {sys.executable} {NEW} -m pytest -q -p no:cacheprovider {tests}"
    done = engine.type(f"{engine.program} run {options} {mounts} -w {ROOT} {command}", cwd=tmp_path)
    assert re.search(r"\b15 passed", done.stdout), done.stdout[-5000:] + done.stderr[-2000:]


def test_a_site_waits_for_late_shares_and_refuses_a_writable_one(owner, centre):
    """The data is a directory inside one share, and has a second share below it."""
    host = centre.folder / "host"
    source = host / "mnt/study"
    shutil.copytree(centre.folder / IN_CONTAINER / "data", host / "first/study")
    for directory in ("mnt", "first/study/share", "second"):
        (host / directory).mkdir()
    (host / "second/notes.txt").write_text("a record")
    (host / "second").chmod(0o777)
    mount_first = f"mount --bind {host}/first {host}/mnt"
    mount_second = f"mount --bind {host}/second {source}/share"
    owner.run(f"{mount_first} && {mount_second}")
    owner.edit("compose.yaml", "/srv/fedfleet-data", str(source))
    owner.edit("compose.yaml", r"#(cpu_quota|cpus): 2", r"\1: 200")  # more CPUs than the host has
    for line in (*owner.step(2), *owner.step(3)):
        owner.run(line)

    add_dataset, conformance, _ = owner.step(4)
    refusal = owner.type(add_dataset)
    assert "the mount /data/share below /data is writable" in refusal.stdout + refusal.stderr
    entry = r"(?s)      - type: bind\n.*?\n(?=\n)"
    owner.edit("compose.yaml", entry, lambda it: it[0] + re.sub(r"(?m)^( +(source|target): .*)", r"\1/share", it[0]))
    owner.run(f"{owner.compose} up -d")
    owner.run(add_dataset)
    assert "Read-only" in owner.type(f"{owner.compose} exec -T fedfleet rm /data/share/notes.txt").stderr
    assert "a task can open" in owner.run(conformance)
    centre.wait(owner.is_healthy, "the health check", timeout_s=90)

    owner.engine.stop()
    owner.run(f"umount --recursive {host}/mnt")
    owner.engine.start()
    if owner.kind == "podman":  # systemd repeats the unit's command until it succeeds
        (start,) = re.findall("ExecStart=(.*)", next(owner.folder.glob("*.service")).read_text())
        assert owner.type(start).returncode != 0
        owner.run(f"{mount_first} && {start}")
    else:
        wait_for_data(owner, centre, "/data has no files")
        owner.run(mount_first)
    wait_for_data(owner, centre, "/data/share had files")
    journal = start_run(centre, "digits")
    centre.wait(lambda: "data is not mounted" in owner.type(f"{owner.compose} {READ_STATUS}").stdout, "the refusal")
    assert not load_state(journal).ended
    owner.run(mount_second)
    finish(centre, journal)
    centre.wait(owner.is_healthy, "the health check", timeout_s=90)


def wait_for_data(owner, centre, cause):
    def is_waiting():
        status = json.loads(owner.type(f"{owner.compose} {READ_STATUS}").stdout or "{}")
        return cause in status.get("waits_for", "")

    centre.wait(is_waiting, cause, timeout_s=240)
    assert not owner.is_healthy()


def install(owner, centre):
    data = centre.folder / IN_CONTAINER / "data"
    for path in (data, *data.rglob("*")):
        os.chown(path, 0, DATA_GROUP)
        path.chmod(0o750 if path.is_dir() else 0o640)
    owner.edit("compose.yaml", "/srv/fedfleet-data", str(data))
    owner.edit("site.toml", "work_mib = 0", "work_mib = 100")
    for line in owner.step(2):
        owner.run(line)
    too_early = owner.type(f"{owner.compose} run --rm -T fedfleet site run")
    assert owner.step(3)[0] in " ".join((too_early.stdout + too_early.stderr).split())
    for line in owner.step(3):
        owner.run(line)
    add_dataset, conformance, status = owner.step(4)
    assert documented("sh", owner.kind) == [*owner.step(2), *owner.step(3), add_dataset, conformance]
    unreadable = owner.type(add_dataset)
    assert unreadable.returncode == 2
    assert "group_add" in unreadable.stdout + unreadable.stderr

    owner.edit("compose.yaml", "#group_add", "group_add")
    owner.run(f"{owner.compose} up -d")
    centre.wait(owner.is_healthy, "the health check", timeout_s=90)
    owner.run(add_dataset)
    assert "a task can open" in owner.run(conformance)
    assert "connected" in owner.run(status)
    assert "version = 3" in owner.exec(f"cat {STATE}/policy.toml")


def check_confinement(owner):
    container = owner.container()
    token = (owner.folder / "token").read_text().strip()
    for secret in (token, "hunter2"):
        assert secret not in json.dumps(container)
    status = dict(line.split(":\t") for line in owner.exec("cat /proc/self/status").splitlines())
    assert set(status["Uid"].split()) == {"10001"}
    assert int(status["CapBnd"], 16) == 0
    assert status["NoNewPrivs"] == "1"
    mounts = {line.split()[1]: line.split()[3][:2] for line in owner.exec("cat /proc/mounts").splitlines()}
    assert (mounts["/"], mounts["/data"]) == ("ro", "ro")
    assert {mount["Destination"] for mount in container["Mounts"]} == {STATE, "/data"}
    assert owner.exec("readlink /proc/self/ns/net").strip() != str(Path("/proc/thread-self/ns/net").readlink())
    assert (container["HostConfig"]["Memory"], container["HostConfig"]["PidsLimit"]) == (4 << 30, 4096)
    assert not any((container["HostConfig"]["PortBindings"] or {}).values())
    assert "edge.console" not in owner.exec("sh -c 'cat /proc/[0-9]*/cmdline || true'")


def check_console(owner):
    store_settings, create_key, recreate, add_user = owner.step(5)
    owner.edit("site.toml", r"(?s)#\[console\].*", lambda table: table[0].replace("#", ""))
    owner.edit("compose.yaml", "#ports", "ports")
    owner.run(store_settings)
    fingerprint = re.search(r"(\w\w:){31}\w\w", owner.run(create_key))[0]
    owner.run(recreate)
    user = json.loads(owner.run(add_user + " --json"))
    trust = ssl.create_default_context(cadata=owner.exec(f"cat {STATE}/console/ca.pem"))
    deadline = time.monotonic() + 120
    while "the console is at" not in owner.type(f"{owner.compose} exec -T fedfleet cat {STATE}/console.log").stdout:
        assert time.monotonic() < deadline
    with owner_console.client(user["url"], verify=trust) as http:
        page = owner_console.submit_form(http, http.get("/"), "sign-in", token=user["token"])
    assert "No study is waiting" in page.text
    served = ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", 8600)))
    assert hashlib.sha256(served).digest().hex(":").upper() == fingerprint
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((engines.HOST, 8600))


def train_through_a_new_container(owner, centre):
    journal = start_run(centre, "interrupted:Interrupted", code={"work_directory": True})
    (study,) = centre.wait(lambda: json.loads(owner.exec("fl site study list --json")), "the study")
    _, show, approve = (line.replace(" ID", f" {study['id']}") for line in owner.step(6))
    assert "is confined by Landlock" in " ".join(owner.run(show).split())
    tomorrow = time.strftime("%Y-%m-%d", time.gmtime(time.time() + 86_400))
    owner.run(approve.replace("DATE", tomorrow) + " --accept-risk")

    def is_held():
        assert not load_state(journal).ended, load_state(journal).ended
        return owner.exec(f"sh -c 'find {STATE}/work -name interrupted || true'")

    centre.wait(is_held, "round 2")
    host_name = owner.exec("cat /etc/hostname")
    owner.run(f"{owner.compose} stop")
    assert owner.container()["State"]["ExitCode"] == 130  # it has handled SIGTERM, and was not killed
    owner.run(f"{owner.compose} down")
    owner.run(f"{owner.compose} up -d")
    assert owner.exec("cat /etc/hostname") != host_name
    finish(centre, journal)

    assert not re.search(r"\) Z ", owner.exec("sh -c 'cat /proc/[0-9]*/stat || true'"))
    # The sites have equally many rows, to within one, so each round adds their mean of 0.02.
    np.testing.assert_allclose(final_model(journal), 0.06, atol=2e-4)


def go_back_and_upgrade(owner, centre):
    identity = owner.exec(f"cat {STATE}/identity.pub")
    for before, after in ((NEW, OLD), (OLD, NEW)):
        owner.edit("compose.yaml", before, after)
        owner.run(f"{owner.compose} up -d")
        assert ("revision" in owner.exec("fl --version --json")) == (after == NEW)
        centre.wait(owner.is_healthy, "the health check", timeout_s=90)
    finish(centre, start_run(centre, "digits"))
    assert owner.exec(f"cat {STATE}/identity.pub") == identity
    owner.exec("fl site log verify")


def start_run(centre, task, **tables):
    folder = centre.folder / "project"
    folder.mkdir(exist_ok=True)
    (folder / "interrupted.py").write_text(TASK)
    config = {
        "run": {"rounds": 3},
        "task": {"name": task, "network": "linear"},
        "round": {"min_online": 3, "quorum": 3},
        "secagg": {},
    }
    (folder / "run.toml").write_text(tomli_w.dumps(config | tables))
    centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
    done = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return Path(json.loads(done.stdout)["journal"])


def finish(centre, journal):
    centre.wait(lambda: load_state(journal).ended, "the run")
    state = load_state(journal)
    assert state.status == "completed", state.ended
    assert state.round(3).evaluated["sites"].sites == 3
