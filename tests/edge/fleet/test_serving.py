"""Model servers in a fleet file: their image, their token, and the health gate."""

import json
import subprocess

import pytest

from edge.fleet import bundle, fact_sets, gate
from edge.fleet.config.serving_config import token_secret
from edge.fleet.deploys import site as deploys
from edge.fleet.desired_state import DesiredState
from edge.fleet.facts.cluster import Pods, ServingPods
from edge.fleet.operations.command import FactError
from edge.fleet.rollout import plan
from fl.errors import ConfigError
from tests.edge.fleet.test_desired_state import EXISTING, build, desired, facts
from tests.support.charts import NEWEST, manifests, only
from tests.support.errors import raises_error
from tests.support.fleet import cases, made

SERVING = {"serving": {"enabled": True, "tls_secret": "models-tls"}}
IMAGE = {"reference": "r.test/fl-serving:1", "archive": "serving.tar", "value": "serving.image"}
KEDA = {"values": {"serving": {"keda": {"enabled": True}}}}


def with_serving_image(folder):
    source = build(folder, names=()) / "source"
    made.image_archive(source / "serving.tar", layers=[b"onnxruntime"])
    bundle.build(made.bundle_source(source, images=[*made.bundle_images(), IMAGE]), folder / "bundle")
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return with_serving_image(tmp_path_factory.mktemp("bundle"))


@pytest.mark.parametrize("site", [SERVING, {"values": {"serving": {"enabled": True, "tls": {"behindProxy": True}}}}])
def test_a_serving_site_gets_the_image_by_digest(folder, site):
    state = desired(folder, site)
    (image,) = [image for image in state.images if image.value == "serving.image"]
    assert state.parsed_values["serving"]["image"]["digest"] == image.digest
    assert {blob.sha256 for blob in image.blobs} <= set(state.blobs)
    assert DesiredState.from_dict(state.to_dict()).site.is_serving


@pytest.mark.parametrize("site", [{}, SERVING | {"values": {"serving": {"enabled": False}}}])
def test_other_sites_get_neither_the_image_nor_a_token(folder, site):
    state = desired(folder, site)
    assert [image.value for image in state.images] == ["image"]
    assert not state.parsed_values.get("serving", {}).get("enabled")
    assert token_secret(state.parsed_values) is None


def test_the_chart_accepts_the_values_and_mounts_the_token_that_the_fleet_creates(folder):
    keys = SERVING["serving"] | {"client_namespaces": ["ward"], "client_cidrs": ["10.7.0.5"], "max_replicas": 7}
    values = desired(folder, {"serving": keys}).parsed_values
    options = (f"--set-json=serving={json.dumps(values['serving'])}", "--set=storage.persistent=true")
    documents = manifests("fl-site", "minimal", NEWEST, *options)
    assert only(documents, "HorizontalPodAutoscaler")["spec"]["maxReplicas"] == 7
    assert only(documents, "NetworkPolicy", "-serving")["spec"]["ingress"][1]["from"] == [
        {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "ward"}}},
        {"ipBlock": {"cidr": "10.7.0.5/32"}},
    ]
    secret = only(documents, "Deployment", "-serving")["spec"]["template"]["spec"]["volumes"][1]["secret"]
    assert (secret["secretName"], secret["items"][0]["key"]) == token_secret(values)


def test_a_bundle_without_the_image_is_refused_only_for_a_serving_site(tmp_path):
    no_image = build(tmp_path)
    assert "serving" not in desired(no_image, {}).parsed_values
    with pytest.raises(ConfigError, match="no image for its model"):
        desired(no_image, SERVING)
    assert desired(no_image, SERVING | {"values": {"serving": {"image": {"repository": "r.test/own"}}}})


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"client_cidrs": ["ward"]}, "must be a range"),
        ({"client_namespaces": ["Ward 7"]}, "serving.client_namespaces"),
        ({"max_replicas": 0}, "serving.max_replicas"),
    ],
)
def test_invalid_keys_are_refused(folder, keys, words):
    with pytest.raises(ConfigError, match=words):
        desired(folder, {"serving": keys})


