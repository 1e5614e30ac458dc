"""The checks of ``fl fleet doctor``: pure functions from a host's facts to findings with suggested fixes."""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal
from urllib.parse import urlsplit

from edge.fleet import bundle_checks, cpu_architectures, distros, pins, preflight, tools
from edge.fleet.cluster_versions import with_bundled_channel
from edge.fleet.config import Fleet
from edge.fleet.config.proxy_config import Proxy
from edge.fleet.config.site_config import Site
from edge.fleet.desired_state import DesiredState, chart_values
from edge.fleet.distros import microk8s
from edge.fleet.gate import devices_of, fact_value, gpus
from edge.fleet.gpu import nvidia
from edge.fleet.skew import numbers
from fl.link.identity import GATEWAY_NAME
from fl.system.text import counted

Level = Literal["ok", "warning", "problem"]

MAX_CLOCK_SKEW_S = 5.0
"""Clock skew that certificates and signatures tolerate."""

CERTIFICATE_DAYS = 30
MIN_MTU = 1280
ARCHITECTURES = ("x86_64", "aarch64")
CGROUP_2 = (
    "sed -i 's/^GRUB_CMDLINE_LINUX=\"/&systemd.unified_cgroup_hierarchy=1 /' /etc/default/grub && update-grub && reboot"
)
"""Enables cgroup v2 on Debian and Ubuntu."""


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check."""

    check: str
    """Name of the check."""
    level: Level
    """``problem``: the site cannot work; ``warning``: it might not work."""
    words: str
    """What was found."""
    command: str = ""
    """Suggested command to run on the host."""


def findings(
    fleet: Fleet,
    site: Site,
    answers: Mapping[str, Any],
    *,
    now: datetime.datetime,
    architectures: Mapping[str, Sequence[str]] | None = None,
    desired: DesiredState | None = None,
) -> list[Finding]:
    """Run all checks on a site's facts. ``architectures`` and ``desired`` add those that depend on its bundle."""
    site = with_bundled_channel(desired) if desired else site
    checks = (_system, _preflight, _clock, _resources, _network, _data, _certificates, _gpu, _cluster, _versions)
    results = [finding for check in checks for finding in check(fleet, site, answers, now)]
    results += _images(site, answers)
    for name, words, fix in bundle_checks.problems(desired, answers) if desired else ():
        results = [finding for finding in results if (finding.check, finding.level) != (name, "ok")]
        results.append(Finding(name, "problem", words, fix))
    os = fact_value(answers, "OsRelease")
    if os and (mismatch := cpu_architectures.mismatch(architectures or {}, os["arch"])):
        results.append(Finding("architecture", "problem", *mismatch))
    return results


Findings = Iterator[Finding]
Answers = Mapping[str, Any]


