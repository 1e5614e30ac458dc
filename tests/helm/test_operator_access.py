"""What an operator needs to administer the centre from another machine."""

import pytest

from tests.support.charts import NEWEST, containers, manifests, of_kind, only, refusal

RANGES = "control.loadBalancer.sourceRanges={198.51.100.0/24}"


def test_the_public_key_can_come_from_a_file_that_ends_with_a_newline(tmp_path):
    key = "ab" * 32
    (tmp_path / "key").write_text(f"{key}\r\n")
    options = ("--set", "rosterAuthority.keyHere=false", "--set-file", f"rosterAuthority.publicKey={tmp_path}/key")
    documents = manifests("fl-server", "minimal", NEWEST, *options)
    assert f"--roster-authority={key}" in dict(containers(documents))["Deployment/fl-fl-server/prepare"]["command"]


def test_the_control_plane_is_exposed_only_to_the_named_networks():
    assert {service["spec"]["type"] for service in of_kind(manifests("fl-server"), "Service")} == {"ClusterIP"}
    spec = only(manifests("fl-server", "minimal", NEWEST, "--set", RANGES), "Service", "-control")["spec"]
    assert spec["loadBalancerSourceRanges"] == ["198.51.100.0/24"]
    assert spec["allocateLoadBalancerNodePorts"] is False
    assert [port["targetPort"] for port in spec["ports"]] == ["control"]


def test_the_load_balancer_leads_to_separate_api_pods():
    documents = manifests("fl-server", "api-fixed")
    api_pods = only(documents, "Deployment", "-api")["spec"]["selector"]["matchLabels"]
    assert only(documents, "Service", "-control")["spec"]["selector"] == api_pods


@pytest.mark.parametrize(
    ("value", "reason"),
    [("settings.control.insecure_http=true", "without TLS"), ("control.enabled=false", "needs the control plane")],
)
def test_the_load_balancer_needs_a_control_plane_with_tls(value, reason):
    assert reason in refusal("fl-server", "--set", RANGES, "--set", value)
