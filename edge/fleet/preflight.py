"""Checks that a host can run K3s or MicroK8s. The doctor reports them, and ``apply`` runs them before installing.

Sources: k3s-io/k3s#588 and #4627 (overlapping CIDRs), #1144 (default route), #2059 (ufw), and ``setup_selinux`` in the
``install.sh`` of K3s 1.33; canonical/microk8s#5319 (sudo-rs).
"""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

from edge.fleet import cluster_versions
from edge.fleet.config.proxy_config import Proxy
from edge.fleet.config.site_config import Site
from edge.fleet.distros import k3s, microk8s
from edge.fleet.gate import fact_value

SYSTEMS = ("debian", "ubuntu", "raspbian")
DUMMY_ROUTE = (
    "ip link add dummy0 type dummy && ip link set dummy0 up && ip addr add 203.0.113.254/31 dev dummy0 && "
    "ip route add default via 203.0.113.255 dev dummy0 metric 1000"
)
"""The default route that the K3s documentation suggests for air-gapped hosts."""


def cidrs(site: Site) -> dict[str, str]:
    """Return the pod and service CIDRs of the site's cluster, by their keys in the fleet file."""
    distro = microk8s if site.distro == "microk8s" else k3s
    kubernetes = site.kubernetes
    return {
        "pod_cidr": kubernetes.pod_cidr or distro.POD_CIDR,
        "service_cidr": kubernetes.service_cidr or distro.SERVICE_CIDR,
    }


def is_installed(answers: Mapping[str, Any]) -> bool:
    """Return whether the host already has K3s or MicroK8s."""
    return any(fact_value(answers, fact) for fact in ("K3sState", "SnapState"))


def changed_cidr(site: Site, answers: Mapping[str, Any]) -> str:
    """Return an error if the fleet file would change a range of a K3s that has already started, or an empty string."""
    configured = (fact_value(answers, "HostSetup") or {}).get("k3s_cidrs", {})
    current = (configured.get("cluster-cidr", k3s.POD_CIDR), configured.get("service-cidr", k3s.SERVICE_CIDR))
    for (key, wanted), existing in zip(cidrs(site).items(), current, strict=True):
        if wanted != existing:
            return (
                f"kubernetes.{key} is {wanted}, but K3s was created with {existing} and cannot change it: "
                f"set it to {existing}, or reinstall the site after fl fleet remove"
            )
    return ""


def problems(site: Site, answers: Mapping[str, Any], values: Mapping[str, Any]) -> list[tuple[str, str, str]]:
    """Return the name, the finding and the fix of each failed check that the site does not ignore.

    Args:
        site: The site.
        answers: Its host's facts.
        values: Its chart values, which name the gateway and the proxy.
    """
    if site.distro == "existing":
        return []
    urls = [Proxy.from_values(values).url, *(f"//{address}" for address in values["gateway"]["addresses"])]
    found = _problems(site, answers, [urlsplit(url).hostname or "" for url in urls])
    return [problem for problem in found if problem[0] not in site.kubernetes.ignore_preflight]


def _problems(site: Site, answers: Mapping[str, Any], remote_hosts: Iterable[str]) -> Iterator[tuple[str, str, str]]:
    os = fact_value(answers, "OsRelease")
    if os is not None and os["id"] not in SYSTEMS:
        message = f"{os['name']} is not supported: the fleet installs Kubernetes only on Debian and Ubuntu"
        yield "os", message, "install Kubernetes yourself and set distro: existing"
    host = fact_value(answers, "HostSetup")
    if host is None:
        return
    if host["has_default_route"] is False:
        yield "route", "there is no default route, without which Kubernetes does not start", DUMMY_ROUTE
    if host["lacks_selinux_policy"] and site.distro == "k3s":
        yield "selinux", "SELinux is enforcing, and the policy for K3s is missing", "install the package k3s-selinux"
    channel = site.kubernetes.channel
    if site.distro == "microk8s" and host.get("has_sudo_rs") and cluster_versions.is_before(channel, (1, 35)):
        message = f"the host has sudo-rs, with which MicroK8s {channel} cannot start; 1.35 and later can"
        yield "sudo", message, f"set {cluster_versions.KEYS['microk8s']} to {cluster_versions.NEW_FLEET['microk8s']}"
    if missing := host.get("missing_controllers"):
        options = " ".join(f"cgroup_enable={name}" for name in missing)
        fix = f"add {options} to the kernel's command line (Raspberry Pi: /boot/firmware/cmdline.txt), and reboot"
        yield "cgroup", f"cgroup v2 has no {' or '.join(missing)} controller, so Kubernetes does not start", fix
    ranges = cidrs(site)
    peers = [site.host, *remote_hosts, *host["name_servers"], *(fact_value(answers, "Resolves") or ())]
    pods, services = (ipaddress.IPv4Network(cidr) for cidr in ranges.values())
    if pods.overlaps(services):
        yield "cidr", f"the pod range {pods} overlaps the Service range {services}", "set both kubernetes.*_cidr keys"
    for key, cidr in ranges.items():
        if conflict := _conflict(ipaddress.IPv4Network(cidr), host, peers):
            message = f"kubernetes.{key} is {cidr}, which overlaps {conflict}: the host could lose its connections"
            yield "cidr", message, f"set kubernetes.{key} to an unused range"
    firewall, rules = host["firewall"], host["firewall_rules"]
    blocked = [cidr for cidr in ranges.values() if cidr not in rules]
    if firewall and blocked and "allow (incoming)" not in rules:
        if firewall == "ufw":
            commands = [f"ufw allow from {cidr} to any" for cidr in blocked]
        else:
            commands = [f"firewall-cmd --permanent --zone=trusted --add-source={cidr}" for cidr in blocked]
            commands.append("firewall-cmd --reload")
        yield "firewall", f"{firewall} is active and has no rule for {' and '.join(blocked)}", " && ".join(commands)


def _conflict(network: ipaddress.IPv4Network, host: Mapping[str, Any], peers: Iterable[str]) -> str:
    """Return a network or address that the host uses within this range, or an empty string."""
    for route in host["local_networks"]:
        if network.overlaps(ipaddress.IPv4Network(route)):
            return f"the host's network {route}"
    # A wider route through a router, such as 10.0.0.0/8, does not show that the range is in use.
    for route in host["routed_networks"]:
        if ipaddress.IPv4Network(route).subnet_of(network):
            return f"the host's route to {route}"
    for peer in peers:
        with contextlib.suppress(ValueError):  # a host name
            if ipaddress.ip_address(peer) in network:
                return f"the address {peer}"
    return ""
