"""Installation on each distribution, with real shell commands and test doubles as strict as the real programs.

No host has internet access. All are installed in parallel, as in a rollout; each test then inspects one of them.
"""

import base64
import json
import subprocess

import pytest
import yaml

from edge.fleet import gate
from edge.fleet.downloads import publishers
from tests.support.fleet import made

pytestmark = [pytest.mark.timeout(600), pytest.mark.extended]  # all tests share one slow rollout

GPU = {"count": 2, "sharing": "time-slicing", "replicas": 3}
AGENT = {"role": "agent", "server": "https://server:6443", "agent_token_file": "/etc/token"}
KUBECONFIG = {"kubeconfig": "/etc/kubernetes/admin.conf"}
OWN = {f"usr/local/bin/{name}": "" for name in ("kubectl", "ctr", "containerd")}
SITES = {
    "k3s": {},
    "k3s-server": {"values": {"gpu": {"count": 1}}},
    "k3s-gpu": {"gpu": GPU},
    "k3s-agent": {"gpu": {"count": 1}, "kubernetes": AGENT},
    "k3s-plain": {"kubernetes": {"encrypt_secrets": False}},
    "k3s-cidr": {"kubernetes": {"pod_cidr": "172.28.0.0/16"}},
    "microk8s": {"distro": "microk8s", "kubernetes": {"service_cidr": "172.29.0.0/24"}},
    "microk8s-gpu": {"distro": "microk8s", "gpu": GPU},
    "existing-gpu": {"distro": "existing", "kubernetes": KUBECONFIG, "gpu": {"count": 1, "test": False}},
    "existing-runc": {"distro": "existing", "kubernetes": KUBECONFIG, "gpu": {"count": 1}},
    "no-volumes": {"distro": "existing", "kubernetes": KUBECONFIG},
    "asking": {"values": {"runner": {"mode": "warm"}}},
    "no-driver": {"gpu": {"count": 1}},
    "old-driver": {"gpu": {"count": 1}},
    "other-base": {"distro": "microk8s", "kubernetes": {"channel": "1.33/stable"}},
    "no-snapd": {"distro": "microk8s"},
    "stopped": {"distro": "microk8s"},
    "moved-channel": {"distro": "microk8s"},
    "moved-channel-online": {"distro": "microk8s"},
    "no-kernels": {"gpu": {"count": 1}},
    "no-task-image": {"values": {"tasks": None}},
}
NATURES = {
    "moved-channel": {"provisioner": "next"},
    "moved-channel-online": {"provisioner": "next", "internet": True},
    "stopped": {"start_fails": True},
    "k3s": {"programs": {"usr/local/bin/helm": "v3.19.0"}},
    "k3s-gpu": {"gpus": 2, "forbids_exec": True},
    "k3s-agent": {"gpus": 1},
    "microk8s-gpu": {"gpus": 2},
    "asking": {"approval": "operator"},
    "existing-gpu": {"gpus": 1, "knows_nvidia": True, "programs": OWN},
    "existing-runc": {"gpus": 1, "programs": OWN},
    "no-volumes": {"programs": OWN, "storage_class": ""},
    "old-driver": {"gpus": 1, "driver": "470.256.02"},
    "no-kernels": {
        "gpus": 1,
        "forbids_exec": True,
        "cuda_error": "RuntimeError: CUDA error: no kernel image is available",
    },
}
REFUSED = {
    "moved-channel": "MicroK8s needs docker.io/cdkbot/hostpath-provisioner:next, which the bundle lacks",
    "stopped": "start MicroK8s: MicroK8s did not start",
    "no-driver": "no GPU detected: no nvidia-smi; install NVIDIA's driver 550 or newer",
    "old-driver": "NVIDIA's driver is 470.256.02, but 550 is required",
    "other-base": "MicroK8s 1.33/stable requires the snap core20, which the host and the bundle lack: add it to snaps",
    "existing-runc": "containerd has no runtime nvidia, and the fleet does not manage it; run: nvidia-ctk runtime",
    "no-volumes": "need a persistent volume, but the cluster has no default StorageClass",
    "no-snapd": "the host has no snapd: apt-get install snapd",
    "no-task-image": "site no-task-image has no image for its task pods: add fl-site-torch to bundle.yaml",
}


