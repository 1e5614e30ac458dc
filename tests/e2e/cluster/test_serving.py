"""Model serving in a real cluster: from training to requests through the Service, autoscaling and rollback."""

import concurrent.futures
import contextlib
import json
import re
import secrets
import shutil
import ssl
import subprocess
import threading

import httpx
import numpy as np
import pytest
import yaml

from fl import predict
from fl.system.processes.supervision import program
from tests.support import pages
from tests.support.artifacts import tabular_artifact
from tests.support.cluster import egress, pod_metrics
from tests.support.cluster.kube import STATE
from tests.support.cluster.sites import Fleet, by_digest
from tests.support.model_server import request
from tests.support.post import Certificate

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900), pytest.mark.extended]

SITE, NAMESPACE, TASKS = "graz", "fl-system-graz", "fl-tasks-graz"
NAME, SERVERS = "site-fl-site-serving", "app.kubernetes.io/component=serving"
VOLUMES = ("graz-home", "graz-models")
ROWS = {"age": [35.0, 61.0, 80.0], "crp": [12.0, 190.0, 40.0]}
RUN = """
secagg = false
[run]
name = "sepsis"
dataset = "sepsis"
rounds = 2
[task]
name = "tabular"
target = "sepsis"
columns = ["age", "crp"]
classes = ["no", "yes"]
[data]
scale = "all"
[training]
epochs = 10
[round]
min_online = 1
quorum = 1
sites = ["graz"]
"""


class ServingSite:
    """One site with a table and model servers, and the operator's commands for it."""

    def __init__(self, fleet, serving_image):
        self.fleet, self.kube, self.centre, self.directory = fleet, fleet.kube, fleet.centre, fleet.directory
        self.serving_image, self.token = serving_image, secrets.token_hex(32)
        self.url, self.trust = "", None

    def fl(self, *arguments, at_centre=True):
        argv = [program("fl"), *arguments, *(self.centre.asked if at_centre else ())]
        done = subprocess.run(argv, cwd=self.directory, capture_output=True, text=True, timeout=400, check=False)
        assert done.returncode == 0, f"{arguments}\n{done.stdout}{done.stderr}\n{self.kube.describe(NAMESPACE, TASKS)}"
        return done.stdout

    def install(self):
        (key,) = re.findall(r"[0-9a-f]{64}", self.fl("model", "key", "release.key", at_centre=False))
        for name in VOLUMES:
            self.centre.create_volume(name, name)
        self.fleet.invite(SITE)
        self.kube.patch(
            "Namespace", NAMESPACE, {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}
        )
        serving = {
            "enabled": True,
            "image": by_digest(self.serving_image),
            "tls": {"existingSecret": "tls"},
            "storage": {"storageClassName": VOLUMES[1]},
            "resources": {"requests": {"cpu": "100m"}},
            "autoscaling": {"maxReplicas": 2, "cpuPercent": 30},
            "idleUnloadSeconds": 10,
        }
        self.fleet.install(
            SITE,
            data=[{"name": "records", "hostPath": str(write_table())}],
            datasets=[{"name": "sepsis", "volume": "records"}],
            storage={"persistent": True, "storageClassName": VOLUMES[0]},
            policy={"initial": "open", "serving": {"models": ["production"], "keys": [key], "shareMetrics": True}},
            serving=serving,
        )
        # The certificate is for the Service's address, which is known only now; the pod waits for its Secrets.
        address = self.kube.get("Service", NAME, NAMESPACE)["spec"]["clusterIP"]
        certificate = Certificate(self.directory, address)
        self.url, self.trust = f"https://{address}:8080", ssl.create_default_context(cafile=certificate.ca_file)
        private_key, begin, chain = (self.directory / "server.pem").read_text().partition("-----BEGIN CERTIFICATE")
        self.create_secret("tls", {"tls.crt": begin + chain, "tls.key": private_key})
        self.create_secret("fl-site-serving", {"token": self.token})
        self.centre.approve(SITE)
        self.wait(lambda: self.fleet.is_ready(SITE) and self.servers(), "the site and its model server are ready")
        self.centre.wait_for_datasets(SITE)

    def create_secret(self, name, files):
        self.kube.core.create_namespaced_secret(NAMESPACE, {"metadata": {"name": name}, "stringData": files})

    def wait(self, condition, what, timeout_s=240):
        return self.kube.wait(condition, what, timeout_s, [NAMESPACE])

    def servers(self, selector=SERVERS):
        """The model servers that are ready."""
        pods = self.kube.pods(NAMESPACE, selector)
        return [pod for pod in pods if any(it["ready"] for it in pod["status"].get("containerStatuses", ()))]

    def client(self, url="", **more):
        headers = {"Authorization": f"Bearer {self.token}"}
        return httpx.Client(
            base_url=url or self.url, verify=self.trust, headers=headers, trust_env=False, timeout=60, **more
        )

    def infer(self):
        """Send a request on a new connection, which may reach any pod."""
        with self.client() as client:
            return client.post("/v2/models/production/infer", json=request(ROWS))

    def status(self, pod):
        """A model server's status of the model."""
        (model,) = httpx.get(f"http://{pod['status']['podIP']}:8081/status", trust_env=False).json()["models"]
        return model

    def reported(self):
        """The site's last report to the centre."""
        (site,) = self.centre.api("/api/v1/releases/production").raise_for_status().json()["sites"]
        return site

    @contextlib.contextmanager
    def load(self, clients):
        """Send requests until the block ends. Yields the list of their responses."""
        responses, stopped = [], threading.Event()

        def send():
            while not stopped.wait(0.05):
                responses.append(self.infer())

        with concurrent.futures.ThreadPoolExecutor(clients) as pool:
            senders = [pool.submit(send) for _ in range(clients)]
            try:
                yield responses
            finally:
                stopped.set()
            for sender in senders:
                sender.result()

    def close(self):
        self.fleet.close()
        for name in VOLUMES:
            self.kube.delete("PersistentVolume", name)


