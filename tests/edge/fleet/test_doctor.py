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
    "Reaches(address=fl.test:443, proxy=)": {"is_reached": True, "reason": "", "issuer": "CN=x", "is_verified": True},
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
        ("gpu", "problem", {GPUS: {"devices": [{"name": "T4", "driver": "470.1"}], "problem": None}}, "is 470.1"),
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
    plugin = {"revisions": [{"app_version": "0.21.0"}]}
    key = "HelmRelease(helm=helm, namespace=nvidia-device-plugin, release=nvidia-device-plugin)"
    one = found({key: plugin, NODES: node(version="")})["versions"]
    assert (one.level, one.words.partition(":")[0]) == ("warning", "NVIDIA's device plugin 0.21.0, checked up to 0.20")


@pytest.mark.parametrize(("version", "level"), [("v1.34.3+k3s1", "ok"), ("v1.35.0+k3s1", "warning")])
def test_versions_newer_than_those_checked_get_a_warning(version, level):
    one = found({NODES: node(version=version)})["versions"]
    assert (one.level, one.words.partition(":")[0]) == (level, f"K3s {version}, checked up to 1.34")


SETUP = {
    "has_default_route": True,
    "local_networks": ["192.0.2.0/24"],
    "routed_networks": ["10.0.0.0/8"],
    "name_servers": ["192.0.2.53"],
    "firewall": "",
    "firewall_rules": "",
    "lacks_selinux_policy": False,
}


@pytest.mark.parametrize(
    ("check", "setup", "site", "words"),
    [
        ("route", {"has_default_route": False}, {}, "no default route"),
        ("selinux", {"lacks_selinux_policy": True}, {}, "SELinux is enforcing"),
        ("cidr", {"local_networks": ["10.42.0.0/23"]}, {}, "pod_cidr is 10.42.0.0/16, which overlaps"),
        ("cidr", {"routed_networks": ["10.1.4.0/24"]}, {"distro": "microk8s"}, "route to 10.1.4.0/24"),
        ("cidr", {"name_servers": ["10.43.0.53"]}, {}, "service_cidr is 10.43.0.0/16"),
        ("cidr", {}, {"proxy": {"url": "http://10.42.9.9:3128"}}, "the address 10.42.9.9"),
        ("firewall", {"firewall": "ufw"}, {}, "ufw is active"),
        ("firewall", {"firewall": "firewalld", "firewall_rules": "10.42.0.0/16"}, {}, "no rule for 10.43.0.0/16"),
    ],
)
def test_a_host_that_cannot_run_the_cluster_has_a_problem_before_it_is_installed(check, setup, site, words):
    answers = {"HostSetup()": SETUP | setup}
    finding = found(answers, **site)[check]
    assert finding.level == "problem"
    assert words in finding.words
    assert found(answers | {"K3sState()": {"role": "server"}}, **site)[check].level == "warning"
    assert check not in found(answers, kubernetes={"ignore_preflight": [check]}, **site)


def test_other_ranges_and_firewall_rules_resolve_the_conflicts():
    setup = {"local_networks": ["10.42.0.0/23"], "firewall": "ufw", "firewall_rules": "172.28.0.0/16 10.43.0.0/16"}
    checks = found({"HostSetup()": SETUP | setup}, kubernetes={"pod_cidr": "172.28.0.0/16"})
    assert {finding.level for finding in checks.values()} == {"ok"}


def test_rhel_is_supported_only_with_an_existing_cluster():
    rhel = {"OsRelease()": WELL["OsRelease()"] | {"id": "rhel", "name": "RHEL 9"}}
    assert found(rhel)["os"].level == "problem"
    assert "os" not in found(rhel, distro="existing", kubernetes={"kubeconfig": "/etc/kubeconfig"})


def test_a_gpu_that_is_too_old_for_the_task_image_is_a_problem():
    v100 = {"devices": [{"name": "V100", "driver": "580.65", "compute_capability": "7.0"}], "problem": None}
    finding = found({GPUS: v100}, gpu={"count": 1, "min_compute_capability": "7.5"})["gpu"]
    assert (finding.level, finding.command) == ("problem", "set gpu.cuda: 12")
