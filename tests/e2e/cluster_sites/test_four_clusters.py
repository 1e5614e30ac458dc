"""The main job, with a centre and three sites in four clusters and the charts' defaults: ``bash .ci/cluster sites``.

The Helm tutorial installs them. After its run, one owner adds a GPU, and another changes to the mode ``warm``.
"""

import copy
import json
import runpy
import shutil
import socket
import tomllib

import pytest
import torch
import yaml
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from tests.e2e.cluster_sites.machines import provide, tables_of
from tests.e2e.cluster_sites.tutorial import Tutorial
from tests.support.cluster import k3s_addons, network_policies
from tests.support.cluster.releases import CONTROL_PORT, GATEWAY_PORT, Laptop

pytestmark = [pytest.mark.cluster, pytest.mark.extended("sites"), pytest.mark.timeout(3600)]

GPU_SITE = "cleveland"
CPU_SITE = "hungarian"
WARM_SITE = "va"
ROUNDS = 2

PRINT_REACHABLE = """
import json, socket, sys
for name, address in json.load(sys.stdin).items():
    with socket.socket() as connection:
        connection.settimeout(5)
        if connection.connect_ex(tuple(address)) == 0:
            print(name)
"""


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    with provide(tmp_path_factory.mktemp("homes")) as machines:
        yield machines


@pytest.fixture(scope="module")
def tutorial(machines):
    tutorial = Tutorial(machines)
    try:
        with machines.site_policies_enforced():
            tutorial.follow()
    finally:
        print(machines.describe())
    return tutorial


@pytest.fixture(scope="module")
def centre(machines, tutorial):
    return machines.centre


@pytest.fixture(scope="module")
def sites(machines, tutorial):
    """The sites by id, each in another mode."""
    images = yaml.safe_load((tutorial.directory / "fl-site-images.yaml").read_text())
    changes = {
        GPU_SITE: {"gpu": {"count": 1}},
        WARM_SITE: {"runner": {"mode": "warm"}, "image": images["tasks"]["image"]},
    }
    k3s_addons.advertise_gpu(machines.sites[GPU_SITE].kube)
    for site_id, values in changes.items():
        tutorial.add_values(site_id, yaml.safe_dump(values))
        machines.owners[site_id].start(f"sh invitation-{site_id}/install.sh")
    for site_id in changes:
        assert f"{site_id} is connected" in machines.owners[site_id].finish()
        machines.sites[site_id].wait_ready()
    return machines.sites


@pytest.fixture(autouse=True)
def diagnostics(machines):
    """Print the state of all clusters, which pytest shows after a failure."""
    yield
    print(machines.describe())


def statuses(checks):
    return {name: check["status"] for name, check in checks.items()}


def plain_fedavg(model, tables, training):
    # One batch holds a whole table, so that this loop need not imitate the shuffling.
    assert all(len(targets) <= training["batch_size"] for _, targets in tables)
    total_rows = sum(len(targets) for _, targets in tables)
    for _ in range(ROUNDS):
        mean = dict.fromkeys(model.state_dict(), 0)
        for features, targets in tables:
            local = copy.deepcopy(model)
            optimiser = torch.optim.SGD(local.parameters(), lr=training["learning_rate"], momentum=0.9)
            for _ in range(training["epochs"]):
                optimiser.zero_grad()
                cross_entropy(local(features), targets).backward()
                optimiser.step()
            for name, tensor in local.state_dict().items():
                mean[name] += tensor * len(targets) / total_rows
        model.load_state_dict(mean)
    return model


def assert_secure_fedavg(result, directory, sites):
    """Check a run of the task in a directory, which also has its exported model."""
    assert result["status"] == "completed"
    assert result["is_secure"]
    assert [round_["survivors"] for round_ in result["rounds"]] == [len(sites)] * ROUNDS
    task = runpy.run_path(str(directory / "heart_task.py"))
    training = tomllib.loads((directory / "run.toml").read_text())["training"]
    tables = [task["read_table"](tables_of(site) / "train.csv") for site in sites.values()]
    expected = plain_fedavg(task["network"](), tables, training)
    trained = load_file(directory / "model.safetensors")
    torch.testing.assert_close(trained, dict(expected.state_dict()), rtol=0, atol=1e-6)


