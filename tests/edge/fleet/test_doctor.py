"""The findings that the doctor derives from a host's facts."""

import datetime

import pytest

from edge.fleet import distros
from edge.fleet.config import Fleet
from edge.fleet.doctor import findings
from tests.support.fleet import made

NOW = datetime.datetime(2026, 11, 25, tzinfo=datetime.UTC)
WELL = {
    "OsRelease()": {"name": "Debian 12", "arch": "x86_64", "kernel": "6.1", "id": "debian", "version": "12"},
    "CgroupVersion()": 2,
    "DiskOf(path=/var/lib/fedfleet)": {"size_mib": 100_000, "free_mib": 90_000, "mount": "/"},
    "DiskSpeed(path=/var/lib/fedfleet)": 80.0,
    "MainMemory()": {"total_mib": 16_000, "available_mib": 8_000},
    "Clock()": {"epoch_s": 1000.4, "is_synchronised": True},
    "asked_at_s": 1000.0,
    "Mtu()": 1500,
    "ContainerRuntimes()": {},
    "Resolves(host=fl.test)": ["192.0.2.1"],
    "Reaches(address=fl.test:443, proxy=)": {"is_reached": True, "reason": ""},
    "CertificateEnds(paths=x)": {"/a.crt": "2027-11-25 00:00:00+00:00"},
    "Nodes(kubectl=k3s kubectl)": [{"name": "edge", "is_ready": True, "version": "v1.34.1+k3s1", "gpus": 1}],
    "NvidiaGpus()": {"devices": [{"name": "Tesla T4", "driver": "550.54.15"}], "problem": None},
}


DISK, SPEED, EGRESS = "DiskOf(path=/var/lib/fedfleet)", "DiskSpeed(path=/var/lib/fedfleet)", list(WELL)[10]
KUBELET = "/var/lib/rancher/k3s/agent/client-kubelet.crt"
CERTS = "/var/snap/microk8s/current/certs"
AGENT = {"role": "agent", "server": "https://server:6443", "agent_token_file": "/etc/token"}
ENDS, NODES, GPUS = "CertificateEnds(paths=x)", "Nodes(kubectl=k3s kubectl)", "NvidiaGpus()"


def node(**changes):
    return [{"name": "e", "is_ready": True, "version": "v", "gpus": 1} | changes]


def found(changes, **site):
    fleet = Fleet.from_dict(made.fleet_values({"a": {"gpu": {"count": 1}, **site}}))
    return {one.check: one for one in findings(fleet, fleet.sites[0], WELL | changes, now=NOW)}


def test_a_healthy_host_has_no_problem():
    assert {one.level for one in found({}).values()} == {"ok"}


@pytest.mark.parametrize(
    ("check", "level", "changes", "words"),
    [
        ("system", "problem", {"OsRelease()": {**WELL["OsRelease()"], "arch": "armv7l"}}, "armv7l is not supported"),
        ("cgroup", "warning", {"CgroupVersion()": 1}, "Kubernetes 1.35"),
        ("runtimes", "warning", {"ContainerRuntimes()": {"dockerd": "28.2.2"}}, "dockerd 28.2.2"),
        ("clock", "problem", {"Clock()": {"epoch_s": 1090.0, "is_synchronised": True}}, "90 s ahead"),
        ("clock", "problem", {"Clock()": {"epoch_s": 910.0, "is_synchronised": True}}, "90 s behind"),
        ("clock", "warning", {"Clock()": {"epoch_s": 1000.0, "is_synchronised": False}}, "not synchronised"),
        ("disk", "problem", {DISK: {"free_mib": 5, "mount": "/", "size_mib": 9}}, "5 MiB free"),
        ("disk speed", "problem", {SPEED: 3.0}, "3 MiB/s"),
        ("memory", "problem", {"MainMemory()": {"total_mib": 900, "available_mib": 100}}, "the task needs 2048"),
        ("mtu", "problem", {"Mtu()": 1000}, "less than the 1280"),
        ("dns", "problem", {"Resolves(host=fl.test)": []}, "fl.test does not resolve"),
        ("egress", "problem", {EGRESS: {"is_reached": False, "reason": "no answer"}}, "no answer"),
        ("egress", "warning", {EGRESS: {"is_reached": None, "reason": "no curl"}}, "no curl"),
        ("certificates", "warning", {ENDS: {KUBELET: "2026-12-01 00:00:00+00:00"}}, "expires in 6 days"),
        ("certificates", "problem", {ENDS: {KUBELET: "2026-11-01 00:00:00+00:00"}}, "expired 24 days ago"),
        ("authority", "warning", {"CertificateAuthority(path=x)": {"has_key_usage": False}}, "no keyUsage"),
        ("gpu", "problem", {GPUS: {"devices": [], "problem": "Driver/library version mismatch"}}, "0 of 1 seen"),
        ("gpu", "problem", {GPUS: {"devices": [{"name": "T4", "driver": "470.1"}], "problem": None}}, "driver 470.1"),
        ("gpu in pods", "problem", {NODES: node(gpus=0)}, "pods are offered 0 of 1"),
        ("cluster", "problem", {NODES: node(is_ready=False)}, "not ready: e"),
        ("refresh", "warning", {"SnapState(snap=microk8s)": {"is_held": False}}, "automatic snap refreshes"),
        ("rbac", "problem", {"MicroK8sState()": {"is_running": True, "addons": ["dns"]}}, "full permissions"),
    ],
)  # fmt: skip
def test_each_problem_is_found_and_has_a_fix(check, level, changes, words):
    one = found(changes)[check]
    assert one.level == level
    assert words in one.words
    assert one.command or check in ("system", "runtimes")


