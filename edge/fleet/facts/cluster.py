"""Facts about K3s and MicroK8s on a host, and about the cluster's nodes, pods and objects."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import shlex
from collections.abc import Mapping
from typing import Any

import yaml
from pyinfra.api.facts import FactBase

from edge.fleet.distros import k3s, microk8s
from edge.fleet.facts.base import MappingFact, TextFact
from edge.fleet.gpu import nvidia
from edge.status.devices import count_of, is_device


@dataclasses.dataclass(frozen=True, slots=True)
class K3s:
    """An installed K3s."""

    version: str
    role: str
    """``server``, ``agent`` or ``none`` (only the binary is installed)."""
    state: str
    """State of its systemd unit."""


class K3sState(FactBase[K3s | None]):
    """Version, role and state of K3s; ``None`` if it is not installed."""

    def command(self) -> str:
        """Print the version and the installed unit, which determines the role."""
        known = '[ -f /etc/systemd/system/$u.service ] && echo "$u $(systemctl is-active $u)"'
        units = f"{k3s.SERVER_UNIT} {k3s.AGENT_UNIT}"
        is_installed = f'p=$(command -v k3s || echo {k3s.PROGRAM}); [ -x "$p" ]'
        return f'{is_installed} && {{ "$p" --version 2>&1; for u in {units}; do {known}; done; }}; true'

    def process(self, output: list[str]) -> K3s | None:
        """Parse ``k3s version v1.34.1+k3s1 (24fc436e)``."""
        version = next((line.split()[2] for line in output if line.startswith("k3s version ")), None)
        if version is None:
            return None
        for line in output:
            if found := re.fullmatch(r"(k3s|k3s-agent) (\S+)", line.strip()):
                return K3s(version, "server" if found[1] == "k3s" else "agent", found[2])
        return K3s(version, "none", "inactive")


@dataclasses.dataclass(frozen=True, slots=True)
class Snap:
    """An installed snap."""

    version: str
    revision: str
    tracking: str
    is_held: bool
    is_disabled: bool


class SnapState(FactBase[Snap | None]):
    """Version, channel and hold of a snap; ``None`` if it is not installed."""

    def command(self, snap: str) -> str:
        """``snap list`` shows the hold under Notes."""
        return f"snap list {shlex.quote(snap)} 2>/dev/null || true"

    def process(self, output: list[str]) -> Snap | None:
        """Parse the columns of the second line."""
        if len(output) < 2 or not output[0].startswith("Name"):
            return None
        columns = output[1].split()
        notes = columns[-1].split(",")
        return Snap(columns[1], columns[2], columns[3], "held" in notes, "disabled" in notes)


@dataclasses.dataclass(frozen=True, slots=True)
class MicroK8s:
    """The status of an installed MicroK8s."""

    is_running: bool
    addons: tuple[str, ...]


class MicroK8sState(FactBase[MicroK8s | None]):
    """Whether MicroK8s is running, and its enabled add-ons; ``None`` if it is not installed."""

    def command(self) -> str:
        """Run ``microk8s status``, which prints plain text instead of YAML if the cluster is down."""
        program = microk8s.PROGRAM
        return f"[ -x {program} ] && {program} status --format yaml --timeout 15 2>&1; true"

    def process(self, output: list[str]) -> MicroK8s | None:
        """Parse the YAML. Any other output means that MicroK8s is not running."""
        text = "\n".join(output)
        report: Any = None
        with contextlib.suppress(yaml.YAMLError):
            report = yaml.safe_load(text)
        if not isinstance(report, dict) or "microk8s" not in report:
            return MicroK8s(False, ()) if text.strip() else None
        addons = [addon["name"] for addon in report.get("addons") or () if addon.get("status") == "enabled"]
        return MicroK8s(bool((report["microk8s"] or {}).get("running")), tuple(sorted(addons)))


@dataclasses.dataclass(frozen=True, slots=True)
class Node:
    """A Kubernetes node."""

    name: str
    is_ready: bool
    version: str
    gpus: int
    """Whole NVIDIA GPUs that it offers to pods."""
    devices: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """All devices that it offers, by resource: ``nvidia.com/gpu``, ``nvidia.com/mig-1g.10gb``, ``amd.com/gpu``."""
    boot_id: str = ""
    """Boot id of the node's kernel."""
    takes_plugin: bool = False
    """Whether the node's labels let the NVIDIA device plugin be scheduled on it."""
    is_schedulable: bool = True
    """False if the node is cordoned or has a taint that excludes pods, other than those for node conditions."""
    hostname: str = ""
    """Its label ``kubernetes.io/hostname``, by which the chart's ``nodeName`` selects it."""


