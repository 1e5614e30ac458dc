"""The fleet never loses a file that it did not write: it refuses before the first change, or keeps a copy."""

import re

import pytest

from tests.edge.fleet.test_distros import packages
from tests.support.fleet import made

pytestmark = pytest.mark.timeout(600)

BACKUPS = "/var/backups/fedfleet"
CONFIG = "/etc/rancher/k3s/config.yaml"
MICROK8S = {"distro": "microk8s", "kubernetes": {"pod_cidr": "172.28.0.0/16"}}
DISTROS = {"k3s": {"gpu": {"count": 1}}, "microk8s": MICROK8S}
DATABASES = {
    "k3s": "/var/lib/rancher/k3s/server/db/state.db",
    "microk8s": "/var/snap/microk8s/current/var/kubernetes/backend/open-1",
}
STATE = re.compile(
    r"/var/lib/(dpkg|fedfleet/(blobs|installed|written|k3s-applied|gpu-))|/run/|/snap/bin/|/usr/bin/nvidia-"
    r"|/var/lib/rancher/k3s/(server/cred|agent/etc/containerd/config.toml)"
)
"""The state of the fleet, of the package managers and of K3s, where no owner writes."""

NEVER_WRITTEN = {
    "k3s": [
        "/etc/rancher/k3s/registries.yaml",
        "/etc/rancher/k3s/config.yaml.part",
        "/etc/rancher/k3s/config.yaml.d/the owner's.yaml",
        "/etc/sysctl.d/90-kubelet.conf.new",
        "/usr/local/bin/k3s.new",
        "/var/lib/rancher/k3s/server/manifests/monitoring.yaml",
        "/var/lib/rancher/k3s/agent/images/own.tar",
        "/var/lib/rancher/k3s/agent/etc/containerd/config-v3.toml.tmpl",
        "/var/lib/rancher/k3s/backup/dump.sql",
        "/var/lib/rancher/k3s/server/db/state.db.before-upgrade",
        "/etc/fedfleet/allowed_signers",
        "/etc/fedfleet/site.toml",
        "/var/lib/fedfleet/data/patients.csv",
        "/var/lib/fedfleet/blobs/notes.txt",
    ],
    "microk8s": [
        "/var/snap/microk8s/current/args/certs.d/docker.io/hosts.toml",
        "/var/snap/microk8s/common/addons/own/enable",
    ],
}
"""Paths that a rollout leaves no file at, but that are in the way of one of its commands."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("owners")
    (folder / "source").mkdir()
    (folder / "source/images.tar").write_text("the images of K3s")
    (folder / "source/plugin.tgz").write_text("the device plugin")
    k3s = {"version": "v1.34.1+k3s1", "binary": "k3s", "install": "install.sh", "images": "images.tar"}
    made.sandbox_bundle(folder, k3s=k3s, gpu_chart="plugin.tgz", gpu_packages=packages(folder / "source"))
    return folder


def files(host):
    """Return the content of each file, and the target of each link, by its path on the host."""
    contents = {}
    for file in host.root.rglob("*"):
        path = str(file).replace(str(host.root), "")
        if file.is_symlink():
            contents[path] = f"link to {file.readlink()}"
        elif file.is_file() and not path.startswith("/var/lib/doubles"):
            contents[path] = file.read_text()
    return contents


def plant(host, paths, label="the owner's"):
    planted = {path: f"# {label} {path}\n" for path in paths}
    for path, content in planted.items():
        host.file(path).parent.mkdir(parents=True, exist_ok=True)
        host.file(path).unlink(missing_ok=True)
        host.file(path).write_text(content)
    return planted


def run(connections, name, *actions):
    """Run actions that must succeed, and return their notes."""
    notes = []
    for action in actions:
        (answer,) = connections.each([name], action, parallel=1)
        assert answer.ok, answer.error
        notes += answer.notes
    return notes


def assert_nothing_lost(host, planted, notes):
    copies = dict(re.findall(r"kept a copy of (.+) as (.+)", "\n".join(notes)))
    for root, copy in list(copies.items()):
        copies = {path: copy + path.removeprefix(root) for path in planted if path.startswith(f"{root}/")} | copies
    present = files(host)
    assert {path: present.get(copies.get(path, path)) for path in planted} == planted


@pytest.mark.parametrize("distro", DISTROS)
@pytest.mark.extended
def test_an_owners_file_at_any_path_survives_a_rollout_and_a_removal(folder, distro):
    session = made.sandboxes(folder, {distro: DISTROS[distro]})
    host = session.host(distro, gpus=1)
    bare = files(host)
    with session.connect(executes=True) as connections:
        notes = run(connections, distro, "stage", "release")
        written = [path for path in files(host).keys() - bare.keys() if not STATE.match(path)]
        assert "/etc/sysctl.d/60-fedfleet-tcp.conf" in written
        assert notes == []
        plant(host, [DATABASES[distro]], "the site's keys")
        (note,) = run(connections, distro, "remove")
        assert f"/{distro} as {BACKUPS}" in note
        assert not any("the site's keys" in content for content in files(host).values())
        assert not host.file("/var/lib/fedfleet").exists()

        paths = written + NEVER_WRITTEN[distro]
        planted = plant(host, paths)
        assert_nothing_lost(host, planted, run(connections, distro, "stage", "release"))

        edited = plant(host, [path for path in paths if not path.endswith(("/k3s", "/helm", "uninstall.sh"))], "edited")
        host.file("/usr/local/bin/kubectl").symlink_to("/opt/kubectl")
        edited["/usr/local/bin/kubectl"] = "link to /opt/kubectl"
        assert_nothing_lost(host, edited, run(connections, distro, "remove"))
    assert "# the owner's /etc/sysctl.d/60-fedfleet-tcp.conf\n" in files(host).values()
    assert host.file(BACKUPS).stat().st_mode & 0o077 == 0


def install_k3s(host, version="v1.34.1"):
    host.add("usr/local/bin/k3s")
    program = host.file("/usr/local/bin/k3s")
    program.write_text(program.read_text().replace("k3s version v1.34.1", f"k3s version {version}"))
    plant(host, ["/etc/systemd/system/k3s.service", CONFIG, "/etc/rancher/k3s/registries.yaml"])


def assert_refused_without_a_change(session, name, action, words):
    before = files(session.host(name))
    with session.connect(executes=True) as connections:
        (answer,) = connections.each([name], action, parallel=1)
    assert words in answer.error
    assert files(session.host(name)) == before


CLUSTERS = {
    "same-k3s": ({}, install_k3s),
    "older-k3s": ({}, lambda host: install_k3s(host, "v1.30.0")),
    "k3s-elsewhere": ({}, lambda host: plant(host, ["/var/lib/rancher/k3s/server/cred/passwd"])),
    "older-microk8s": (MICROK8S, lambda host: host.run("snap install microk8s --classic --channel=1.30/stable")),
}


@pytest.mark.parametrize("name", CLUSTERS)
def test_an_owners_cluster_is_refused_before_the_first_change(folder, name):
    site, install = CLUSTERS[name]
    session = made.sandboxes(folder, {name: site})
    install(session.host(name))
    assert_refused_without_a_change(session, name, "stage", "not installed by the fleet; set distro: existing")


def test_an_owners_launch_configuration_that_would_override_the_ranges_is_refused(folder):
    session = made.sandboxes(folder, {"launch": MICROK8S})
    plant(session.host("launch"), ["/etc/microk8s.yaml"])
    assert_refused_without_a_change(session, "launch", "stage", "/etc/microk8s.yaml")


@pytest.mark.extended
def test_an_owners_k3s_that_an_earlier_release_configured_keeps_working_and_is_not_removed(folder):
    session = made.sandboxes(folder, {"adopted": {}})
    host = session.host("adopted")
    install_k3s(host)
    plant(host, ["/var/lib/fedfleet/k3s-applied"])
    with session.connect(executes=True) as connections:
        run(connections, "adopted", "stage")
        assert host.run("/var/lib/fedfleet/bin/helm upgrade nvidia-device-plugin x -f none --description own")[0]
        run(connections, "adopted", "remove")
    assert "fedfleet/site=adopted" in host.file(CONFIG).read_text()
    assert host.state["active"] == ["k3s"]
    assert host.state["revisions"]["nvidia-device-plugin"]


def test_a_file_is_not_replaced_if_its_copy_fails(folder):
    session = made.sandboxes(folder, {"full": {}})
    planted = plant(session.host("full"), [CONFIG, BACKUPS])
    with session.connect(executes=True) as connections:
        (answer,) = connections.each(["full"], "stage", parallel=1)
    assert BACKUPS in answer.error
    assert_nothing_lost(session.host("full"), planted, [])


@pytest.mark.parametrize(
    ("distro", "volumes", "own", "other"),
    [
        ("k3s", "/var/lib/rancher/k3s/storage", "pvc-1_fl-system_fl-site-home", "pvc-2_fl-system_scans"),
        (
            "microk8s",
            "/var/snap/microk8s/common/default-storage",
            "fl-system-fl-site-home-pvc-1",
            "fl-system-lab-db-pvc-2",
        ),
    ],
)
def test_a_cluster_with_another_workloads_volume_is_not_removed(folder, distro, volumes, own, other):
    name = f"{distro}-volume"
    session = made.sandboxes(folder, {name: {"distro": distro}})
    plant(session.host(name), [f"/var/lib/fedfleet/installed/{distro}", f"{volumes}/{own}/a", f"{volumes}/{other}/a"])
    assert_refused_without_a_change(session, name, "remove", f"would delete {volumes}/{other}:")


@pytest.mark.extended
def test_a_namespace_is_not_removed_while_it_may_have_an_owners_claim(folder):
    session = made.sandboxes(folder, {"claims": {}})
    with session.connect(executes=True) as connections:
        run(connections, "claims", "stage", "release")
    for namespace in ("fl-system", "fl-tasks"):
        session.host("claims").nature(owners_claims={namespace: ["scans"]})
        assert_refused_without_a_change(session, "claims", "remove", "PersistentVolumeClaim scans:")
    session.host("claims").nature(hides_claims=True)
    assert_refused_without_a_change(session, "claims", "remove", "cannot list")
