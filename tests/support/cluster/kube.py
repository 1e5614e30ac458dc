"""A client for the test cluster: objects as plain data, and waits that print diagnostics when they time out."""

import json
import os
import subprocess
import time
from pathlib import Path

import yaml
from kubernetes import client, config, dynamic
from kubernetes.client.exceptions import ApiException

from edge.runner.executors.pods.cluster import Cluster

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
CACHE = Path(os.environ.get("FEDFLEET_CACHE", Path.home() / ".cache/fedfleet"))
STATE = Path(os.environ.get("FEDFLEET_CLUSTER", "/var/lib/fedfleet-cluster"))
KUBECONFIG = STATE / "pki/admin.kubeconfig"
OUTER = "10.232.0.1"
"""This machine's address on the link to the node, at which pods reach local processes."""
INNER = "10.232.0.2"
"""The node's."""
UNSCHEDULABLE = {"key": "node.kubernetes.io/unschedulable", "operator": "Exists"}
"""A toleration for tests of scheduling, because the other worker drains the node briefly."""


class Kube:
    """A cluster, as its administrator. ``index`` is that of ``settings.sh``; the constants above describe cluster 0."""

    def __init__(self, index=0):
        self.index = index
        self.state = Path(f"{STATE}-{index}") if index else STATE
        self.kubeconfig = self.state / "pki/admin.kubeconfig"
        self.outer_address = f"10.232.{index}.1"
        self.node_address = f"10.232.{index}.2"
        self.pod_cidr = f"10.244.{index}.0/24"
        self._api = config.new_client_from_config(str(self.kubeconfig))
        self._dynamic = dynamic.DynamicClient(self._api)
        self.core = client.CoreV1Api(self._api)

    def _resource(self, kind, version=None):
        return self._dynamic.resources.get(kind=kind, **({"api_version": version} if version else {}))

    def apply(self, text):
        """Make the objects of a YAML text, or change them to it."""
        for body in yaml.safe_load_all(text):
            if body is None:
                continue
            resource = self._resource(body["kind"], body["apiVersion"])
            namespace = body["metadata"].get("namespace")
            try:
                resource.create(body=body, namespace=namespace)
            except ApiException as err:
                if err.status != 409:
                    raise
                resource.patch(body=body, namespace=namespace, content_type="application/merge-patch+json")

    def dry_run(self, body):
        """Apply an object as Helm 4 does, but without storing it. Return the API server's objection, if any."""
        try:
            resource = self._resource(body["kind"], body["apiVersion"])
            resource.server_side_apply(body=body, field_manager="helm", dry_run="All")
        except dynamic.exceptions.ResourceNotFoundError:  # a kind of an operator that is not installed
            return ""
        except ApiException as err:  # 404: in a namespace that the upgrade would create first
            return "" if err.status == 404 else json.loads(err.body)["message"]
        return ""

    def define(self, group, version, kind):
        """Define a namespaced custom resource that accepts any fields, and wait until it is served."""
        plural, api = f"{kind.lower()}s", "apiextensions.k8s.io/v1"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
        head = {"apiVersion": api, "kind": "CustomResourceDefinition", "metadata": {"name": f"{plural}.{group}"}}
        self.apply(json.dumps({**head, "spec": spec}))

        def is_established():
            status = self.get(head["kind"], head["metadata"]["name"], version=api)["status"]
            return any((it["type"], it["status"]) == ("Established", "True") for it in status["conditions"] or ())

        self.wait(is_established, f"the kind {kind}")

    def get(self, kind, name, namespace=None, version="v1"):
        """An object as plain data; ``None`` if it is not there."""
        try:
            return self._resource(kind, version).get(name=name, namespace=namespace).to_dict()
        except ApiException as err:
            if err.status == 404:
                return None
            raise

    def list(self, kind, namespace=None, version="v1", selector=None):
        """Objects as plain data."""
        return self._resource(kind, version).get(namespace=namespace, label_selector=selector).to_dict()["items"]

    def delete(self, kind, name, namespace=None, version="v1", grace_s=None):
        """Delete an object; one that is not there is no error."""
        options = {} if grace_s is None else {"body": {"gracePeriodSeconds": grace_s}}
        try:
            self._resource(kind, version).delete(name=name, namespace=namespace, **options)
        except ApiException as err:
            if err.status != 404:
                raise

    def patch(self, kind, name, body, namespace=None, version="v1"):
        """Change an object."""
        self._resource(kind, version).patch(
            name=name, namespace=namespace, body=body, content_type="application/merge-patch+json"
        )

    def pods(self, namespace, selector=None):
        """Return the pods of a namespace that are not terminating."""
        return [
            pod
            for pod in self.list("Pod", namespace, selector=selector)
            if not pod["metadata"].get("deletionTimestamp")
        ]

    def ready_pod(self, namespace, selector):
        """Return the ready pod of a Deployment's newest revision; ``None`` while any other pod of it exists."""
        (deployment,) = self.list("Deployment", namespace, "apps/v1", selector)
        status = deployment["status"]
        counts = {status.get(name) for name in ("replicas", "updatedReplicas", "readyReplicas")}
        if status.get("observedGeneration") != deployment["metadata"]["generation"] or counts != {1}:
            return None
        pods = self.list("Pod", namespace, selector=selector)  # the Deployment's status lags behind a deletion
        if len(pods) != 1 or pods[0]["metadata"].get("deletionTimestamp"):
            return None
        conditions = {one["type"]: one["status"] for one in pods[0]["status"].get("conditions", [])}
        return pods[0] if conditions.get("Ready") == "True" else None

    def logs(self, namespace, pod, container=None, lines=60):
        """The last lines that a pod printed."""
        try:
            more = {"container": container} if container else {}
            return self.core.read_namespaced_pod_log(pod, namespace, tail_lines=lines, **more) or ""  # None if empty
        except ApiException as err:
            return f"(no logs: {err.reason})"

    def run(self, namespace, pod, *command, container=None, timeout_s=120):
        """Return the output of a command in a pod, which must exit with status 0."""
        from kubernetes.stream import stream

        more = {"container": container} if container else {}
        answer = stream(
            self.core.connect_get_namespaced_pod_exec, pod, namespace, command=list(command), stderr=True, stdin=False,
            stdout=True, tty=False, _preload_content=False, **more,
        )  # fmt: skip
        answer.run_forever(timeout=timeout_s)
        out, err = answer.read_stdout(), answer.read_stderr()
        assert answer.returncode == 0, f"{' '.join(command)} in {pod}: {answer.returncode}\n{out}\n{err}"
        return out

    def on_node_network(self, *command, stdin=None):
        """Return the output of a command of this machine, run in the node's network namespace."""
        node_pid = (self.state / "init").read_text().strip()
        argv = ["nsenter", f"--net=/proc/{node_pid}/ns/net", *command]
        return subprocess.run(argv, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout

    def describe(self, *namespaces):
        """Return diagnostics for some namespaces: pods, their waiting reasons, events and logs."""
        lines = []
        for namespace in namespaces:
            for pod in self.list("Pod", namespace):
                status = pod["status"]
                name = pod["metadata"]["name"]
                lines.append(f"--- pod {namespace}/{name}: {status.get('phase')} {status.get('reason', '')}")
                for one in [*status.get("initContainerStatuses", []), *status.get("containerStatuses", [])]:
                    lines.append(f"    {one['name']}: {json.dumps(one.get('state'))} restarts {one['restartCount']}")
                    lines += [f"    | {line}" for line in self.logs(namespace, name, one["name"], 40).splitlines()]
            events = sorted(self.list("Event", namespace), key=lambda one: one.get("lastTimestamp") or "")
            lines += [f"    event: {one.get('reason')}: {one.get('message')}" for one in events[-25:]]
        return "\n".join(lines)

    def wait(self, condition, what, timeout_s=180, namespaces=()):
        """Wait for a true value and return it. On timeout, fail with diagnostics for the namespaces."""
        deadline, pause_s = time.monotonic() + timeout_s, 0.2
        while not (found := condition()):
            if time.monotonic() > deadline:
                raise AssertionError(f"{what}: not within {timeout_s} s\n{self.describe(*namespaces)}")
            time.sleep(pause_s := min(1.5 * pause_s, 1.0))
        return found

    def wait_gone(self, kind, name, namespace=None, timeout_s=180):
        """Wait until an object is not there (any more)."""
        self.wait(lambda: self.get(kind, name, namespace) is None, f"the end of {kind} {name}", timeout_s)

    def account_kubeconfig(self, account, namespace, path):
        """A kubeconfig with a ServiceAccount's token, as a pod of it has one."""
        self.wait(lambda: self.get("ServiceAccount", account, namespace), f"account {account}")
        asked = {"spec": {"audiences": [], "expirationSeconds": 7200}}
        token = self.core.create_namespaced_service_account_token(account, namespace, asked).status.token
        text = json.loads(self.kubeconfig.read_text())
        text["users"][0]["user"] = {"token": token}
        path.touch(mode=0o600)
        path.write_text(json.dumps(text))
        return path

    def as_account(self, kubeconfig, namespace="default"):
        """Ask the cluster what a service account is allowed to do."""
        before = os.environ.get("KUBECONFIG")
        os.environ["KUBECONFIG"] = str(kubeconfig)
        try:
            return Cluster(namespace)
        finally:
            os.environ.pop("KUBECONFIG")
            if before is not None:
                os.environ["KUBECONFIG"] = before


def script(name, *arguments, **env):
    """Run one of the scripts beside this file."""
    found = HERE / name if (HERE / name).exists() else ROOT / name
    subprocess.run(["bash", str(found), *arguments], check=True, env={**os.environ, **env}, timeout=1800)