class Fleet:
    """All the sites, staged and released twice."""

    def __init__(self, folder):
        self.folder = folder
        (folder / "source").mkdir()
        made.sandbox_bundle(folder, **bundle_of(folder / "source"))
        self.session = made.sandboxes(folder, SITES)
        self.hosts = {name: self.session.host(name, **{"internet": False, **NATURES.get(name, {})}) for name in SITES}
        self.hosts["no-snapd"].file("/usr/bin/snap").unlink()
        with self.session.connect(executes=True) as connections:
            self.first = self.apply(connections, SITES)
            fine = [name for name, answer in self.first.items() if answer.ok]
            self.second = self.apply(connections, fine)
            self.answers = {answer.site: answer.result for answer in connections.each(fine, "survey", parallel=4)}
            tested = ["k3s-gpu", "k3s-gpu", "k3s-server", "microk8s-gpu", "existing-gpu", "asking", "no-kernels"]
            self.tests = {answer.site: answer for answer in connections.each(tested, "conformance", parallel=4)}

    def apply(self, connections, names):
        staged = {answer.site: answer for answer in connections.each(names, "stage", parallel=4)}
        fine = [name for name, answer in staged.items() if answer.ok]
        token = {"token": "fl1.token"}
        released = connections.each(fine, "release", parallel=4, arguments=lambda _: token)
        return staged | {answer.site: answer for answer in released}

    def offered(self, name):
        """GPUs that pods are offered."""
        nodes = next(value for key, value in self.answers[name].items() if key.startswith("Nodes("))
        return sum(node["devices"].get("nvidia.com/gpu", 0) for node in nodes)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    return Fleet(tmp_path_factory.mktemp("distros"))


def bundle_of(folder):
    """A bundle for air-gapped hosts; the large files are placeholders."""
    (folder / "plugin.tgz").write_text("nvidia-device-plugin\n")
    return {
        "gpu_chart": "plugin.tgz",
        "gpu_packages": packages(folder),
        "snaps": [snap(folder, name) for name in ("snapd", "core22", "microk8s")],
        "images": [*made.bundle_images(), *(own_image(folder, name) for name in MICROK8S_IMAGES)],
    }


def packages(folder):
    """Packages with NVIDIA's dependencies (packaging/debian/control of 1.18) and programs that print their version."""
    depends = {
        "libnvidia-container1": "",
        "libnvidia-container-tools": "libnvidia-container1 (>= 1.18.0-1)",
        "nvidia-container-toolkit-base": "",
        "nvidia-container-toolkit": "libnvidia-container-tools (>= 1.18), nvidia-container-toolkit-base (= 1.18.0-1)",
    }
    for name, needs in depends.items():
        root = folder / name
        (root / "DEBIAN").mkdir(parents=True)
        control = f"Package: {name}\nVersion: 1.18.0-1\nArchitecture: all\nMaintainer: x\nDescription: x\n"
        (root / "DEBIAN/control").write_text(control + (f"Depends: {needs}\n" if needs else ""))
        for program in ("nvidia-ctk", "nvidia-container-runtime") if name.endswith("base") else ():
            (root / "usr/bin").mkdir(parents=True, exist_ok=True)
            (root / f"usr/bin/{program}").write_text("#!/bin/sh\necho NVIDIA Container Toolkit CLI version 1.18.0\n")
            (root / f"usr/bin/{program}").chmod(0o755)
        subprocess.run(["dpkg-deb", "--build", "-Znone", root, folder / f"{name}.deb"], check=True, capture_output=True)
    return [f"{name}.deb" for name in depends]


def snap(folder, name):
    """A snap with its assertion, as ``snap download`` brings them."""
    revision, base = (8511, "core22") if name == "microk8s" else (7, None)
    (folder / f"{name}_{revision}.snap").write_text(json.dumps({"name": name, "revision": revision, "base": base}))
    (folder / f"{name}_{revision}.assert").write_text(f"type: x\nsnap-name: {name}\nsnap-revision: {revision}\n")
    return {"file": f"{name}_{revision}.snap", "assertion": f"{name}_{revision}.assert"}


MICROK8S_IMAGES = publishers.microk8s_images("1.34/stable")


def own_image(folder, reference):
    """One of MicroK8s' own images as an OCI archive."""
    archive = f"{reference.replace('/', '-').replace(':', '-')}.tar"
    made.image_archive(folder / archive, layers=[reference.encode()])
    return {"reference": reference, "archive": archive, "only": "microk8s"}


@pytest.mark.parametrize("name", [name for name in SITES if name not in (*REFUSED, "asking", "no-kernels")])
def test_a_bare_host_becomes_a_site_and_then_nothing_is_left_to_do(fleet, name):
    assert fleet.first[name].ok, fleet.first[name].error
    assert fleet.second[name].result["changed"] == []
    if name != "k3s-agent":
        assert "secret/fl-site-identity" in fleet.hosts[name].state["objects"]


