"""The text of the fleet and bundle files that ``fl init fleet`` writes."""

from __future__ import annotations

import dataclasses
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from edge.fleet import cluster_versions
from edge.fleet.init.detection import OWN_KUBECONFIGS, Host
from edge.fleet.init.host_list import is_ip_address
from edge.fleet.skew import numbers
from fl import __version__
from fl.config.yaml import parse_generated


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """What all hosts of a fleet have in common."""

    name: str
    gateway: Mapping[str, Any]
    centre_home: str | None
    datasets: Mapping[str, str]
    soak_s: float


def slug(text: str) -> str:
    """Return the text as a Kubernetes name that leaves room for affixes; empty if nothing remains."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:32].strip("-")


def by_site_id(hosts: Sequence[Host]) -> dict[str, Host]:
    """Name each site by its ID, else by its alias or the first part of its host name, and in a tie by its address."""
    proposed = []
    for host in hosts:
        entry = host.contact.entry
        name = host.name if is_ip_address(entry.host) else entry.host
        proposed.append(entry.id or slug(name.partition(".")[0]) or "site")
    counts = Counter(proposed)
    taken = set(proposed)
    sites = {}
    for name, host in zip(proposed, hosts, strict=True):
        entry = host.contact.entry
        if counts[name] > 1 and not entry.id:
            prefix = name[:12] if is_ip_address(entry.host) else ""
            name = _reserve(slug(f"{prefix} {entry.host} {entry.port}") or name, taken)
        sites[name] = host
    return sites


def by_file_suffix(sites: Mapping[str, Host]) -> dict[str, dict[str, Host]]:
    """Group the sites that can share a bundle, and thus a fleet file.

    A bundle has one architecture, and one version of each distribution. No host may skip a minor version to reach it.
    """
    groups: dict[str, dict[str, Host]] = {}
    for name, host in sites.items():
        peers = [other for other in sites.values() if other.architecture == host.architecture]
        suffix = f"-{host.architecture}" if len(peers) < len(sites) else ""
        installed = host.installed_version
        if installed and cluster_versions.minor_distance(installed, _kubernetes_version(host.distro, peers)) > 1:
            suffix += "".join(f"-{number}" for number in cluster_versions.minor(installed))
        groups.setdefault(suffix, {})[name] = host
    return dict(sorted(groups.items()))


def bundle_file(hosts: Sequence[Host]) -> str:
    """Return the bundle file for hosts of one architecture."""
    distros = sorted({host.distro for host in hosts})
    lines = [
        "# What fl fleet bundle build downloads and builds for the hosts. All keys: docs/reference/fleet-file.md",
        f"distro: {_inline(distros if len(distros) > 1 else distros[0])}",
        f"architecture: {hosts[0].architecture}",
    ]
    if "k3s" in distros:
        lines.append(f"k3s: {{version: {_inline(_kubernetes_version('k3s', hosts))}}}")
    if "microk8s" in distros:
        lines.append(f"channel: {_kubernetes_version('microk8s', hosts)}  # as kubernetes.channel in the fleet file")
    if versions := sorted({host.gpu["cuda"] for host in hosts if host.gpu}):
        lines += ["gpu: true", f"cuda: {versions}  # the newest that each host's driver and GPUs support"]
    return "\n".join(lines) + "\n"


def fleet_file(sites: Mapping[str, Host], settings: Settings, suffix: str) -> str:
    """Return the fleet file for hosts of one architecture. ``suffix`` tells it from those of the others."""
    entries = _entries(sites)
    common = ""
    for key in ("distro", "kubernetes", "ssh"):
        value = entries[0].get(key)
        if value and all(entry.get(key) == value for entry in entries):
            common += f"  {key}: {_inline(value)}\n"
            for entry in entries:
                del entry[key]
    taken = {"smoke"}
    volumes = {name: _reserve(slug(name)[:20].strip("-"), taken) for name in settings.datasets}
    data = [{"name": volumes[name], "path": path} for name, path in settings.datasets.items()]
    datasets = [{"name": name, "volume": volume} for name, volume in volumes.items()]
    centre = f"centre: {_inline({'home': settings.centre_home})}\n" if settings.centre_home else ""
    shares_hosts = any("release_name" in entry for entry in entries)
    parallel = ", parallel: 1" if shares_hosts else ""
    return f"""\
# After a change, review it with fl fleet plan and roll it out with fl fleet apply.
# All keys: docs/reference/fleet-file.md
fleet: {_inline({"name": settings.name + suffix})}

# The centre, as the sites reach it. Behind an HTTP proxy, the key proxy is "http://host:port".
gateway: {_inline(dict(settings.gateway))}
{centre}
release:
  version: {__version__}
  bundle: bundle{suffix}  # created by fl fleet bundle build
  signers: allowed_signers  # a host keeps its first copy, and then accepts no other key's bundles

