"""The fact behind the preflight checks: a host's routes, name servers, firewall, SELinux mode and cgroups."""

from __future__ import annotations

import dataclasses
import re

from pyinfra.api.facts import FactBase

from edge.fleet.distros import k3s

CLUSTER_DEVICES = re.compile(r"\bdev (cni\d|flannel|cali|vxlan\.calico)|^blackhole ")
"""Matches the routes that the network plugins of K3s and MicroK8s create."""

_CONTROLLERS = ("cpu", "cpuset", "memory")
"""K3s does not start without these (``validateCgroupsV2`` in pkg/cgroups)."""


@dataclasses.dataclass(frozen=True, slots=True)
class Setup:
    """The host settings that a new cluster can conflict with."""

    has_default_route: bool | None
    """``None`` if the host has no ``ip`` command."""
    local_networks: tuple[str, ...]
    """The IPv4 networks that the host is attached to."""
    routed_networks: tuple[str, ...]
    """Those that it reaches through a router."""
    name_servers: tuple[str, ...]
    firewall: str
    """``ufw`` or ``firewalld`` if it is active, otherwise empty."""
    firewall_rules: str
    lacks_selinux_policy: bool
    """Whether SELinux is enforcing without the policy for K3s."""
    k3s_cidrs: dict[str, str]
    """``cluster-cidr`` and ``service-cidr``, where the K3s configuration sets them."""
    missing_controllers: tuple[str, ...] = dataclasses.field(default=(), kw_only=True)
    """The cgroup v2 controllers that Kubernetes needs and the kernel has not enabled."""
    has_sudo_rs: bool = dataclasses.field(default=False, kw_only=True)
    """Whether ``sudo`` is sudo-rs, as on Ubuntu 25.10 and later."""


class HostSetup(FactBase[Setup | None]):
    """Routes, name servers, firewall, SELinux mode and cgroups."""

    def command(self) -> str:
        """Print one prefixed line per item."""
        lines = [
            "command -v ip >/dev/null && echo has-ip && "
            "{ ip -o -4 route show; ip -o -6 route show default; } | sed 's/^/route /'",
            "grep -h '^nameserver ' /etc/resolv.conf /run/systemd/resolve/resolv.conf",
            f"grep -E '^(cluster|service)-cidr: ' {k3s.CONFIG}",
            "LC_ALL=C ufw status verbose | sed 's/^/ufw /'",
            "firewall-cmd --state >/dev/null && firewall-cmd --get-active-zones | sed 's/^/firewalld /'",
            "grep -qx 1 /sys/fs/selinux/enforce && [ ! -f /usr/share/selinux/packages/k3s.pp ] && echo selinux",
            "sed 's/^/controllers /' /sys/fs/cgroup/cgroup.controllers",
            "sudo --version 2>&1 | grep '^sudo-rs '",
        ]
        return f"{{ {'; '.join(lines)}; }} 2>/dev/null; true"

    def process(self, output: list[str]) -> Setup | None:
        """Group the lines by prefix."""
        found: dict[str, list[str]] = {}
        for line in output:
            prefix, _, rest = line.partition(" ")
            found.setdefault(prefix, []).append(rest.strip())
        routes = [route for route in found.get("route", ()) if not CLUSTER_DEVICES.search(route)]
        networks = {route.split()[0]: " via " in route for route in routes if re.match(r"\d+\.\d+\.\d+\.\d", route)}
        firewall = "ufw" if "Status: active" in found.get("ufw", ()) else "firewalld" if "firewalld" in found else ""
        controllers = found["controllers"][0].split() if "controllers" in found else _CONTROLLERS
        return Setup(
            has_default_route=any(route.startswith("default") for route in routes) if "has-ip" in found else None,
            # A VPN client's 0.0.0.0/1 and 128.0.0.0/1 are default routes, not attached networks.
            local_networks=tuple(name for name, is_routed in networks.items() if not is_routed and name[-2:] != "/1"),
            routed_networks=tuple(name for name, is_routed in networks.items() if is_routed),
            name_servers=tuple(found.get("nameserver", ())),
            firewall=firewall,
            firewall_rules="\n".join(found.get(firewall, ())) if firewall else "",
            lacks_selinux_policy="selinux" in found,
            k3s_cidrs={key: found[f"{key}:"][0] for key in ("cluster-cidr", "service-cidr") if f"{key}:" in found},
            missing_controllers=tuple(name for name in _CONTROLLERS if name not in controllers),
            has_sudo_rs="sudo-rs" in found,
        )
