"""Decide whether a site's tasks use GPUs, which can be in its own host or in the K3s agents that join it.

``gpu.count`` is the number in a host. A K3s server without any requests those of its agents with ``values.gpu.count``.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from urllib.parse import urlsplit

from edge.fleet.config.site_config import Site

log = logging.getLogger(__name__)


def are_used(site: Site) -> bool:
    """Return whether the site needs a GPU image and the cluster's GPU setup."""
    return bool(site.gpu.count) or are_on_agents(site)


def are_on_agents(site: Site) -> bool:
    """Return whether a K3s server without GPUs requests those of ``gpu.vendor`` from a device plugin."""
    if site.gpu.count or not _is_k3s_server(site):
        return False
    values = site.values.get("gpu") or {}
    is_requested = bool(values.get("count")) and values.get("mode", "devicePlugin") == "devicePlugin"
    return is_requested and resource(site).partition("/")[0] == site.gpu.resource_name.partition("/")[0]


def resource(site: Site) -> str:
    """Return the name of the resource that task pods request."""
    return str((site.values.get("gpu") or {}).get("resourceName", site.gpu.resource_name))


def warn_of_unused(sites: Sequence[Site]) -> None:
    """Log each agent with GPUs whose server's tasks would train on CPUs, unless its values ask for that."""
    servers = [site for site in sites if _is_k3s_server(site)]
    for agent in sites:
        if agent.kubernetes.role != "agent" or not agent.gpu.count:
            continue
        # An agent can know its server by another address than the operator does.
        address = urlsplit(agent.kubernetes.server).hostname
        candidates = [server for server in servers if server.host == address] or servers
        is_decided = any(server.gpu.count or "count" in (server.values.get("gpu") or {}) for server in candidates)
        if candidates and not is_decided:
            log.warning("no task uses the GPUs of the agent %s: set values.gpu.count at its server", agent.id)


def _is_k3s_server(site: Site) -> bool:
    return site.distro == "k3s" and site.kubernetes.role == "server"
