"""One site's SSH settings, for OpenSSH and for pyinfra."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from edge.fleet.config.site_config import Site


def block(site: Site) -> str:
    """Return the site's ``Host`` block."""
    options = {
        "HostName": site.host,
        "Port": str(site.ssh.port),
        "User": site.ssh.user,
        "IdentityFile": _quoted(site.ssh.key_file),
        "IdentitiesOnly": "yes" if site.ssh.key_file else None,
        "UserKnownHostsFile": _quoted(site.ssh.known_hosts),
        "ConnectTimeout": str(round(site.ssh.connect_timeout_s)),
        "ProxyJump": site.ssh.jump,
    }
    lines = [f"  {key} {value}" for key, value in options.items() if value]
    return "\n".join([f"Host {site.id}", *lines])


def host_data(site: Site, config: Path) -> dict[str, Any]:
    """Return the data with which pyinfra connects. ``config`` is a file with the site's block."""
    data: dict[str, Any] = {
        "ssh_config_file": str(config),
        "ssh_known_hosts_file": str(site.ssh.known_hosts),
        "ssh_strict_host_key_checking": "yes",
        "ssh_paramiko_connect_kwargs": {"banner_timeout": 30, "auth_timeout": 30},
        "_timeout": 900,
        "fedfleet_site": site.id,
    }
    if site.ssh.key_file:
        data |= {"ssh_key": str(site.ssh.key_file), "ssh_allow_agent": False, "ssh_look_for_keys": False}
    if site.ssh.user != "root":
        data["_sudo"] = True
    return data


def _quoted(path: Path | None) -> str | None:
    return None if path is None else f'"{path}"' if re.search(r"[\s#']", str(path)) else str(path)