def write_table():
    directory = STATE / "volumes" / "graz-data"
    directory.mkdir(parents=True, exist_ok=True)
    age, crp = np.random.default_rng(0).uniform((18, 0), (90, 200), (400, 2)).T
    lines = [f"{a:.0f},{c:.1f},{'yes' if c + a > 150 else 'no'}\n" for a, c in zip(age, crp, strict=True)]
    (directory / "sepsis.csv").write_text("".join(["age,crp,sepsis\n", *lines]))
    return directory


@pytest.fixture(scope="module")
def site(kube, centre, site_image, task_image, serving_image, tmp_path_factory):
    """The site, serving version 1 of a model that was trained there and passed a gate."""
    fleet = Fleet(kube, tmp_path_factory.mktemp("serving"), (site_image, task_image), centre, sites=(SITE,))
    made = ServingSite(fleet, serving_image)
    try:
        made.install()
        (made.directory / "run.toml").write_text(RUN)
        (made.directory / "gate.toml").write_text("[sites.accuracy]\nat_least = 0.8\n")
        made.fl("run", "start", "run.toml")
        number = max(model["number"] for model in json.loads(made.fl("model", "list", "--json")))
        made.fl("model", "promote", str(number), "production", "--gate", "gate.toml")
        made.fl("model", "export", "production", "sepsis.onnx")
        made.fl("model", "release", "production", "--key", "release.key", "--file", "sepsis.onnx")
        yield made
    finally:
        made.close()


def assert_predicts_as_the_python_api(response, site):
    assert response.status_code == 200, response.text
    predictor = predict.load(site.directory / "sepsis.onnx")
    outputs = {output["name"]: output["data"] for output in response.json()["outputs"]}
    np.testing.assert_allclose(
        outputs["probabilities"], predictor.run(predictor.encode(ROWS))["probabilities"].ravel(), atol=1e-6
    )
    assert outputs["label"] == ["no", "yes", "no"]


def test_a_released_model_predicts_through_the_service_with_tls_and_a_token(site):
    response = site.infer()
    assert_predicts_as_the_python_api(response, site)
    assert response.json()["model_version"] == "1"
    assert httpx.get(f"{site.url}/v2/models/production", verify=site.trust, trust_env=False).status_code == 401


def test_a_model_server_has_no_keys_no_data_and_no_egress(site):
    pod = site.servers()[0]
    host, port = site.centre.gateway.split(":")

    def python(code):
        return site.kube.run(NAMESPACE, pod["metadata"]["name"], "python", "-c", code).strip()

    assert python("import os; print(os.listdir('/var/lib/fedfleet'))") == "[]"
    assert python("import os; print(sorted(os.listdir('/etc/fedfleet')))") == "['auth', 'tls']"
    assert python("import os; print(any(map(os.path.exists, ['/data', '/var/run/secrets/kubernetes.io'])))") == "False"
    assert python("import os; print(os.access('/models', os.W_OK))") == "False"
    assert python("import importlib.util as u; print(any(map(u.find_spec, ['flwr', 'torch', 'grpc'])))") == "False"
    connects = f"import socket; print(socket.socket().connect_ex(({host!r}, {port})) == 0)"
    assert python(connects) == "True"
    with egress.enforced(site.kube.list("NetworkPolicy", NAMESPACE, "networking.k8s.io/v1"), pod):
        assert python(connects) == "False"
        assert site.infer().status_code == 200


def test_an_idle_model_is_unloaded_and_the_next_request_loads_it(site):
    def is_loaded():
        return any(version["is_loaded"] for pod in site.servers() for version in site.status(pod)["versions"])

    site.wait(lambda: not is_loaded(), "the model is unloaded")
    assert_predicts_as_the_python_api(site.infer(), site)
    assert is_loaded()


