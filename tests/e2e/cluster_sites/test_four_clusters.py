"""The main job, with a centre and three sites in four clusters and the charts' defaults: ``bash .ci/cluster sites``."""

import contextlib
import copy
import json
import shutil
import socket

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from tests.e2e.cluster_sites import heart_tables, heart_task
from tests.support.cluster import closed_network, k3s_addons, network_policies
from tests.support.cluster.releases import CONTROL_PORT, GATEWAY_PORT, CentreRelease, SiteRelease, image_values

pytestmark = [pytest.mark.cluster, pytest.mark.extended("sites"), pytest.mark.timeout(3600)]

GPU_SITE = "cleveland"
CPU_SITE = "hungarian"
WARM_SITE = "va"
CENTRE_INDEX = 2
SITE_INDEXES = {GPU_SITE: 3, CPU_SITE: 4, WARM_SITE: 5}

ROUNDS = 2
EPOCHS = 5
LEARNING_RATE = 0.1
# One batch holds a whole table, so that the plain loop need not imitate the shuffling.
RUN = f"""
[run]
name = "heart"
rounds = {ROUNDS}
dataset = "heart"
[task]
name = "heart_task:Heart"
[training]
epochs = {EPOCHS}
learning_rate = {LEARNING_RATE}
batch_size = 256
[secagg]
"""
PRINT_REACHABLE = """
import json, socket, sys
for name, address in json.load(sys.stdin).items():
    with socket.socket() as connection:
        connection.settimeout(5)
        if connection.connect_ex(tuple(address)) == 0:
            print(name)
"""


def tables_of(site):
    return site.kube.state / "tables/heart"


def values_of(site):
    values = {
        "data": [{"name": "tables", "hostPath": str(tables_of(site).parent)}],
        "datasets": [{"name": "heart", "volume": "tables", "subPath": "heart"}],
    }
    if site.id == WARM_SITE:
        values |= {"runner": {"mode": "warm"}, "image": image_values("site-torch")}
    else:
        values["tasks"] = {"image": image_values("site-torch")}
    if site.id == GPU_SITE:
        values["gpu"] = {"count": 1}
    return values


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    with closed_network.cluster(CENTRE_INDEX, "server") as kube, network_policies.enforced(kube):
        closed_network.forward_only(kube.node_address, GATEWAY_PORT)
        centre = CentreRelease(kube, tmp_path_factory.mktemp("centre"))
        centre.install()
        yield centre


@pytest.fixture(scope="module")
def sites(centre, tmp_path_factory):
    """The sites by id, enrolled and in the roster. Their clusters enforce NetworkPolicies only where a test says so."""
    sites = {}
    with contextlib.ExitStack() as stack:
        for site_id, index in SITE_INDEXES.items():
            images = ["site-torch"] if site_id == WARM_SITE else ["site", "site-torch"]
            kube = stack.enter_context(closed_network.cluster(index, *images))
            site = SiteRelease(site_id, kube, tmp_path_factory.mktemp(site_id))
            heart_tables.write(site_id, tables_of(site))
            if site_id == GPU_SITE:
                k3s_addons.advertise_gpu(kube)
            site.install(centre, values_of(site))
            sites[site_id] = site
        for site in sites.values():
            centre.approve(site)
        centre.sign_roster()
        for site in sites.values():
            site.wait_ready()
        yield sites


@pytest.fixture(autouse=True)
def diagnostics(centre, sites):
    """Print the state of all clusters, which pytest shows after a failure."""
    yield
    for release in (centre, *sites.values()):
        print(release.describe())


def statuses(checks):
    return {name: check["status"] for name, check in checks.items()}


def plain_fedavg(tables):
    model = heart_task.network()
    total_rows = sum(len(targets) for _, targets in tables)
    for _ in range(ROUNDS):
        mean = dict.fromkeys(model.state_dict(), 0)
        for features, targets in tables:
            local = copy.deepcopy(model)
            optimiser = torch.optim.SGD(local.parameters(), lr=LEARNING_RATE, momentum=0.9)
            for _ in range(EPOCHS):
                optimiser.zero_grad()
                cross_entropy(local(features), targets).backward()
                optimiser.step()
            for name, tensor in local.state_dict().items():
                mean[name] += tensor * len(targets) / total_rows
        model.load_state_dict(mean)
    return model


def test_a_site_reaches_only_the_port_of_the_gateway(centre, sites):
    centre_pod = centre.wait_ready()["status"]["podIP"]
    with socket.create_server(("", 0)) as router:
        for site in sites.values():
            listeners = {
                "gateway": (centre.kube.node_address, GATEWAY_PORT),
                "control-service": (centre.control_address(), CONTROL_PORT),
                "control-pod": (centre_pod, CONTROL_PORT),
                "api-server": (centre.kube.node_address, 6443),
                "router": (site.kube.outer_address, router.getsockname()[1]),
            }
            listeners |= {other.id: (other.kube.node_address, 6443) for other in sites.values() if other is not site}
            for address in listeners.values():  # each one accepts connections from elsewhere
                socket.create_connection(address, timeout=30).close()
            reached = site.execute("python", "-c", PRINT_REACHABLE, stdin=json.dumps(listeners))
            assert reached.stdout.split() == ["gateway"]


