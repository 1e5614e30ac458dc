"""Operations on Kubernetes objects through kubectl: namespaces, ConfigMaps, manifests and node readiness."""

from __future__ import annotations

import hashlib
import json
import shlex
from collections.abc import Mapping
from typing import Any

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts.cluster import Nodes, Objects
from edge.fleet.facts.release import InstalledParts
from edge.fleet.operations.command import Commands, command, mark_installed, read_fact


@operation()
def ready(kubectl: str, nodes: int = 1, timeout_s: int = 300) -> Commands:
    """Wait until the API server responds and all nodes are ready."""
    current_nodes = read_fact(Nodes, kubectl=kubectl) or ()
    if len(current_nodes) >= nodes and all(node.is_ready for node in current_nodes):
        host.noop("the cluster is ready")
        return
    wait_command = f"{kubectl} wait --for=condition=Ready node --all --timeout=20s"
    yield command(f"until {wait_command}; do sleep 3; done", timeout_s=timeout_s)


def restart_command(kubectl: str, namespace: str, release_name: str) -> str:
    """Return shell text that restarts the site's pod, if it has one. Unlike deleting the pod, this never runs two."""
    scope = f"-n {shlex.quote(namespace)}"
    selector = shlex.quote(f"app.kubernetes.io/instance={release_name},app.kubernetes.io/component=site")
    found = f"d=$({kubectl} get deployment {scope} -l {selector} -o name)"
    return f'{found} && {{ [ -z "$d" ] || {kubectl} rollout restart {scope} $d; }}'


def digested(content: Mapping[str, Any]) -> tuple[str, str]:
    """Return a manifest as JSON with its digest in an annotation, and the digest."""
    digest = hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:16]
    metadata = dict(content["metadata"])
    metadata["annotations"] = {**metadata.get("annotations", {}), "fedfleet/digest": digest}
    return json.dumps({**content, "metadata": metadata}, sort_keys=True) + "\n", digest


@operation()
def manifest(kubectl: str, content: Mapping[str, Any], namespace: str = "default") -> Commands:
    """Apply a manifest unless the existing object's digest annotation matches.

    Args:
        kubectl: kubectl's command line (``edge.fleet.distros``).
        content: The manifest.
        namespace: Where to look for it, for an object that has a namespace.
    """
    document, digest = digested(content)
    name = f"{str(content['kind']).lower()}/{content['metadata']['name']}"
    if read_fact(Objects, kubectl=kubectl, namespace=namespace, names=name).get(name) == digest:
        host.noop(f"{name} is up to date")
        return
    yield command(f"{kubectl} apply -f -", timeout_s=60, stdin=document)


@operation()
def config_map(kubectl: str, namespace: str, config_map: str, key: str, value: str) -> Commands:
    """Create a ConfigMap with one key. An existing one belongs to the site's owner and is left unchanged."""
    known = f"configmap/{config_map}"
    if known in read_fact(Objects, kubectl=kubectl, namespace=namespace, names=known):
        host.noop(f"{known} is there")
        return
    arguments = f"{shlex.quote(config_map)} -n {shlex.quote(namespace)} --from-file={shlex.quote(key)}=/dev/stdin"
    yield command(f"{kubectl} create configmap {arguments}", timeout_s=60, stdin=value)


@operation()
def random_secret(kubectl: str, namespace: str, secret: str, key: str) -> Commands:
    """Create a missing Secret with 256 random bits in hexadecimal. They are generated on the host and stay there."""
    known = f"secret/{secret}"
    if known in read_fact(Objects, kubectl=kubectl, namespace=namespace, names=known):
        host.noop(f"{known} is there")
        return
    arguments = f"{shlex.quote(secret)} -n {shlex.quote(namespace)} --from-file={shlex.quote(key)}=/dev/stdin"
    generate = 'v=$(od -An -N32 -tx1 -v /dev/urandom | tr -dc 0-9a-f) && [ "${#v}" -eq 64 ]'
    yield command(f'{generate} && printf %s "$v" | {kubectl} create secret generic {arguments}', timeout_s=60)


@operation()
def absent(kubectl: str, namespace: str, object_: str) -> Commands:
    """Delete the object ``kind/name`` if it exists."""
    if object_ not in read_fact(Objects, kubectl=kubectl, namespace=namespace, names=object_):
        host.noop(f"{object_} is not there")
        return
    yield command(f"{kubectl} delete {shlex.quote(object_)} -n {shlex.quote(namespace)} --timeout=120s", timeout_s=150)


@operation()
def namespace(kubectl: str, name_: str, level: str = "restricted") -> Commands:
    """Create a missing namespace with a Pod Security level, and record that the fleet created it."""
    known = f"namespace/{name_}"
    if known in read_fact(Objects, kubectl=kubectl, namespace="default", names=known):
        host.noop(f"{known} is there")
        return
    labels = {f"pod-security.kubernetes.io/{mode}": level for mode in ("enforce", "audit", "warn")}
    document = json.dumps(
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name_, "labels": labels}}, sort_keys=True
    )
    yield command(mark_installed(f"namespace-{name_}"), f"{kubectl} apply -f -", timeout_s=60, stdin=f"{document}\n")


@operation()
def namespace_removed(kubectl: str, name_: str) -> Commands:
    """Delete a namespace if the fleet created it."""
    if f"namespace-{name_}" not in read_fact(InstalledParts):
        host.noop(f"namespace {name_} is not ours")
        return
    delete = f"{kubectl} delete namespace {shlex.quote(name_)} --ignore-not-found --timeout=240s"
    yield command(f"{delete} && rm -f {tools.INSTALLED}/namespace-{name_}", timeout_s=270)