def test_a_cluster_without_volumes_is_refused_before_the_release(folder):
    with pytest.raises(FactError, match=r"need a persistent volume.*StorageClass"):
        deploys._storage_options(desired(folder, EXISTING), facts(storage={"classes": []}))


def test_model_servers_need_tls_or_a_stated_proxy(folder):
    with raises_error(ConfigError, "needs_tls", key="serving.tls_secret"):
        desired(folder, {"serving": {"enabled": True}})
    assert desired(folder, SERVING).parsed_values["serving"]["tls"] == {"existingSecret": "models-tls"}
    proxied = desired(folder, {"serving": {"enabled": True, "behind_tls_proxy": True}})
    assert proxied.parsed_values["serving"]["tls"] == {"behindProxy": True}


def test_the_token_is_generated_on_the_host_and_differs_each_time():
    case = cases.read("operations", "kube.random_secret", "absent")
    case["arguments"]["kubectl"] = "cat; :"
    case["facts"] = {name.replace("k3s kubectl", "cat; :"): output for name, output in case["facts"].items()}
    (command,) = cases.run_case("kube.random_secret", case)
    tokens = {subprocess.check_output(["sh", "-c", command["run"]], text=True) for _ in range(2)}
    assert [len(bytes.fromhex(token)) for token in tokens] == [32, 32]


@pytest.mark.parametrize(
    ("site", "reasons", "problem"),
    [
        ({}, ["", "ContainerCreating", "Terminating"], ""),
        ({}, [], "there is no model server"),
        ({}, ["ErrImageNeverPull"], "model server server-0 is not ready: ErrImageNeverPull"),
        (KEDA, [], ""),
        (KEDA, ["ContainerCreating"], ""),
        (KEDA, ["CrashLoopBackOff"], "model server server-0 is not ready: CrashLoopBackOff"),
    ],
)
def test_the_gate_needs_one_ready_model_server_and_ignores_autoscaling(folder, site, reasons, problem):
    state = desired(folder, SERVING | site)
    answers = {
        "HelmRelease(release=fl-site)": {"revisions": [{"status": "deployed", "digest": state.digest}]},
        "Pods()": [{"name": "site", "is_ready": True, "restarts": 0}],
        "ServingPods()": [
            {"name": f"server-{number}", "is_ready": not reason, "reason": reason, "restarts": 0}
            for number, reason in enumerate(reasons)
        ],
    }
    assert gate.health_problem(answers, state, None, asks_centre=False) == problem
    assert gate.restarts(answers) == {"site": 0}


def test_the_sites_pods_and_its_join_request_are_selected_without_the_model_servers(folder):
    state = desired(folder, SERVING)
    selectors = {fact: arguments.get("selector") for fact, arguments in fact_sets.health(state)}
    assert selectors[Pods].endswith("component!=serving")
    assert selectors[ServingPods].endswith("component=serving")
    assert fact_sets.joining(state)[0][1]["selector"] == selectors[Pods]


@pytest.mark.extended
def test_a_rollout_imports_the_image_and_creates_the_token_once(tmp_path):
    (tmp_path / "source").mkdir()
    made.image_archive(tmp_path / "source/serving.tar", layers=[b"onnxruntime"])
    made.sandbox_bundle(tmp_path, images=[*made.bundle_images(), IMAGE])
    session = made.sandboxes(tmp_path, {"a": SERVING})
    session.host("a", internet=False)

    def planned():
        with session.connect(executes=False) as connections:
            (answer,) = connections.each(["a"], "plan", parallel=1)
        assert answer.ok, answer.error
        return plan.planned(session.wanted["a"], answer.result, "").changes

    changes = planned()
    assert "import r.test/fl-serving:1" in changes["image"]
    assert "create the serving token" in changes["cluster"]
    with session.connect(executes=True) as connections:
        (staged,) = connections.each(["a"], "stage", parallel=1)
        (released,) = connections.each(["a"], "release", parallel=1, arguments=lambda _: {"token": "fl1.token"})
    assert (staged.error, released.error) == ("", "")
    assert planned().keys().isdisjoint({"image", "cluster", "helm"})
