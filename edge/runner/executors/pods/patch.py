"""Merges the owner's ``patch`` of ``pods.toml`` into a task pod's manifest.

A patch only adds. Tables are merged, lists are extended, and containers are merged by name. Whatever would replace a
value of the runner, or get around one, is refused. The patch has no placeholders, so no request can influence it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any

from edge.runner.executors.pods.config import PodConfig
from fl.errors import ConfigError

_TASK = r"spec\.containers\[task\]"
_RESERVED = {
    r"(?!(metadata|spec)\b).*|metadata\.(?!labels|annotations).*": "must be in spec, or in the labels or annotations",
    r".*\.\$\w+.*": "is a directive, but a patch can only add",
    r"metadata\.labels\.kueue\.x-k8s\.io/queue-name": "would hide the queue from the runner",
    r"spec\.nodeName": "would bypass the scheduler, so that no pod could wait for room",
    r"spec\.(hostNetwork|hostPID|hostIPC|shareProcessNamespace|serviceAccount)": "would weaken the task's isolation",
    rf"{_TASK}\.securityContext\.(?!seLinuxOptions|appArmorProfile).*": "would override the pod's security context",
    rf"spec\.resourceClaims|(spec|{_TASK})\.resources": "would hide resources from the runner",
    rf"{_TASK}\.(restartPolicy\w*|env\[(NVIDIA_VISIBLE_DEVICES|FEDFLEET_HAS_GPU)\])": "is decided by the runner",
}
"""Why a patch may not have the keys that match each pattern."""

_DEFAULTS: dict[str, Any] = {
    "spec.hostNetwork": False,
    "spec.hostPID": False,
    "spec.hostIPC": False,
    "spec.shareProcessNamespace": False,
    "spec.nodeName": "",
    "spec.serviceAccount": "",
    "spec.resourceClaims": [],
    "spec.resources": {},
    "spec.containers[task].resources": {},
    "spec.containers[task].securityContext.procMount": "Default",
}
"""Values of reserved keys that mean the same as leaving them out."""
_INHERITED = ("runAsUser", "runAsGroup", "seccompProfile")
"""What a container takes from the pod's security context."""


def apply(manifest: dict[str, Any], config: PodConfig) -> dict[str, Any]:
    """Return the manifest with the owner's patch.

    Raises:
        ConfigError: If the patch conflicts with what the runner depends on.
    """
    patch = _as_json(config.patch)
    entries = list(_entries(patch, ""))
    harmless = _harmless_values(manifest)
    for key, value in entries:
        if value == harmless.get(key) and type(value) is type(harmless[key]):
            continue
        for pattern, reason in _RESERVED.items():
            if re.fullmatch(pattern, key):
                raise _error(key, reason)
    patched: dict[str, Any] = _merge(manifest, patch, "")
    _check_references(entries, manifest, config)
    return patched


def _harmless_values(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that a patch may have at reserved keys, because they change nothing."""
    spec = manifest["spec"]
    inherited = {name: value for name, value in spec["securityContext"].items() if name in _INHERITED}
    context = inherited | spec["containers"][0]["securityContext"]
    return _DEFAULTS | dict(_entries(context, "spec.containers[task].securityContext"))


def _check_references(entries: list[tuple[str, Any]], manifest: Mapping[str, Any], config: PodConfig) -> None:
    """Refuse what would give every task a dataset or its Secret, give a sidecar the keys, or cover a mount."""
    keys = {key for key, _ in entries}
    claims = [value for key, value in _entries(_as_json(config.volumes), "") if key.endswith(".claimName")]
    mounted = [PurePosixPath(mount["mountPath"]) for mount in manifest["spec"]["containers"][0]["volumeMounts"]]
    for key, value in entries:
        if re.search(r"\.(secretName|secret(Ref|KeyRef)?\.name)$", key) and value in config.dataset_secrets.values():
            raise _error(key, "would give a dataset's Secret to the tasks of all datasets")
        if key.endswith(".claimName") and value in claims:
            raise _error(key, "would give a data volume to the tasks of all datasets")
        if re.search(r"\.volumeMounts\[[^]]*\]\.name$", key) and f"spec.volumes[{value}]" not in keys:
            raise _error(key, "must be one of the patch's own volumes")
        if re.fullmatch(r"spec\.containers\[(?!task\])[^]]*\]", key) and f"{key}.image" not in keys:
            raise _error(key, "has no image, and the task's container is named task")
        if re.fullmatch(rf"{_TASK}\.volumeMounts.*\.mountPath", key):
            path = PurePosixPath(str(value))
            if any(path.is_relative_to(other) or other.is_relative_to(path) for other in mounted):
                raise _error(key, "overlaps a mount of the runner")


def _merge(own: Any, added: Any, key: str) -> Any:
    if own is None:
        return added
    if isinstance(own, dict) and isinstance(added, dict):
        return own | {name: _merge(own.get(name), value, _child(key, name)) for name, value in added.items()}
    if isinstance(own, list) and isinstance(added, list) and not key.endswith((".command", ".args")):
        return _extend(own, added, key)
    if own != added:
        raise _error(key, "would replace a value of the runner")
    return own


def _extend(own: list[Any], added: list[Any], key: str) -> list[Any]:
    positions = {_name(item): index for index, item in enumerate(own) if _name(item)}
    items = list(own)
    for item in added:
        if item in own:
            continue
        name = _name(item)
        if name not in positions:
            items.append(item)
        elif key == "spec.containers":
            items[positions[name]] = _merge(items[positions[name]], item, f"{key}[{name}]")
        else:
            raise _error(f"{key}[{name}]", "would replace a value of the runner")
    return items


def _entries(value: Any, key: str) -> Iterator[tuple[str, Any]]:
    """Yield everything in a value, with keys such as ``spec.containers[task].env``."""
    if key:
        yield key, value
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _entries(item, _child(key, name))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _entries(item, f"{key}[{_name(item) or index}]")


def _as_json(value: Any) -> Any:
    """Return a copy with JSON's types. Helm writes integers as floats, which the API server refuses."""
    if isinstance(value, Mapping):
        return {name: _as_json(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_json(item) for item in value]
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    return value if isinstance(value, int) else str(value)


def _child(key: str, name: str) -> str:
    return f"{key}.{name}" if key else name


def _name(item: Any) -> str:
    return str(item.get("name", "")) if isinstance(item, dict) else ""


def _error(key: str, reason: str) -> ConfigError:
    hint = "change the chart's tasks.podPatch or patch in pods.toml; a setting that has its own key needs that key"
    return ConfigError(f"{key} in the task pods' patch {reason}", hint=hint)