@pytest.mark.parametrize("name", REFUSED)
def test_a_missing_prerequisite_is_reported_before_the_cluster_changes(fleet, name):
    assert REFUSED[name] in fleet.first[name].error
    assert not fleet.hosts[name].file("/usr/local/bin/k3s").exists()


def test_a_site_waiting_for_approval_stays_installed_and_enrols_once_approved(fleet):
    host = fleet.hosts["asking"]
    assert host.state["revisions"]["fl-site"][-1]["status"] == "deployed"
    assert "secret/fl-site-identity" not in host.state["objects"]
    host.file("/var/lib/doubles/approved").touch()
    with fleet.session.connect(executes=True) as connections:
        (answer,) = connections.each(["asking"], "health", parallel=1)
    assert "secret/fl-site-identity" in gate.objects_of(answer.result)
    assert gate.health_problem(answer.result, fleet.session.wanted["asking"], None, asks_centre=False) == ""


@pytest.mark.parametrize(("name", "renewal"), [("k3s-agent", "restart k3s-agent"), ("microk8s", "--cert server.crt")])
def test_a_timer_renews_the_certificates_of_the_fleets_own_clusters(fleet, name, renewal):
    service = "/etc/systemd/system/fedfleet-certificates.service"
    assert renewal in fleet.hosts[name].file(service).read_text()
    assert fleet.hosts[name].state["timer_commands"] == ["enable", "restart"]
    assert not fleet.hosts["existing-gpu"].file(service).exists()


def test_the_hosts_own_helm_3_is_neither_used_nor_removed(fleet):
    assert fleet.hosts["k3s"].run("helm version")[1] == ["v3.19.0"]


@pytest.mark.parametrize(("name", "gpus"), [("k3s-gpu", 6), ("microk8s-gpu", 6), ("existing-gpu", 1)])
def test_pods_are_offered_the_hosts_gpus(fleet, name, gpus):
    assert fleet.offered(name) == gpus


def test_an_agent_starts_its_own_unit_and_labels_its_node_when_it_joins(fleet):
    host = fleet.hosts["k3s-agent"]
    assert host.state["active"] == ["k3s-agent"]
    assert "nvidia.com/gpu.present=true" in host.file("/etc/rancher/k3s/config.yaml").read_text()


def test_a_site_gets_only_the_images_for_its_distribution(fleet):
    assert not any("calico" in name for name in fleet.hosts["k3s"].state["images"])
    assert any("calico" in name for name in fleet.hosts["microk8s"].state["images"])


def test_misconfiguration_by_earlier_releases_is_repaired(fleet):
    """A RuntimeClass for a missing handler, a cluster without its encryption flag, and an old snap."""
    changed = {"microk8s-gpu": "cluster: create the RuntimeClass", "microk8s": "cluster: install MicroK8s"}
    for name in changed:
        host = fleet.hosts[name]
        state = host.state
        state["snaps"]["microk8s"]["revision"] = "8511" if name == "microk8s-gpu" else "8000"
        old = {"kind": "RuntimeClass", "handler": "nvidia"}
        old["metadata"] = {"name": "nvidia", "annotations": {"fedfleet/digest": "0123456789abcdef"}}
        state["objects"]["runtimeclass/nvidia"] = old
        host.file("/var/lib/doubles/state.json").write_text(json.dumps(state))
    with fleet.session.connect(executes=True) as connections:
        staged = {answer.site: answer.result["changed"] for answer in connections.each(changed, "stage", parallel=2)}
        released = {
            answer.site: answer.result["changed"] for answer in connections.each(changed, "release", parallel=2)
        }
    assert staged["microk8s"] == [changed["microk8s"]]
    assert released["microk8s-gpu"] == [changed["microk8s-gpu"]]


def test_a_cluster_keeps_its_original_encryption_setting(fleet):
    swapped = {"k3s": {"kubernetes": {"encrypt_secrets": False}}, "k3s-plain": {}}
    asked = "/usr/local/bin/k3s kubectl get -n fl-system secret/fl-site-identity --ignore-not-found"
    with made.sandboxes(fleet.folder, swapped).connect(executes=True) as connections:
        for answer in connections.each(swapped, "stage", parallel=2):
            assert answer.result["changed"] == []
            assert fleet.hosts[answer.site].run(asked)[0]


@pytest.mark.parametrize(
    ("name", "checks_gpu"), [("microk8s-gpu", True), ("asking", True), ("existing-gpu", False), ("k3s-server", False)]
)
def test_the_conformance_test_runs_in_the_sites_pod_instead_of_the_gpu_test_pod(fleet, name, checks_gpu):
    state = fleet.hosts[name].state
    assert fleet.tests[name].result["outcome"] == "passed"
    assert ("--no-gpu" not in state["conformance"]) == checks_gpu
    assert "gpu_tests" not in state