@pytest.mark.parametrize(
    ("site", "path", "command"),
    [
        ({}, "/var/lib/rancher/k3s/server/tls/serving-kube-apiserver.crt", "systemctl restart k3s"),
        ({"kubernetes": AGENT}, KUBELET, "systemctl restart k3s-agent"),
        ({"distro": "microk8s"}, f"{CERTS}/server.crt", "/snap/bin/microk8s refresh-certs --cert server.crt"),
        ({"distro": "microk8s"}, f"{CERTS}/front-proxy-client.crt",
         "/snap/bin/microk8s refresh-certs --cert front-proxy-client.crt"),
    ],
)  # fmt: skip
def test_an_expired_certificate_comes_with_the_command_that_renews_that_one(site, path, command):
    assert path in distros.of(Fleet.from_dict(made.fleet_values({"a": site})).sites[0]).certificates
    assert found({ENDS: {path: "2026-11-01 00:00:00+00:00"}}, **site)["certificates"].command == command


@pytest.mark.parametrize(
    ("gpu", "node_", "words"),
    [
        ({"count": 1}, {"gpus": 0, "takes_plugin": False}, "no node has the label"),
        ({"count": 1}, {"gpus": 0, "devices": {"nvidia.com/mig-1g.10gb": 7}}, "but nvidia.com/mig-1g.10gb"),
        ({"count": 1, "vendor": "amd"}, {"gpus": 0}, "pods are offered 0 of 1 amd.com/gpu"),
    ],
)
def test_the_reason_for_missing_gpus_is_reported(gpu, node_, words):
    one = found({NODES: node(**node_)}, gpu=gpu)["gpu in pods"]
    assert one.level == "problem"
    assert words in one.words
    assert one.command


def test_a_mig_profile_counts_by_its_own_name():
    devices = {"devices": {"nvidia.com/mig-1g.10gb": 7}}
    one = found({NODES: node(**devices)}, gpu={"count": 1, "resource": "nvidia.com/mig-1g.10gb"})["gpu in pods"]
    assert (one.level, one.words) == ("ok", "7 nvidia.com/mig-1g.10gb are offered")


def test_versions_of_cluster_components_are_reported():
    plugin = {"revisions": [{"app_version": "0.19.0"}]}
    key = "HelmRelease(helm=helm, namespace=nvidia-device-plugin, release=nvidia-device-plugin)"
    one = found({key: plugin, NODES: node(version="")})["versions"]
    assert (one.level, one.words.partition(":")[0]) == ("warning", "NVIDIA's device plugin 0.19.0, checked up to 0.17")


@pytest.mark.parametrize(("version", "level"), [("v1.34.3+k3s1", "ok"), ("v1.35.0+k3s1", "warning")])
def test_versions_newer_than_those_checked_get_a_warning(version, level):
    one = found({NODES: node(version=version)})["versions"]
    assert (one.level, one.words.partition(":")[0]) == (level, f"K3s {version}, checked up to 1.34")
