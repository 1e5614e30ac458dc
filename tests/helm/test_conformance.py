"""What the site's chart provides for the conformance test and for the probe of the NetworkPolicy."""

import pytest
import yaml

from edge.cluster.identity import FILES
from edge.fleet.desired_state import REVISION_ANNOTATION
from edge.runner.pods.config import PodConfig
from fl.config import load
from fl.config.toml import parse_toml
from fl.protocol.handshake import REVISION
from tests.support.charts import HELM, NEWEST, manifests, only, refusal


def site_pod(documents):
    return only(documents, "Deployment")["spec"]["template"]["spec"]


def environment(pod):
    return {entry["name"]: entry.get("value") for entry in pod["containers"][0]["env"]}


@pytest.mark.parametrize(("port", "probed"), [(9443, 9444), (8079, 8078), (65535, 65534)])
def test_only_the_tasks_egress_rule_denies_the_probed_port(port, probed):
    documents = manifests("fl-site", "minimal", NEWEST, f"--set=tasks.port={port}")
    assert environment(site_pod(documents))["FEDFLEET_PROBE_PORT"] == str(probed)
    from_tasks = only(documents, "NetworkPolicy", "site")["spec"]["ingress"][-1]
    (to_runner,) = only(documents, "NetworkPolicy", "-tasks")["spec"]["egress"]
    assert [entry["port"] for entry in from_tasks["ports"]] == [port, probed]
    assert [entry["port"] for entry in to_runner["ports"]] == [port]


def test_isolation_is_required_only_on_request_and_only_of_task_pods():
    def pods_file(case):
        return parse_toml(only(manifests("fl-site", case), "ConfigMap")["data"]["pods.toml"], "")

    assert not load(PodConfig, pods_file("minimal")).require_network_policy
    assert load(PodConfig, pods_file("every-option")).require_network_policy
    assert "networkPolicy.required" in refusal("fl-site", "--set=runner.mode=warm,networkPolicy.required=true")


def test_the_test_pod_gets_its_token_and_nothing_else_of_the_identity():
    pod = only(manifests("fl-site"), "Pod", "-test-task")["spec"]
    (volume,) = pod["volumes"]
    assert [FILES[item["key"]] for item in volume["secret"]["items"]] == ["keys/conformance.token"]
    assert not pod["automountServiceAccountToken"]


def test_a_warm_site_gets_the_gpus_groups_and_expects_the_gpu():
    pod = site_pod(manifests("fl-site", "warm"))
    assert pod["securityContext"]["supplementalGroups"] == [44]
    assert environment(pod)["FEDFLEET_HAS_GPU"] == "1"


def test_the_chart_states_the_revision_of_its_images():
    chart = yaml.safe_load((HELM / "fl-site/Chart.yaml").read_text())
    assert chart["annotations"][REVISION_ANNOTATION] == str(REVISION)