def _system(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    os = fact_value(answers, "OsRelease")
    if os is None:
        yield Finding("system", "warning", "could not identify the operating system")
    elif os["arch"] not in ARCHITECTURES:
        yield Finding("system", "problem", f"{os['arch']} is not supported, only {' and '.join(ARCHITECTURES)}")
    elif os["id"] in preflight.SYSTEMS or site.distro == "existing":
        yield Finding("system", "ok", f"{os['name']}, {os['arch']}, kernel {os['kernel']}")
    cgroup = fact_value(answers, "CgroupVersion")
    if cgroup != 2:
        message = f"version {cgroup}: Kubernetes 1.35 and later need 2" if cgroup else "none is mounted"
        yield Finding("cgroup", "warning", message, CGROUP_2)
    elif not (fact_value(answers, "HostSetup") or {}).get("missing_controllers"):  # _preflight reports those
        yield Finding("cgroup", "ok", "version 2")
    others = fact_value(answers, "ContainerRuntimes") or {}
    if others and site.distro != "existing":
        listed = ", ".join(f"{name} {version}".strip() for name, version in sorted(others.items()))
        yield Finding(
            "runtimes", "warning", f"{listed} also installed: disk and iptables rules are shared with the cluster"
        )


def _clock(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    clock = fact_value(answers, "Clock")
    if clock is None or "asked_at_s" not in answers:
        yield Finding("clock", "warning", "could not read the host's clock")
        return
    skew_s = clock["epoch_s"] - answers["asked_at_s"]
    if abs(skew_s) > MAX_CLOCK_SKEW_S:
        message = (
            f"{abs(skew_s):.0f} s {'ahead' if skew_s > 0 else 'behind'}: certificates and signatures may be rejected"
        )
        yield Finding("clock", "problem", message, "timedatectl set-ntp true")
    elif clock["is_synchronised"] is False:
        yield Finding("clock", "warning", "correct, but not synchronised", "timedatectl set-ntp true")
    else:
        yield Finding("clock", "ok", f"{abs(skew_s):.1f} s apart")


def _resources(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    disk, needs = fact_value(answers, "DiskOf"), site.needs
    if disk is None:
        yield Finding("disk", "warning", "could not determine the free space")
    elif disk["free_mib"] < needs.disk_free_mib:
        message = f"{disk['free_mib']} MiB free on {disk['mount']}, needs.disk_free_mib is {needs.disk_free_mib}"
        yield Finding("disk", "problem", message, f"du -xh --max-depth=2 {disk['mount']} | sort -h | tail")
    else:
        yield Finding("disk", "ok", f"{disk['free_mib']} MiB free on {disk['mount']}")
    speed = fact_value(answers, "DiskSpeed")
    if speed is None:
        yield Finding("disk speed", "warning", "could not be measured")
    elif speed < needs.disk_mib_per_s:
        message = f"{speed:g} MiB/s with syncs, needs.disk_mib_per_s is {needs.disk_mib_per_s:g}"
        yield Finding(
            "disk speed", "problem", message, f"move {tools.HOME} to an SSD, or set kubernetes.low_write: true"
        )
    else:
        yield Finding("disk speed", "ok", f"{speed:g} MiB/s with syncs")
    memory = fact_value(answers, "MainMemory")
    if memory is None:
        yield Finding("memory", "warning", "could not determine the memory size")
    elif memory["available_mib"] < needs.memory_mib:
        message = f"{memory['available_mib']} of {memory['total_mib']} MiB available, the task needs {needs.memory_mib}"
        yield Finding("memory", "problem", message, "ps -eo rss,args --sort=-rss | head")
    else:
        yield Finding("memory", "ok", f"{memory['available_mib']} of {memory['total_mib']} MiB available")


def _network(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    mtu = fact_value(answers, "Mtu")
    if mtu is None:
        yield Finding("mtu", "warning", "unknown, because there is no default route", "ip route")
    elif mtu < MIN_MTU:
        yield Finding("mtu", "problem", f"{mtu}, less than the {MIN_MTU} that the pod network needs", "ip link")
    else:
        yield Finding("mtu", "ok", str(mtu))
    values = chart_values(fleet, site, ())
    proxy, gateways = Proxy.from_values(values), values["gateway"]["addresses"]
    addresses = fact_value(answers, "Resolves")
    host = urlsplit(proxy.url or f"//{gateways[0]}").hostname  # a proxy resolves the gateway's name itself
    if addresses:
        yield Finding("dns", "ok", f"{host} is {addresses[0]}")
    else:
        yield Finding("dns", "problem", f"{host} does not resolve", f"getent hosts {host}; cat /etc/resolv.conf")
    if proxy.secret and not site.proxy.credentials_file and fact_value(answers, "SecretDigest") == "":
        message = f"namespace {site.namespace} has no Secret {proxy.secret} with the key {proxy.key}"
        yield Finding("proxy", "problem", message, "create it, or set proxy.credentials_file")
    for address in gateways:
        reach = next((value for name, value in answers.items() if name.startswith(f"Reaches(address={address},")), None)
        yield _egress(address, proxy.url, reach)


def _egress(address: str, proxy: str, reach: Mapping[str, Any] | None) -> Finding:
    through = f" through {proxy}" if proxy else ""
    if reach is None or reach["is_reached"] is None:
        message = reach["reason"] if reach else "not checked"
        return Finding("egress", "warning", f"{address}: {message}", "apt-get install curl")
    if not reach["is_reached"]:
        option = f" --proxy {proxy}" if proxy else ""
        fix = "check proxy.credentials_file" if "407" in reach["reason"] else f"curl -vk{option} https://{address}/"
        return Finding("egress", "problem", f"{address} is unreachable{through}: {reach['reason']}", fix)
    if reach.get("is_verified"):
        return Finding("egress", "ok", f"{address} is reachable{through}, and its certificate is the centre's")
    presents = f"{address} presents a certificate issued by {reach.get('issuer') or 'an unknown CA'}{through}"
    if reach.get("is_verified") is None:
        message = f"{presents}; it was not verified against the centre's CA"
        return Finding("egress", "warning", message, "check centre.command, and upgrade the centre first")
    cause = "a TLS-inspecting proxy, a load balancer that terminates TLS, or another centre"
    fix = f"exempt {address.rpartition(':')[0]} and {GATEWAY_NAME} from TLS inspection"
    return Finding("egress", "problem", f"{presents}, not by the centre's CA: {cause}", fix)


def _preflight(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    # A cluster that is already installed may work, for example with firewall rules that these checks do not recognise.
    level: Level = "warning" if preflight.is_installed(answers) else "problem"
    for check, finding, fix in preflight.problems(site, answers, chart_values(fleet, site, ())):
        yield Finding(check, level, finding, fix)


def _data(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    for mount in site.data:
        if answers.get(f"FileOf(path={mount.path})", True) is None:
            level: Level = "warning" if site.distro == "existing" else "problem"
            yield Finding("data", level, f"{mount.path} does not exist, so task pods cannot start", "check data.path")


def _certificates(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    renewals = distros.of(site).certificates
    for path, end in sorted((fact_value(answers, "CertificateEnds") or {}).items()):
        renew = renewals.get(path, "")
        days = (datetime.datetime.fromisoformat(end) - now).days
        if days < 0:
            yield Finding("certificates", "problem", f"{path} expired {counted(-days, 'day')} ago", renew)
        elif days < CERTIFICATE_DAYS:
            yield Finding("certificates", "warning", f"{path} expires in {counted(days, 'day')}", renew)
        else:
            yield Finding("certificates", "ok", f"{path}: {counted(days, 'day')}")
    authority = fact_value(answers, "CertificateAuthority")
    if authority is not None and not authority["has_key_usage"]:
        message = "the MicroK8s CA has no keyUsage: Python 3.13 and other strict clients reject it"
        yield Finding("authority", "warning", message, microk8s.RENEW_AUTHORITY)


def _images(site: Site, answers: Answers) -> Findings:
    ctr = distros.of(site).ctr
    for warning, command in pins.superseded(fact_value(answers, "PinnedImages") or {}, ctr):
        yield Finding("images", "warning", warning, command)
    version = (fact_value(answers, "ContainerRuntimes") or {}).get("containerd", "")
    if ctr.startswith("ctr ") and pins.ignores_pins(version):  # K3s and MicroK8s have their own containerd
        message = f"containerd {version} ignores pins, so the kubelet may delete the task image between runs"
        yield Finding("images", "warning", message, "upgrade containerd, or set the chart's tasks.prePull")


def _gpu(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    if not site.gpu.count:
        return
    if site.gpu.vendor == "nvidia":
        yield from _nvidia(site, answers)
    nodes = fact_value(answers, "Nodes")
    if not nodes:
        return
    resource, kubectl = site.gpu.resource_name, distros.of(site).kubectl
    offered, required = gpus(site, nodes)
    if offered >= required:
        yield Finding("gpu in pods", "ok", f"{offered} {resource} are offered")
        return
    others = {name for node in nodes for name, count in devices_of(node).items() if count and name != resource}
    message = f"pods are offered {offered} of {required} {resource}"
    if others:
        yield Finding("gpu in pods", "problem", f"{message}, but {', '.join(sorted(others))}", "set gpu.resource")
    elif site.gpu.vendor == "nvidia" and not any(node.get("takes_plugin", True) for node in nodes):
        label = f"{kubectl} label node {nodes[0]['name']} {nvidia.LABEL}=true"
        yield Finding("gpu in pods", "problem", f"{message}: no node has the label that the device plugin needs", label)
    else:
        logs = f"{kubectl} {nvidia.LOGS}" if site.gpu.vendor == "nvidia" else f"{kubectl} describe nodes"
        yield Finding("gpu in pods", "problem", f"{message}: the device plugin does not detect them", logs)


def _nvidia(site: Site, answers: Answers) -> Findings:
    gpus = fact_value(answers, "NvidiaGpus") or {"devices": [], "problem": "no answer"}
    devices = gpus["devices"]
    if len(devices) < site.gpu.count:
        message = f"{len(devices)} of {site.gpu.count} seen: {gpus['problem'] or 'the others are missing'}"
        mismatch = "version mismatch" in message
        yield Finding("gpu", "problem", message, "reboot" if mismatch else "nvidia-smi; dmesg | grep -i nvrm")
        return
    driver = devices[0]["driver"]
    min_driver, min_capability = site.gpu.required_driver, site.gpu.min_compute_capability
    capabilities = [device.get("compute_capability", "") for device in devices]
    if message := nvidia.incompatibility(driver, capabilities, min_driver=min_driver, min_capability=min_capability):
        is_ubuntu = (fact_value(answers, "OsRelease") or {}).get("id") == "ubuntu"
        install = nvidia.driver_installation(min_driver, is_ubuntu=is_ubuntu)
        has_old_gpu = nvidia.incompatibility("", capabilities, min_driver=min_driver, min_capability=min_capability)
        yield Finding("gpu", "problem", message, "set gpu.cuda: 12" if has_old_gpu else install)
    else:
        yield Finding("gpu", "ok", f"{len(devices)} × {devices[0]['name']}, driver {driver}")


def _cluster(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    nodes = fact_value(answers, "Nodes")
    if nodes is None:
        if site.distro == "existing":
            yield Finding("cluster", "problem", "does not respond", "kubectl get nodes")
        else:
            yield Finding("cluster", "ok", "not installed yet; fl fleet apply installs it")
    else:
        not_ready = [node["name"] for node in nodes if not node["is_ready"]]
        versions = ", ".join(sorted({node["version"] for node in nodes}))
        if not_ready:
            yield Finding(
                "cluster", "problem", f"not ready: {', '.join(not_ready)}", f"kubectl describe node {not_ready[0]}"
            )
        else:
            yield Finding("cluster", "ok", f"{len(nodes)} ready, {versions}")
    snap = fact_value(answers, "SnapState")
    if snap is not None and not snap["is_held"]:
        message = "automatic snap refreshes can restart MicroK8s during a round"
        yield Finding("refresh", "warning", message, "snap refresh --hold microk8s")
    addons = fact_value(answers, "MicroK8sState")
    if addons is not None and addons["is_running"] and "rbac" not in addons["addons"]:
        yield Finding("rbac", "problem", "disabled: every pod has full permissions", f"{microk8s.PROGRAM} enable rbac")


def _versions(fleet: Fleet, site: Site, answers: Answers, now: datetime.datetime) -> Findings:
    """Compare installed versions with the newest ones that this release was checked against."""
    distro = distros.of(site)
    nodes = [node["version"] for node in fact_value(answers, "Nodes") or ()]
    plugin = next((value for name, value in answers.items() if name.endswith(f"release={nvidia.PLUGIN})")), None)
    installed = [
        (distro.title, max(nodes, key=numbers, default=""), distro.checked_version),
        ("Helm", fact_value(answers, "HelmVersion") or "", tools.HELM_CHECKED_VERSION),
        ("NVIDIA's toolkit", fact_value(answers, "ContainerToolkit") or "", nvidia.TOOLKIT_CHECKED_VERSION),
        (
            "NVIDIA's device plugin",
            plugin["revisions"][-1]["app_version"] if plugin else "",
            nvidia.PLUGIN_CHECKED_VERSION,
        ),
    ]
    for title, version, known in installed:
        if not version:
            continue
        is_newer = numbers(version)[:2] > numbers(known)
        message = f"{title} {version}, checked up to {known}"
        if is_newer:
            yield Finding(
                "versions", "warning", f"{message}: try it at one site first", "fl fleet apply FLEET.yaml --site ID"
            )
        else:
            yield Finding("versions", "ok", message)
