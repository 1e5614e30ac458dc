"""What the site's chart provides for the conformance test and for the probe of the NetworkPolicy."""

import shutil

import pytest
import yaml

from edge.cluster.identity import FILES
from edge.fleet.desired_state import REVISION_ANNOTATION
from edge.runner.executors.pods.config import PodConfig
from fl.config import load
from fl.config.toml import parse_toml
from fl.protocol.handshake import REVISION
from tests.support.charts import HELM, NEWEST, manifests, only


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


def requires_isolation(*options, chart="fl-site"):
    pods_file = only(manifests(chart, "minimal", NEWEST, *options), "ConfigMap")["data"]["pods.toml"]
    return load(PodConfig, parse_toml(pods_file, "")).require_network_policy


def test_isolation_is_required_unless_the_owner_waives_it():
    assert requires_isolation()
    assert all(requires_isolation(f"--values={preset}") for preset in (HELM / "fl-site/presets").iterdir())
    assert not requires_isolation("--set=networkPolicy.required=false")


def test_a_reused_default_does_not_waive_isolation(tmp_path):
    copy = shutil.copytree(HELM / "fl-site", tmp_path / "fl-site")
    defaults = yaml.safe_load((copy / "values.yaml").read_text())
    defaults["networkPolicy"]["required"] = False
    del defaults["storage"]["abandon"]
    (copy / "values.yaml").write_text(yaml.safe_dump(defaults))
    assert requires_isolation(chart=str(copy))


def test_the_test_pod_sends_its_token_only_within_the_sites_node():
    affinity = only(manifests("fl-site"), "Pod", "-test-task")["spec"]["affinity"]["podAffinity"]
    (term,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["topologyKey"] == "kubernetes.io/hostname"
    assert term["labelSelector"]["matchExpressions"][0]["values"] == ["site"]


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