def test_load_adds_a_model_server_and_deleting_one_fails_no_request(site):
    (first,) = site.servers()

    def second_has_answered():
        others = [pod for pod in site.servers() if pod["metadata"]["name"] != first["metadata"]["name"]]
        return any(version["counters"]["requests"] for pod in others for version in site.status(pod)["versions"])

    def measured():
        status = site.kube.get("HorizontalPodAutoscaler", NAME, NAMESPACE, "autoscaling/v2")["status"]
        return any("resource" in metric for metric in status.get("currentMetrics") or ()) and status

    with pod_metrics.published(site.kube, NAMESPACE, SERVERS):
        assert site.wait(measured, "the autoscaler has the CPU usage")["desiredReplicas"] == 1
        with site.load(clients=2) as responses:
            site.wait(second_has_answered, "the autoscaler adds a model server")
            site.kube.delete("Pod", first["metadata"]["name"], NAMESPACE)
            site.kube.wait_gone("Pod", first["metadata"]["name"], NAMESPACE)
    assert {response.status_code for response in responses} == {200}
    site.wait(lambda: len(site.servers()) == 2, "the deleted model server is replaced")


def test_a_bad_release_is_rolled_back_while_the_link_is_cut(site):
    manifest = predict.load(site.directory / "sepsis.onnx").manifest
    same = {key: getattr(manifest, key) for key in ("inputs", "classes", "parser", "lineage")}
    tabular_artifact(site.directory / "bad.onnx", broken="nonfinite", **same)
    site.fl("model", "release", "production", "--key", "release.key", "--file", "bad.onnx")

    def serving():
        return {site.status(pod)["serving"] for pod in site.servers()}

    assert serving() == {2}
    policies = site.kube.list("NetworkPolicy", NAMESPACE, "networking.k8s.io/v1")
    with egress.enforced(policies, site.fleet.pod(SITE), neighbours=site.servers(), cut=site.centre.gateway):
        with site.load(clients=1) as responses:
            site.wait(lambda: serving() == {1}, "the site rolls back", 120)
        assert responses[0].status_code == 500
        assert_predicts_as_the_python_api(site.infer(), site)
        assert (site.reported()["active"], site.reported()["state"]) == (2, "active")
    site.wait(lambda: site.reported()["state"] == "rolled_back", "the site reports the rollback")
    assert (site.reported()["active"], site.reported()["latest"]) == (1, 2)


def test_no_request_fails_while_the_sites_pod_and_the_model_servers_are_replaced(site):
    old = {pod["metadata"]["name"] for pod in site.kube.pods(NAMESPACE)}
    restart = {"spec": {"template": {"metadata": {"annotations": {"example.org/restart": "1"}}}}}

    def is_replaced():
        return old.isdisjoint(pod["metadata"]["name"] for pod in site.kube.list("Pod", NAMESPACE))

    with site.load(clients=1) as responses:
        for name in (NAME, NAME.removesuffix("-serving")):
            site.kube.patch("Deployment", name, restart, NAMESPACE, "apps/v1")
        site.wait(lambda: is_replaced() and site.fleet.is_ready(SITE), "all pods are replaced")
    assert {(response.status_code, response.json().get("model_version")) for response in responses} == {(200, "1")}


@pytest.mark.parametrize(("number", "mounted"), [(0, "sepsis"), (1, "")], ids=["kserve", "knative"])
def test_the_documented_container_serves_the_exported_file(site, number, mounted):
    """The container runs as a plain pod, with the claim mounted as the platform's controller would mount it."""
    manifests = pages.fences("docs/how-to/serve-on-kubernetes.md#serve-with-kserve-or-knative", "yaml")
    spec = yaml.safe_load(manifests[number])["spec"]
    pod = spec.get("predictor") or spec["template"]["spec"]
    (container,) = pod["containers"]
    container |= {"name": "model", "image": site.serving_image, "imagePullPolicy": "Never"}
    container["readinessProbe"]["httpGet"]["port"] = 8080
    models = STATE / "volumes" / "documented"
    (models / "sepsis").mkdir(parents=True, exist_ok=True)
    shutil.copyfile(site.directory / "sepsis.onnx", models / "sepsis/sepsis.onnx")
    pod["volumes"] = [pod["volumes"][-1], {"name": "models", "hostPath": {"path": str(models / mounted)}}]
    if mounted:
        container["volumeMounts"].append({"name": "models", "mountPath": "/mnt/models", "readOnly": True})
    metadata = {"name": f"documented-{number}", "namespace": "default"}
    secret = {"metadata": {"name": "sepsis-token", "namespace": "default"}, "stringData": {"token": site.token}}
    site.kube.apply(json.dumps({"apiVersion": "v1", "kind": "Secret", **secret}))
    site.kube.apply(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod}))

    def address():
        status = site.kube.get("Pod", metadata["name"], "default")["status"]
        return any(it["ready"] for it in status.get("containerStatuses", ())) and status["podIP"]

    try:
        with site.client(f"http://{site.kube.wait(address, 'the pod is ready', 120, ['default'])}:8080") as client:
            assert_predicts_as_the_python_api(client.post("/v2/models/sepsis/infer", json=request(ROWS)), site)
    finally:
        site.kube.delete("Pod", metadata["name"], "default", grace_s=0)
        site.kube.delete("Secret", "sepsis-token", "default")
