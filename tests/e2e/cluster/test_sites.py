"""The site's chart in a real cluster: enrolment, training, failures and recovery."""

import pytest

from edge.runner.executors.pods.spec import MANAGED_BY
from tests.support.cluster.sites import ARBITRARY_IDS, SITES, helm

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900), pytest.mark.extended]


def test_a_run_survives_the_deletion_of_a_task_pod_and_of_all_pods_of_a_site(fleet):
    with fleet.held_run(3) as run:
        for number, namespaces in enumerate((["fl-tasks-berlin"], ["fl-tasks-turin", "fl-system-turin"]), 1):
            run.reach(number)
            for namespace in namespaces:
                pods = fleet.kube.pods(namespace, "app.kubernetes.io/component in (site, task)")
                assert pods
                for pod in pods:  # an earlier Flower app's pod may still be idle
                    fleet.kube.delete("Pod", pod["metadata"]["name"], namespace, grace_s=0)
        run.finish()


def test_an_upgrade_to_a_pinned_site_with_an_arbitrary_user_and_its_rollback_lose_no_round(fleet):
    with fleet.held_run(3) as run:
        old = fleet.pod("lyon")["metadata"]["name"]
        fleet.install("lyon", podSecurity=ARBITRARY_IDS, nodeName="n1")
        fleet.kube.wait_gone("Pod", old, "fl-system-lyon")
        run.reach(2)
        (task,) = fleet.kube.pods("fl-tasks-lyon", f"app.kubernetes.io/managed-by={MANAGED_BY}")
        for pod in (upgraded := fleet.pod("lyon"), task):
            assert ARBITRARY_IDS.items() <= pod["spec"]["securityContext"].items()
        helm("rollback", "site", "-n", "fl-system-lyon")
        fleet.kube.wait_gone("Pod", upgraded["metadata"]["name"], "fl-system-lyon")
        run.finish()


def test_a_drained_node_gets_the_same_sites_back_without_their_join_tokens(fleet):
    kube = fleet.kube

    def node_keys():
        return [kube.get("Secret", "fl-site-identity", f"fl-system-{site}")["data"]["node.key"] for site in SITES]

    def is_unschedulable(site):
        conditions = (fleet.pod(site) or {}).get("status", {}).get("conditions", [])
        return any(one.get("reason") == "Unschedulable" for one in conditions)

    fleet.wait_ready(*SITES)
    before = node_keys()
    kube.patch("Node", "n1", {"spec": {"unschedulable": True}})
    try:
        kube.wait(lambda: kube.get("Node", "n1")["spec"].get("taints"), "the node is cordoned")
        for site in SITES:
            name, namespace = fleet.pod(site)["metadata"]["name"], f"fl-system-{site}"
            kube.delete("Secret", "fl-site-join", namespace)
            body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": namespace}}
            kube.core.create_namespaced_pod_eviction(name, namespace, body)
        kube.wait(lambda: all(map(is_unschedulable, SITES)), "pods that wait for a node", 120, fleet.namespaces)
    finally:
        kube.patch("Node", "n1", {"spec": {"unschedulable": False}})
    fleet.wait_ready(*SITES)
    assert node_keys() == before


def test_nothing_is_left_after_uninstall_but_the_identity_and_the_state(fleet):
    helm("uninstall", "site", "-n", "fl-system-lyon", "--ignore-not-found")
    fleet.kube.wait(lambda: not fleet.kube.list("Pod", "fl-system-lyon"), "removal of the site's pod", 120)
    fleet.kube.wait(
        lambda: not (fleet.kube.get("Namespace", "fl-tasks-lyon") and fleet.kube.list("Pod", "fl-tasks-lyon")),
        "removal of its task pods", 120,
    )  # fmt: skip
    assert fleet.kube.get("Secret", "fl-site-identity", "fl-system-lyon")["data"]["node.key"]
    assert fleet.kube.get("PersistentVolumeClaim", "site-fl-site-home", "fl-system-lyon")["status"]["phase"] == "Bound"