class Nodes(FactBase[tuple[Node, ...] | None]):
    """The cluster's nodes; ``None`` when it does not respond."""

    def command(self, kubectl: str) -> str:
        """List the nodes as JSON."""
        return f"{kubectl} get nodes -o json 2>/dev/null || true"

    def process(self, output: list[str]) -> tuple[Node, ...] | None:
        """Parse the nodes. GPUs are counted from their allocatable resources."""
        items = _items(output)
        if items is None:
            return None
        nodes = []
        for item in items:
            status = item["status"]
            ready = any(
                condition["type"] == "Ready" and condition["status"] == "True"
                for condition in status.get("conditions", ())
            )
            offered = status.get("allocatable") or {}
            devices = {name: count_of(str(count)) for name, count in offered.items() if is_device(name)}
            labels = item["metadata"].get("labels") or {}
            has_plugin_label = any(labels.get(key) == value for key, value in nvidia.PLUGIN_NODE_LABELS.items())
            node_info = status["nodeInfo"]
            nodes.append(
                Node(
                    item["metadata"]["name"],
                    ready,
                    node_info["kubeletVersion"],
                    devices.get(nvidia.MAKER.resource, 0),
                    devices,
                    node_info.get("bootID", ""),
                    has_plugin_label,
                    _is_schedulable(item.get("spec") or {}),
                    labels.get("kubernetes.io/hostname", item["metadata"]["name"]),
                )
            )
        return tuple(nodes)


@dataclasses.dataclass(frozen=True, slots=True)
class Pod:
    """A pod of the release."""

    name: str
    is_ready: bool
    restarts: int
    reason: str
    """The Kubernetes reason why it is not ready; empty if it is ready."""
    images: tuple[str, ...]
    """Digests of the images that its containers are running."""


class Pods(FactBase[tuple[Pod, ...] | None]):
    """The pods of a namespace that a label selects; ``None`` when the cluster does not answer."""

    def command(self, kubectl: str, namespace: str, selector: str) -> str:
        """List the pods as JSON."""
        chosen = f"-n {shlex.quote(namespace)} -l {shlex.quote(selector)}"
        return f"{kubectl} get pods {chosen} -o json 2>/dev/null || true"

    def process(self, output: list[str]) -> tuple[Pod, ...] | None:
        """Parse the pods, skipping those that have succeeded, such as hooks, and failed ones that were replaced."""
        items = _items(output)
        if items is None:
            return None
        items = [item for item in items if item.get("status", {}).get("phase") != "Succeeded"]
        # A pod that was evicted, or rejected after a reboot, stays until it is garbage collected.
        alive = [item for item in items if item["status"].get("phase") != "Failed"]
        return tuple(_pod(item) for item in alive or items)


class ServingPods(Pods):
    """The model servers' pods. They are a separate fact, because the health gate tolerates changes in their number."""


class Objects(MappingFact[str]):
    """The digest annotation (or an empty string) of each existing object, keyed by ``kind/name``.

    A Secret counts only if it has data other than ``joining.*`` keys, because the chart creates the identity Secret
    empty and the site stores the keys of a pending join request in it.
    """

    def command(self, kubectl: str, namespace: str, names: str) -> str:
        """Get the objects in ``names`` (space-separated ``kind/name``), ignoring missing ones."""
        quoted_names = " ".join(shlex.quote(name) for name in names.split())
        return (
            f"{kubectl} get -n {shlex.quote(namespace)} {quoted_names} --ignore-not-found -o json 2>/dev/null || true"
        )

    def process(self, output: list[str]) -> dict[str, str]:
        """Parse one object, a list, or empty output."""
        objects = {}
        for item in _items(output) or ():
            if item["kind"] == "Secret" and not _has_data(item):
                continue
            annotations = item["metadata"].get("annotations") or {}
            objects[f"{item['kind'].lower()}/{item['metadata']['name']}"] = annotations.get("fedfleet/digest", "")
        return objects


@dataclasses.dataclass(frozen=True, slots=True)
class Volumes:
    """A cluster's StorageClasses and a release's volume."""

    classes: tuple[str, ...]
    """The StorageClasses that provision volumes dynamically."""
    default_class: str
    has_claim: bool
    """Whether the release has a bound claim for the site's state."""
    claim_node: str
    """The node for which that volume was provisioned; empty if unknown."""


class Storage(FactBase[Volumes | None]):
    """The StorageClasses and the site's volume; ``None`` when the cluster does not respond."""

    def command(self, kubectl: str, namespace: str, release: str) -> str:
        """List both kinds with one call, and print the release's name, which identifies its claim."""
        listed = f"{kubectl} get storageclass,pvc -n {shlex.quote(namespace)} -o json 2>/dev/null"
        return f"echo {shlex.quote(release)}; {listed} || true"

    def process(self, output: list[str]) -> Volumes | None:
        """Parse the list. Of several default classes, Kubernetes uses the newest."""
        items = _items(output[1:])
        if items is None:
            return None
        classes, default, has_claim, node = [], "", False, ""
        labels = {"app.kubernetes.io/instance": output[0].strip(), "app.kubernetes.io/component": "site"}
        for item in sorted(items, key=lambda item: item["metadata"].get("creationTimestamp", "")):
            metadata = item["metadata"]
            annotations = metadata.get("annotations") or {}
            if item["kind"] == "StorageClass":
                if item["provisioner"] != "kubernetes.io/no-provisioner":
                    classes.append(metadata["name"])
                if annotations.get("storageclass.kubernetes.io/is-default-class") == "true":
                    default = metadata["name"]
            elif labels.items() <= (metadata.get("labels") or {}).items() and item["status"].get("phase") == "Bound":
                has_claim, node = True, annotations.get("volume.kubernetes.io/selected-node", "")
        return Volumes(tuple(classes), default, has_claim, node)