def test_a_server_without_gpus_installs_the_device_plugin_for_its_agents(fleet):
    state = fleet.hosts["k3s-server"].state
    assert state["revisions"]["nvidia-device-plugin"][-1]["status"] == "deployed"
    assert state["objects"]["runtimeclass/nvidia"]["handler"] == "nvidia"
    assert state["labels"] == []
    assert "no node offers a GPU yet" in fleet.tests["k3s-server"].result["remarks"][0]


def test_the_commands_that_collect_logs_are_accepted(fleet):
    with fleet.session.connect(executes=True) as connections:
        (answer,) = connections.each(
            ["microk8s"], "collect", parallel=1, arguments=lambda _: {"since": "1h", "lines": 9}
        )
    assert "deployed" in answer.result.pop("release.txt")
    assert set(answer.result.values()) == {"NAME", "", "-- No entries --"}


def test_without_the_right_to_exec_the_task_image_is_tested_once_on_one_gpu(fleet):
    assert fleet.tests["k3s-gpu"].result["outcome"] == "unavailable"
    (pod,) = fleet.hosts["k3s-gpu"].state["gpu_tests"]
    (container,) = pod["spec"]["containers"]
    assert (container["image"], pod["spec"]["runtimeClassName"]) == ("registry.test/tasks:0.7.1", "nvidia")
    assert container["resources"]["limits"]["nvidia.com/gpu"] == "1"


def test_a_task_image_that_cannot_compute_on_the_gpu_fails_the_site(fleet):
    assert "cannot compute on the GPU: RuntimeError: CUDA error: no kernel image" in fleet.tests["no-kernels"].error
    assert "delete pod fl-gpu-test" in " ".join(fleet.hosts["no-kernels"].asked("k3s")[-1])


@pytest.mark.parametrize("name", ["k3s", "microk8s", "existing-gpu"])
def test_every_site_gets_a_volume(fleet, name):
    upgrade = next(words for words in fleet.hosts[name].asked("helm") if "upgrade" in words and "fl-site" in words)
    assert "storage.persistent=true" in upgrade


def test_custom_ranges_are_configured_before_the_cluster_starts_and_cannot_change(fleet):
    launch = yaml.safe_load(fleet.hosts["microk8s"].file("/var/snap/microk8s/common/.microk8s.yaml").read_text())
    assert (launch["extraCNIEnv"]["IPv4_SERVICE_CIDR"], launch["extraSANs"]) == ("172.29.0.0/24", ["172.29.0.1"])
    config = fleet.hosts["k3s-cidr"].file("/etc/rancher/k3s/config.yaml")
    with made.sandboxes(fleet.folder, {"k3s-cidr": {}}).connect(executes=True) as connections:
        (answer,) = connections.each(["k3s-cidr"], "stage", parallel=1)
    assert "K3s was created with 172.28.0.0/16 and cannot change it" in answer.error
    assert "cluster-cidr: 172.28.0.0/16" in config.read_text()


def test_proxy_credentials_and_a_rejoin_token_reach_their_secrets_and_restart_the_pod(fleet):
    file, host = fleet.folder / "login", fleet.hosts["k3s-plain"]
    file.touch(mode=0o600)
    site = {"kubernetes": {"encrypt_secrets": False}, "proxy": {"url": "http://p:3128", "credentials_file": "login"}}

    def restarts(**arguments):
        before = len(host.asked("k3s"))
        for action, given in (("survey", {}), ("release", arguments)):
            (answer,) = connections.each(["k3s-plain"], action, parallel=1, arguments=lambda _, given=given: given)
            assert answer.ok, answer.error
        return sum("restart" in words for words in host.asked("k3s")[before:])

    with made.sandboxes(fleet.folder, {"k3s-plain": site}).connect(executes=True) as connections:
        file.write_text("anna:first\n")
        assert (restarts(), restarts(token="fl1.unused")) == (1, 0)
        file.write_text("anna:se#cond\n")
        assert (restarts(), restarts(token="fl1.again", rejoins=True)) == (1, 1)
    stored = host.state["objects"]["secret/fl-site-proxy"]["data"]["credentials"]
    assert base64.b64decode(stored) == b"anna:se#cond"
    assert host.file("/var/lib/doubles/secret").read_text().strip() == "fl1.again"
    logs = host.file("/var/lib/doubles/log").read_text() + fleet.session.store.log.read_text()
    assert not any(secret in logs for secret in (stored, "se#cond", "fl1.again"))