def test_the_tutorials_secure_run_equals_plain_fedavg(machines, tutorial):
    result = json.loads(machines.centre.fl("run", "show", tutorial.run, "--json"))
    assert_secure_fedavg(result, tutorial.directory, machines.sites)


def test_the_clusters_have_pulled_their_images_from_the_registry(machines, tutorial):
    for release in (machines.centre, *machines.sites.values()):
        image = yaml.safe_load((tutorial.directory / f"{release.chart}-images.yaml").read_text())["image"]
        (container,) = release.wait_ready()["status"]["containerStatuses"]
        assert container["imageID"] == "{repository}@{digest}".format(**image)
        assert image["repository"].startswith(machines.substitutions["registry.example.org"])


def test_only_the_operators_network_reaches_the_control_plane(machines, centre):
    control_plane = (centre.kube.node_address, CONTROL_PORT)
    socket.create_connection(control_plane, 30, source_address=(centre.kube.outer_address, 0)).close()
    with pytest.raises(TimeoutError):
        socket.create_connection(control_plane, 5, source_address=(machines.sites[CPU_SITE].kube.outer_address, 0))
    (port,) = centre.kube.get("Service", "fl-server-control", centre.namespace)["spec"]["ports"]
    assert "nodePort" not in port


def test_a_site_reaches_only_the_port_of_the_gateway(centre, sites):
    centre_pod = centre.wait_ready()["status"]["podIP"]
    with socket.create_server(("", 0)) as router:
        for site in sites.values():
            listeners = {
                "gateway": (centre.kube.node_address, GATEWAY_PORT),
                "control-load-balancer": (centre.kube.node_address, CONTROL_PORT),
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


def test_a_remote_users_task_is_approved_and_its_secure_run_equals_plain_fedavg(machines, tutorial, centre, sites):
    # When a pod is replaced, the kubelet applies fsGroup to the keys that are already in its volume.
    for release in (centre, *sites.values()):
        release.restart()
        release.wait_ready()
    directory = centre.directory / "rita"
    laptop = Laptop(directory, FEDFLEET_LOGIN_FILE=str(directory / "login.json"))
    machines.operator.run("fl server user add rita --role operator --grant submit-code --login --out rita.login")
    laptop.fl("server", "login", input=(tutorial.directory / "rita.login").read_text())
    for name in ("heart_task.py", "run.toml"):
        shutil.copy(tutorial.directory / name, laptop.directory)
    start = ("run", "start", "run.toml", "--purpose", "Reproduce the model", "--idempotency-key", "heart", "--json")

    with machines.site_policies_enforced():
        run = json.loads(laptop.fl(*start, "--detach"))["run"]
        studies = {site: site.pending_study()["id"] for site in sites.values()}
        assert "waiting for approval" in laptop.fl("run", "show", run)
        for site, study in studies.items():
            assert "class Heart(Task)" in site.fl_site("study", "show", study)
            site.fl_site("study", "approve", study, "--until", "2099-12-31", "--accept-risk")
        laptop.fl(*start, timeout_s=2400)  # with the same key, it follows that run to its end

    result = json.loads(laptop.fl("run", "show", run, "--json"))
    (warning,) = result["data_warnings"]
    assert "GPU" in warning["message"]
    assert warning["sites"] == [GPU_SITE]
    for release in (centre, *sites.values()):  # no probe or memory limit has ended a container
        assert release.wait_ready()["status"]["containerStatuses"][0]["restartCount"] == 0

    model = result["models"][-1]
    laptop.fl("model", "download", str(model), "model.safetensors")
    assert_secure_fedavg(result, laptop.directory, sites)