defaults:  # a site can override each key
{common}\
  policy: policy.toml  # installed once; afterwards only the site's owner changes it
  # Directories on the host that user 10001 can read, such as {{name: records, path: /srv/records}}.
  data:{_items(data, 4)}
  # Runs can read only these, such as {{name: heart, volume: records, sub_path: heart, columns: [age, bp]}}.
  datasets:{_items(datasets, 4)}
  smoke_data: true  # also offer a synthetic dataset, so that the smoke run reads no records

rollout:
  waves:
    - {{name: canary, share: 0.05{parallel}}}  # the first sites below, at least one
    - {{name: rest{parallel}}}
  soak_s: {round(settings.soak_s)}  # how long a wave must stay healthy
  smoke: smoke.toml  # trains on the canaries, before the other sites change

sites:{_items(entries, 2)}
"""


def _kubernetes_version(distro: str, hosts: Iterable[Host]) -> str:
    """Return the version for new fleets, unless a fleet has installed another on these hosts."""
    installed = [host.installed_version for host in hosts if host.distro == distro and host.installed_version]
    return max(installed, key=numbers, default=cluster_versions.NEW_FLEET[distro])


def _entries(sites: Mapping[str, Host]) -> list[dict[str, Any]]:
    cluster_sizes = Counter(host.cluster for host in sites.values())
    seen = set()
    namespaces = {"fl-system", "fl-tasks"}
    channel = _kubernetes_version("microk8s", sites.values())
    entries = []
    for name, host in sites.items():
        entry: dict[str, Any] = {"id": name, "host": host.contact.host, "distro": host.distro}
        entry |= {"kubernetes": host.kubernetes, "ssh": _ssh(host), "gpu": host.gpu}
        if host.distro == "microk8s":
            entry["kubernetes"] = {"channel": channel, **host.kubernetes}
        tasks: dict[str, Any] = {}
        if cluster_sizes[host.cluster] > 1:
            entry["namespace"] = _reserve(f"fl-{slug(name)}", namespaces)
            tasks["namespace"] = {"name": _reserve(f"{entry['namespace']}-tasks", namespaces)}
        # By default each task pod requests a whole CPU, and the cluster's own pods need part of one.
        if host.cpus <= cluster_sizes[host.cluster]:
            tasks["resources"] = {"requests": {"cpu": "100m", "memory": "512Mi"}}
        entry["values"] = {"tasks": tasks} if tasks else {}
        if host.contact.host_key.name in seen:
            entry["release_name"] = entry["namespace"]  # a host has one values file for each release name
            entry["values"]["fullnameOverride"] = "fl-site"
            if host.distro != "existing":  # the host's first site installs the cluster
                entry |= {"distro": "existing", "kubernetes": {"kubeconfig": OWN_KUBECONFIGS[host.distro]}}
        seen.add(host.contact.host_key.name)
        entries.append({key: value for key, value in entry.items() if value})
    return entries


def _ssh(host: Host) -> dict[str, Any]:
    ssh = host.contact.ssh
    values: dict[str, Any] = {"user": ssh.user}
    if ssh.port != 22:
        values["port"] = ssh.port
    if ssh.key_file and ssh.key_file.is_relative_to(Path.home()):
        values["key_file"] = f"~/{ssh.key_file.relative_to(Path.home())}"
    elif ssh.key_file:
        values["key_file"] = str(ssh.key_file)
    if ssh.jump:
        values["jump"] = ssh.jump
    return values


def _reserve(name: str, taken: set[str]) -> str:
    """Add a name to ``taken`` and return it, with a number if necessary."""
    unique = name
    number = 1
    while unique in taken:
        number += 1
        unique = f"{name}-{number}"
    taken.add(unique)
    return unique


def _items(entries: Sequence[Mapping[str, Any]], indent: int) -> str:
    """Return a YAML list with an entry on each line, or a key on each line for a long entry."""
    newline = "\n" + " " * indent
    text = ""
    for entry in entries:
        item = _inline(entry)
        if len(item) > 110:
            item = f"{newline}  ".join(f"{key}: {_inline(value)}" for key, value in entry.items())
        text += f"{newline}- {item}"
    return text or " []"


def _inline(value: Any) -> str:
    """Return a value as YAML on one line. Text is quoted unless no YAML version could read it as anything else."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_inline(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_inline, value)) + "]"
    is_word = isinstance(value, str) and re.fullmatch(r"[a-z/~][\w./-]+", value) and parse_generated(value) == value
    return str(value) if is_word else json.dumps(value, ensure_ascii=False)
