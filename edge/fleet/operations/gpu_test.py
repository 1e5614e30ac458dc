"""The operation that tests a site's task image on its GPU, in a pod that is configured like a task pod."""

from __future__ import annotations

import hashlib
import json
import shlex
from collections.abc import Mapping
from typing import Any

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts.system import FileOf
from edge.fleet.operations.command import Commands, command, read_fact

MARKER = f"{tools.HOME}/gpu-tested"
"""File with the digest of the image, resource and driver that last passed."""

POD = "fl-gpu-test"

# The error is printed as one line, because only the last line of the log is reported.
PROGRAM = """\
import sys
try:
    import torch
    total = torch.ones(1000, device="cuda").sum().item()
except Exception as error:
    sys.exit(f"{type(error).__name__}: {str(error).strip().splitlines()[0]}")
sys.exit(0 if total == 1000 else f"the sum of 1000 ones is {total}")
"""


def pod(image: str, values: Mapping[str, Any], node: str) -> dict[str, Any]:
    """Return the test pod's manifest, given the task image, the chart's values and the node (empty for any)."""
    gpu, tasks = values["gpu"], values.get("tasks") or {}
    container = {
        "name": "test",
        "image": image,
        "imagePullPolicy": (tasks.get("image") or {}).get("pullPolicy", "IfNotPresent"),
        "command": ["python", "-c", PROGRAM],
        "resources": {
            "requests": {"cpu": "100m", "memory": "512Mi"},
            "limits": {"memory": "2Gi", gpu.get("resourceName", "nvidia.com/gpu"): "1"},
        },
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec: dict[str, Any] = {
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "imagePullSecrets": [{"name": name} for name in tasks.get("imagePullSecrets", ())],
        "nodeSelector": {**gpu.get("nodeSelector", {}), **tasks.get("nodeSelector", {})},
        "tolerations": [*tasks.get("tolerations", ()), *gpu.get("tolerations", ())],
        "containers": [container],
    }
    if not (values.get("podSecurity") or {}).get("assignedIds"):
        spec["securityContext"]["runAsUser"] = 10001
    if gpu.get("groups"):
        spec["securityContext"]["supplementalGroups"] = list(gpu["groups"])
    if gpu.get("runtimeClassName"):
        spec["runtimeClassName"] = gpu["runtimeClassName"]
    if node:
        spec["nodeSelector"]["kubernetes.io/hostname"] = node
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": POD}, "spec": spec}


@operation()
def passed(kubectl: str, namespace: str, manifest: Mapping[str, Any], driver: str, timeout_s: int) -> Commands:
    """Run the test pod, unless the same pod has already passed with this driver.

    Args:
        kubectl: kubectl's command line (``edge.fleet.distros``).
        namespace: The namespace of the task pods.
        manifest: The result of ``pod``.
        driver: The host's driver version.
        timeout_s: How long the pod may wait for a free GPU and run.
    """
    document = json.dumps(manifest, sort_keys=True)
    digest = hashlib.sha256(f"{document}{driver}".encode()).hexdigest()
    marker = read_fact(FileOf, path=MARKER)
    if marker and marker.sha256 == hashlib.sha256(f"{digest}\n".encode()).hexdigest():
        host.noop("this image has passed on this GPU")
        return
    details = "'jsonpath={.status.conditions[*].message} {.status.containerStatuses[*].state.waiting.reason}'"
    lines = [
        f'k() {{ {kubectl} -n {shlex.quote(namespace)} "$@"; }}',
        f"manifest=$(cat); end=$(($(date +%s) + {timeout_s}))",
        'fail() { echo "$1" >&2; exit 1; }',
        f"k delete pod {POD} --ignore-not-found",
        f"trap 'k delete pod {POD} --ignore-not-found --wait=false >/dev/null 2>&1' EXIT",
        # The namespace's quota rejects the pod while a task holds the GPU.
        'until printf %s "$manifest" | k create -f -; do [ $(date +%s) -lt $end ] || exit 1; sleep 2; done',
        f"until phase=$(k get pod {POD} -o 'jsonpath={{.status.phase}}'); [ \"$phase\" = Succeeded ]; do",
        f'[ "$phase" != Failed ] || fail "the task image cannot compute on the GPU: $(k logs {POD} --tail=1)"',
        f'[ $(date +%s) -lt $end ] || fail "not finished within release_s: $(k get pod {POD} -o {details})"',
        "sleep 1; done",
        f"echo {digest} > {MARKER}",
    ]
    yield command("\n".join(lines), timeout_s=timeout_s + 90, stdin=f"{document}\n")
