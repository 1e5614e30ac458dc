"""The model servers of the site's chart."""

import shutil
import tomllib

import pytest
import yaml

from edge.cluster import owner_files
from edge.home import Home
from edge.site_file import SiteFile
from fl.config import load
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.templates import check_complete
from tests.support.charts import HELM, NEWEST, RefusedError, manifests, of_kind, only, refusal, text
from tests.support.policies import STRICT

ENABLED = "serving.enabled=true,serving.tls.behindProxy=true"
KEY = "00112233445566778899aabbccddeeff" * 2
COMPONENT = "app.kubernetes.io/component"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def render(values=""):
    return manifests("fl-site", "minimal", NEWEST, "--set", f"{ENABLED},{values}".rstrip(","))


def pod(documents, ending="-serving"):
    return only(documents, "Deployment", ending)["spec"]["template"]["spec"]


def test_there_is_no_model_server_by_default():
    assert "serving" not in text("fl-site")


def test_a_model_server_mounts_only_the_models_and_its_own_secrets_read_only():
    documents = manifests("fl-site", "serving")
    spec = pod(documents)
    (container,) = spec["containers"]
    sources = [volume.get("persistentVolumeClaim") or volume["secret"] for volume in spec["volumes"]]
    names = [source.get("claimName") or source["secretName"] for source in sources]
    assert names == ["fl-fl-site-models", "inference", "inference-tls"]
    assert all(mount["readOnly"] for mount in container["volumeMounts"])
    assert spec["automountServiceAccountToken"] is False
    assert "serviceAccountName" not in spec
    assert {"name": "ORT_DISABLE_TELEMETRY", "value": "1"} in container["env"]
    assert {"name": "models", "mountPath": "/models"} in pod(documents, "fl-site")["containers"][0]["volumeMounts"]


def test_the_link_polls_the_headless_service_and_is_the_only_pod_that_may():
    documents = render()
    settings = load(SiteFile, tomllib.loads(only(documents, "ConfigMap")["data"]["site.toml"])).serving
    service = only(documents, "Service", "-status")
    (port,) = (entry["port"] for entry in service["spec"]["ports"])
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)
    assert settings.servers == f"{service['metadata']['name']}.fl-system.svc:{port}"
    assert {f"--models={settings.models_dir}", f"--status-port={port}"} <= set(pod(documents)["containers"][0]["args"])
    # Without clients there is no second rule, because an empty list of peers would allow everyone.
    (ingress,) = only(documents, "NetworkPolicy", "-serving")["spec"]["ingress"]
    egress = only(documents, "NetworkPolicy", "fl-site")["spec"]["egress"][-1]
    for rule, peers, component in ((ingress, "from", "site"), (egress, "to", "serving")):
        assert [peer["podSelector"]["matchLabels"][COMPONENT] for peer in rule[peers]] == [component]
        assert rule["ports"] == [{"port": port, "protocol": "TCP"}]


def test_no_policy_gives_a_model_server_egress():
    documents = manifests("fl-site", "every-option", NEWEST, "--set", ENABLED)
    labels = only(documents, "Deployment", "-serving")["spec"]["template"]["metadata"]["labels"].items()
    specs = [policy["spec"] for policy in of_kind(documents, "NetworkPolicy")]
    own = [spec for spec in specs if spec["podSelector"].get("matchLabels", {}).items() <= labels]
    assert own
    assert all("Egress" in spec["policyTypes"] and "egress" not in spec for spec in own)


def test_a_read_write_once_volume_keeps_all_its_pods_on_one_node():
    own = f"affinity.podAffinity.{REQUIRED}[0].topologyKey=zone"
    for ending, beside in (("-serving", ["site"]), ("fl-site", ["site", "serving"])):
        given, added = pod(render(own), ending)["affinity"]["podAffinity"][REQUIRED]
        assert (given["topologyKey"], added["topologyKey"]) == ("zone", "kubernetes.io/hostname")
        assert added["labelSelector"]["matchExpressions"] == [{"key": COMPONENT, "operator": "In", "values": beside}]
        assert "affinity" not in pod(manifests("fl-site", "serving-keda"), ending)


def test_keda_can_be_enabled_and_disabled_on_a_site_that_serves():
    # KEDA's webhook (verifyHpas) skips an autoscaler with this annotation, and its finalizer restores the replicas.
    autoscaler = only(manifests("fl-site", "serving"), "HorizontalPodAutoscaler")
    assert autoscaler["metadata"]["annotations"] == {"validations.keda.sh/hpa-ownership": "false"}
    scaled = only(manifests("fl-site", "serving-keda"), "ScaledObject")
    assert scaled["spec"]["advanced"] == {"restoreToOriginalReplicaCount": True}