class SecretDigest(TextFact):
    """SHA-256 of a Secret's base64-encoded value; empty if there is none. The value stays on the host."""

    def command(self, kubectl: str, namespace: str, secret: str, key: str) -> str:
        """Hash the value on the host."""
        value = secret_value_command(kubectl, namespace, secret, key)
        return f'v=$({value}); [ -z "$v" ] || printf %s "$v" | sha256sum'

    def process(self, output: list[str]) -> str:
        """Return the first column."""
        return output[0].partition(" ")[0]


class SecretKeys(FactBase[tuple[str, ...]]):
    """The names of a Secret's keys."""

    def command(self, kubectl: str, namespace: str, secret: str) -> str:
        """Get the Secret, and fail if the cluster does not respond."""
        return f"{kubectl} get -n {shlex.quote(namespace)} secret/{shlex.quote(secret)} --ignore-not-found -o json"

    @staticmethod
    def default() -> tuple[str, ...]:
        """A missing Secret has no keys."""
        return ()

    def process(self, output: list[str]) -> tuple[str, ...]:
        """Drop the values."""
        return tuple(key for item in _items(output) or () for key in item.get("data") or ())


class JoiningKeys(TextFact):
    """Fingerprint of the keys in a site's join request, from its pod's log; empty once it has joined."""

    def command(self, kubectl: str, namespace: str, selector: str) -> str:
        """Print the log of the ``enrol`` init container."""
        chosen = f"-n {shlex.quote(namespace)} -l {shlex.quote(selector)} -c enrol --tail=50"
        return f"{kubectl} logs {chosen} 2>/dev/null || true"

    def process(self, output: list[str]) -> str:
        """Parse ``this site's keys: 3f9c…; compare them with the operator``."""
        found = re.findall(r"this site's keys: (\S+);", "\n".join(output))
        return found[-1] if found else ""


def secret_value_command(kubectl: str, namespace: str, secret: str, key: str) -> str:
    """Return the command that prints one value of a Secret, in base64."""
    path = shlex.quote("jsonpath={.data." + key.replace(".", r"\.") + "}")
    return f"{kubectl} get secret {shlex.quote(secret)} -n {shlex.quote(namespace)} -o {path} 2>/dev/null"


def _is_schedulable(spec: dict[str, Any]) -> bool:
    taints = [taint for taint in spec.get("taints") or () if not taint["key"].startswith("node.kubernetes.io/")]
    return not spec.get("unschedulable") and all(taint["effect"] == "PreferNoSchedule" for taint in taints)


def _has_data(secret: dict[str, Any]) -> bool:
    return any(not key.startswith("joining.") for key in secret.get("data") or ())


def _items(output: list[str]) -> list[dict[str, Any]] | None:
    """Return the objects in ``kubectl``'s JSON output, or ``None`` if the output is not a JSON object."""
    try:
        document = json.loads("\n".join(output) or "null")
    except ValueError:
        return None
    if not isinstance(document, dict):
        return None
    if document.get("kind") == "List" or "items" in document:
        return list(document["items"])
    return [document]


def _pod(item: dict[str, Any]) -> Pod:
    status = item["status"]
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    ready = any(entry["type"] == "Ready" and entry["status"] == "True" for entry in status.get("conditions", ()))
    reason = ""
    if item["metadata"].get("deletionTimestamp"):
        ready, reason = False, "Terminating"
    elif not ready and status.get("reason"):
        reason = status["reason"]
    elif not ready:
        states = [
            state for entry in containers for state in (entry.get("state") or {}).values() if isinstance(state, dict)
        ]
        reasons = [state["reason"] for state in states if state.get("reason") not in (None, "Completed")]
        scheduled = [
            entry
            for entry in status.get("conditions", ())
            if entry["type"] == "PodScheduled" and entry["status"] != "True"
        ]
        reason = reasons[0] if reasons else scheduled[0].get("message", "") if scheduled else status.get("phase", "")
    digests = tuple(sorted({entry["imageID"].rpartition("@")[2] for entry in containers if entry.get("imageID")}))
    restarts = sum(entry.get("restartCount", 0) for entry in containers)
    return Pod(item["metadata"]["name"], ready, restarts, reason, digests)
