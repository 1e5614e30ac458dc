"""GPUs in a real cluster whose node advertises some: discovery, allocation and device plugin scheduling."""

import shlex
import subprocess
import time

import pytest
import yaml

from edge.fleet.gpu import nvidia
from edge.home import Home
from edge.runner.executors.pods import failures, spec
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.devices import DeviceWatch
from edge.runner.executors.pods.spec import Owner, PodParameters
from fl.config import load
from tests.support.charts import NEWEST, manifests, of_kind, tools
from tests.support.cluster.kube import KUBECONFIG, UNSCHEDULABLE

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.extended]

NAMESPACE, NODE = "fl-gpus", "n1"
BASICS = f"""
apiVersion: v1
kind: Namespace
metadata: {{name: {NAMESPACE}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: clinic, namespace: {NAMESPACE}}}
"""
PLUGIN = {
    "apiVersion": "apps/v1",
    "kind": "DaemonSet",
    "metadata": {"name": "plugin", "namespace": NAMESPACE},
    "spec": {
        "selector": {"matchLabels": {"app": "plugin"}},
        "template": {
            "metadata": {"labels": {"app": "plugin"}},
            "spec": {
                "containers": [{"name": "plugin", "image": "localhost/pause:1", "imagePullPolicy": "Never"}],
                "affinity": {
                    "nodeAffinity": {
                        "requiredDuringSchedulingIgnoredDuringExecution": {
                            "nodeSelectorTerms": [
                                {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}
                                for key, value in nvidia.PLUGIN_NODE_LABELS.items()
                            ]
                        }
                    }
                },
            },
        },
    },
}
"""A DaemonSet with the affinity of NVIDIA's chart since 0.15.0, and an image that does nothing."""


def text_of(*documents):
    """Objects as one text."""
    return yaml.safe_dump_all(documents)


def offer(kube, count):
    """Have the node advertise GPUs, as a device plugin does."""
    change = {"status": {"capacity": {nvidia.MAKER.resource: count}, "allocatable": {nvidia.MAKER.resource: count}}}
    kube.core.patch_node_status(NODE, change)


@pytest.fixture(scope="module")
def cluster(kube):
    kube.apply(BASICS)
    offer(kube, "1")
    yield kube
    offer(kube, None)
    kube.delete("Namespace", NAMESPACE)


def test_the_runner_sees_gpus_with_the_permission_from_its_chart(cluster, tmp_path):
    kubeconfig = cluster.account_kubeconfig("clinic", NAMESPACE, tmp_path / "kubeconfig")
    config = load(PodConfig, {"image": "localhost/pause:1", "limits": {"nvidia.com/gpu": "1"}})

    def found():
        watch = DeviceWatch(cluster.as_account(kubeconfig, NAMESPACE), config, Home(tmp_path), print)
        return watch.found().offered

    assert found() is None
    (role,) = of_kind(manifests("fl-site", "minimal", NEWEST, "--set", "gpu.count=1"), "ClusterRole")
    name = role["metadata"]["name"] = f"{NAMESPACE}-nodes"
    binding = {"apiVersion": role["apiVersion"], "kind": "ClusterRoleBinding", "metadata": role["metadata"],
               "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
               "subjects": [{"kind": "ServiceAccount", "name": "clinic", "namespace": NAMESPACE}]}  # fmt: skip
    cluster.apply(text_of(role, binding))
    try:
        assert cluster.wait(found, "permission to list nodes") == {"nvidia.com/gpu": 1}
    finally:
        for kind in ("ClusterRoleBinding", "ClusterRole"):
            cluster.delete(kind, name, version="rbac.authorization.k8s.io/v1")


def task(kube, name, count):
    """A task's pod that asks for so many GPUs."""
    config = load(PodConfig, {"image": "localhost/pause:1", "namespace": NAMESPACE, "requests": {"cpu": "10m"},
                              "limits": {"memory": "64Mi", "nvidia.com/gpu": str(count)},
                              "tolerations": [UNSCHEDULABLE]})  # fmt: skip
    wanted = PodParameters(name=name, site="clinic", digest="a" * 64, address="x:1", home="/home", life_s=600)
    uid = kube.get("ServiceAccount", "clinic", NAMESPACE)["metadata"]["uid"]
    kube.apply(text_of(spec.pod(config, wanted, Owner("ServiceAccount", "clinic", uid))))
    return lambda: kube.get("Pod", name, NAMESPACE)


def test_a_task_pod_gets_one_gpu_and_a_request_for_two_is_reported_as_unschedulable(cluster):
    one, two = task(cluster, "one", 1), task(cluster, "two", 2)
    cluster.wait(lambda: one()["spec"].get("nodeName") == NODE, "a place for the task", namespaces=(NAMESPACE,))
    problem = cluster.wait(lambda: failures.diagnose(two()), "a word on the other", namespaces=(NAMESPACE,))
    assert problem.summary == "no node can take its pod"
    assert "Insufficient nvidia.com/gpu" in problem.detail


def test_the_device_plugin_is_scheduled_on_a_node_with_the_fleets_label(cluster):
    cluster.apply(text_of(PLUGIN))

    def wanted():
        return (cluster.get("DaemonSet", "plugin", NAMESPACE, "apps/v1").get("status") or {}).get(
            "desiredNumberScheduled"
        )

    cluster.wait(lambda: wanted() == 0, "the plugin to be placed nowhere")
    time.sleep(1)
    assert cluster.pods(NAMESPACE, "app=plugin") == []
    kubectl = f"{tools.program('kubectl')} --kubeconfig {KUBECONFIG} label node {NODE} {nvidia.LABEL}"
    subprocess.run(shlex.split(f"{kubectl}=true"), check=True)
    try:
        cluster.wait(lambda: wanted() == 1, "the plugin to be placed", namespaces=(NAMESPACE,))
    finally:
        subprocess.run(shlex.split(f"{kubectl}-"), check=True)