def test_keda_replaces_the_autoscaler_and_its_interceptor_may_connect():
    documents = manifests("fl-site", "serving-keda")
    route, scaled = only(documents, "InterceptorRoute"), only(documents, "ScaledObject")["spec"]
    deployment, service = only(documents, "Deployment", "-serving"), only(documents, "Service", "-serving")
    assert not of_kind(documents, "HorizontalPodAutoscaler")
    assert "replicas" not in deployment["spec"]
    assert route["spec"]["target"] == {"service": service["metadata"]["name"], "port": 8080}
    assert (scaled["scaleTargetRef"]["name"], scaled["minReplicaCount"]) == (deployment["metadata"]["name"], 0)
    trigger = {"scalerAddress": "http-scaler.scaling:9090", "interceptorRoute": route["metadata"]["name"]}
    assert scaled["triggers"] == [{"type": "external-push", "metadata": trigger}]
    (peer,) = only(documents, "NetworkPolicy", "-serving")["spec"]["ingress"][1]["from"]
    assert peer == {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "scaling"}}}


def test_the_initial_policy_is_the_strict_policy_with_the_serving_values(tmp_path):
    file, home = tmp_path / "serving.toml", Home(tmp_path)
    file.write_text(only(manifests("fl-site", "serving"), "ConfigMap")["data"]["initial-serving.toml"])
    extended = owner_files.with_serving(STRICT, file)
    check_complete(extended, file)
    serving = {"models": ["production", "sepsis/triage"], "keys": [KEY], "share_metrics": True}
    assert not owner_files.has_serving_of(home, extended)
    home.policy.write_text(STRICT)
    assert not owner_files.has_serving_of(home, extended)
    home.policy.write_text(extended)
    assert owner_files.has_serving_of(home, extended)
    assert Policy.from_file(home.policy) == Policy.from_tables(tomllib.loads(STRICT) | {"serving": serving})
    file.write_text("[serving]\n[data]\nmin_rows = 0\n")
    with pytest.raises(ConfigError, match="and nothing else"):
        owner_files.with_serving(STRICT, file)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("storage.persistent=false", "needs a persistent volume"),
        ("serving.storage.existingClaim=fl-fl-site-home", "the claim with the site's keys"),
        ("runner.mode=warm,data[0].name=a,data[0].claimName=c,serving.storage.existingClaim=c", "claim of the data a"),
        ("serving.tls.existingSecret=fl-site-identity", "the site's identity or join token"),
        ("serving.autoscaling.minReplicas=5", "more than maxReplicas"),
        ("serving.resources.requests.cpu=null", "requests.cpu, which is unset"),
        ("serving.keda.enabled=true", "serving.keda.hosts is empty"),
        ("serving.keda.enabled=true,serving.tls.existingSecret=tls", "plain HTTP"),
        ("serving.image.tag=latest", "serving.image.tag is latest"),
        ("policy.serving.models={a}", "needs both models and keys"),
        (f"policy.serving.models={{a}},policy.serving.keys={{{KEY}}},policy.publicKey={KEY}", "the initial policy"),
        ("serving.tls.behindProxy=false", "serving.tls.existingSecret is empty"),
    ],
)
def test_invalid_values_are_refused(values, words):
    assert words in refusal("fl-site", "--set", ENABLED, "--set", values)


def test_a_model_server_has_tls_unless_the_owner_states_a_proxy():
    assert "--behind-tls-proxy" in pod(render())["containers"][0]["args"]
    arguments = pod(render("serving.tls.behindProxy=false,serving.tls.existingSecret=tls"))["containers"][0]["args"]
    assert "--tls-cert=/etc/fedfleet/tls/tls.crt" in arguments
    assert "--behind-tls-proxy" not in arguments


def test_an_upgrade_that_reuses_older_values_cannot_enable_serving_without_its_defaults(tmp_path):
    copy = shutil.copytree(HELM / "fl-site", tmp_path / "fl-site")
    defaults = yaml.safe_load((copy / "values.yaml").read_text())
    del defaults["serving"]
    (copy / "values.yaml").write_text(yaml.safe_dump(defaults))
    with pytest.raises(RefusedError, match="--reset-then-reuse-values"):
        text(str(copy), "minimal", NEWEST, "--set", ENABLED)
