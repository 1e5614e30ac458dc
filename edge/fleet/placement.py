"""The chart values that depend on a site's cluster: the node that its pods run on, and its persistent volume.

They are passed to Helm with ``--set``, and only if the site's own ``values`` do not decide the matter. They are not
part of the release's digest, so a change in the cluster takes effect with the next release. A pod is never pinned
where it would stay Pending, and a site that cannot get a volume is refused.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from edge.fleet.desired_state import DesiredState
from edge.fleet.distros import microk8s
from edge.fleet.gate import fact_value, release_of

Answers = Mapping[str, Any]


def node_name(desired: DesiredState, answers: Answers) -> tuple[str, str]:
    """Return the node to pin the pods to, or an empty string. The second item is a warning, or empty."""
    site, values = desired.site, desired.site.values
    nodes = fact_value(answers, "Nodes") or ()
    has_local_files = bool(site.data) or site.smoke_data or (site.distro == "existing" and bool(desired.images))
    tasks, gpu = values.get("tasks") or {}, values.get("gpu") or {}
    selectors = (values.get("nodeSelector"), values.get("affinity"), tasks.get("nodeSelector"), gpu.get("nodeSelector"))
    uses_other_gpus = bool(gpu.get("count")) and not site.gpu.count
    if not nodes or not has_local_files or "nodeName" in values or any(selectors) or uses_other_gpus:
        return "", ""
    # Match on the boot id, because the node name can differ from the host name.
    local = [node for node in nodes if node["boot_id"] and node["boot_id"] == fact_value(answers, "BootId")]
    volume_node = (fact_value(answers, "Storage") or {}).get("claim_node")
    if len(local) != 1:
        reason = "the host cannot be identified as one of the cluster's nodes"
    elif not local[0]["is_schedulable"] and len(nodes) > 1:
        reason = f"node {local[0]['name']} is tainted or cordoned"
    elif volume_node and volume_node != local[0]["name"]:
        reason = f"the site's volume is on node {volume_node}"
    else:
        return local[0]["hostname"], ""
    warning = f"pods are not pinned to the host, because {reason}: every node needs the site's data and images"
    return "", warning if len(nodes) > 1 else ""


def needs_own_claim(desired: DesiredState) -> bool:
    """Return whether the site gets the chart's claim, because its values do not decide on its volume."""
    requested = desired.site.values.get("storage") or {}
    return "persistent" not in requested and not requested.get("existingClaim")


def storage_problem(desired: DesiredState, answers: Answers) -> str:
    """Return why the site's claim would stay Pending and what to do, or an empty string."""
    storage = fact_value(answers, "Storage")
    is_new = release_of(answers, desired) is None
    if is_new and desired.site.distro == "k3s":
        return ""  # K3s creates its default StorageClass, local-path, shortly after its first start
    if not needs_own_claim(desired) or storage is None or storage["has_claim"]:
        return ""
    requested = desired.site.values.get("storage") or {}
    name = requested.get("storageClassName") or storage["default_class"]
    if name not in storage["classes"]:
        reason = f"StorageClass {name} provisions no volumes" if name else "the cluster has no default StorageClass"
        fix = "set values.storage.storageClassName or values.storage.existingClaim"
    elif name == microk8s.STORAGE_CLASS and _lacks_helper_image(desired, fact_value(answers, "Images") or ()):
        reason = f"{name} needs the image {microk8s.STORAGE_HELPER_IMAGE}, which the bundle lacks"
        fix = "add it to images in the bundle file"
    else:
        return ""
    return (
        f"the site's egress log and approvals need a persistent volume, but {reason}; "
        f"fix: {fix} (or set values.storage.persistent to true, if the claim will be bound anyway)"
    )


def _lacks_helper_image(desired: DesiredState, on_host: Collection[str]) -> bool:
    """Return whether the host may be air-gapped and lacks the image that creates hostpath volumes."""
    bundled = [image.reference for image in desired.images]
    may_be_offline = desired.first("snap") is not None or desired.site.distro == "existing"
    return may_be_offline and microk8s.STORAGE_HELPER_IMAGE not in (*bundled, *on_host)