def test_helm_test_passes_at_the_centre(centre):
    assert "Succeeded" in centre.helm("test", "fl-server")


def test_conformance_passes_in_mode_warm(sites):
    site = sites[WARM_SITE]
    with network_policies.enforced(site.kube):
        checks = site.conformance()
        site.helm("test", "fl-site")
    assert statuses(checks) == {"task": "ok", "training": "ok", "dataset heart": "ok"}
    assert "training: ok" in site.helm_test_log()


def test_conformance_warns_the_owner_and_the_centre_until_network_policies_are_enforced(centre, sites):
    site = sites[CPU_SITE]

    def is_centre_warned():
        return "NetworkPolicy is not enforced" in centre.fl("server", "site", "show", site.id, "--json")

    passed = {"task": "ok", "training": "ok", "dataset heart": "ok"}
    assert statuses(site.conformance()) == passed | {"network policy": "warning"}
    centre.kube.wait(is_centre_warned, "the warning at the centre")
    with network_policies.enforced(site.kube):
        assert statuses(site.conformance()) == passed | {"network policy": "ok"}
        site.helm("test", "fl-site")
    assert "network policy: ok" in site.helm_test_log()
    centre.kube.wait(lambda: not is_centre_warned(), "the end of the warning")


def test_conformance_fails_with_cause_and_fix_if_the_gpu_is_only_advertised(sites):
    site = sites[GPU_SITE]
    with network_policies.enforced(site.kube):
        checks = site.conformance(exit_status=1)
        assert "fl-site-test-task failed" in site.helm("test", "fl-site", check=False)
    assert statuses(checks) == {"task": "ok", "network policy": "ok", "gpu": "failed", "dataset heart": "ok"}
    assert "not built for CUDA" in checks["gpu"]["detail"]
    assert "fl-site-cuda" in checks["gpu"]["fix"]
    assert "gpu: failed: {detail}\n  fix: {fix}".format(**checks["gpu"]) in site.helm_test_log()


def test_conformance_fails_if_task_pods_may_not_read_a_dataset(sites):
    site = sites[CPU_SITE]
    tables_of(site).chmod(0o700)
    try:
        check = site.conformance(exit_status=1)["dataset heart"]
    finally:
        tables_of(site).chmod(0o755)
    assert check["status"] == "failed"
    assert "Permission denied" in check["detail"]
    assert "10001" in check["fix"]


def test_a_remote_users_task_is_approved_and_its_secure_run_equals_plain_fedavg(centre, sites):
    # When a pod is replaced, the kubelet applies fsGroup to the keys that are already in its volume.
    for release in (centre, *sites.values()):
        release.restart()
        release.wait_ready()
    laptop = centre.add_researcher("rita")
    shutil.copy(heart_task.__file__, laptop.directory)
    (laptop.directory / "run.toml").write_text(RUN)
    start = ("run", "start", "run.toml", "--purpose", "Predict heart disease", "--idempotency-key", "heart", "--json")

    with contextlib.ExitStack() as stack:
        for site in sites.values():
            stack.enter_context(network_policies.enforced(site.kube))
        run = json.loads(laptop.fl(*start, "--detach"))["run"]
        studies = {site: site.pending_study()["id"] for site in sites.values()}
        assert "waiting for approval" in laptop.fl("run", "show", run)
        for site, study in studies.items():
            assert "class Heart(Task)" in site.fl_site("study", "show", study)
            site.fl_site("study", "approve", study, "--until", "2099-12-31", "--accept-risk")
        laptop.fl(*start, timeout_s=2400)  # with the same key, it follows that run to its end

    result = json.loads(laptop.fl("run", "show", run, "--json"))
    assert result["status"] == "completed"
    assert result["is_secure"]
    assert [round_["survivors"] for round_ in result["rounds"]] == [len(sites)] * ROUNDS
    (warning,) = result["data_warnings"]
    assert "GPU" in warning["message"]
    assert warning["sites"] == [GPU_SITE]
    for release in (centre, *sites.values()):  # no probe or memory limit has ended a container
        assert release.wait_ready()["status"]["containerStatuses"][0]["restartCount"] == 0

    (model,) = result["models"]
    laptop.fl("model", "export", "--weights", str(model), "model.safetensors")
    expected = plain_fedavg([heart_task.read_table(tables_of(site) / "train.csv") for site in sites.values()])
    trained = load_file(laptop.directory / "model.safetensors")
    torch.testing.assert_close(trained, dict(expected.state_dict()), rtol=0, atol=1e-6)
