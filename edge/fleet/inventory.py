"""Generate the pyinfra inventory and OpenSSH configuration from the fleet file, so that both use the same settings."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.fleet.config import Fleet
from edge.fleet.config.site_config import Site
from edge.fleet.desired_state import DesiredState
from fl.errors import ConfigError
from fl.system.files import write_atomic

KEEPALIVE_S = 15
"""A silent connection is closed after four of these intervals. By default pyinfra would wait indefinitely."""

HOP = re.compile(r"(?:^|[,@/])([^,@:/]+)(?=[,:]|$)")
"""The name of each host in a ``ProxyJump``."""

COMMON = f"""\
Host *
  ServerAliveInterval {KEEPALIVE_S}
  ServerAliveCountMax 4
  StrictHostKeyChecking yes
  BatchMode yes
  ForwardAgent no
"""


def ssh_config(fleet: Fleet) -> str:
    """Return an OpenSSH configuration with one ``Host`` block per site id."""
    return "\n\n".join([*map(_block, fleet.sites), COMMON])


def _block(site: Site) -> str:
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


def _own_configs(fleet: Fleet) -> dict[str, str]:
    """Return a minimal OpenSSH configuration per site: its own block, and those of sites used as jump hosts.

    Paramiko 4 matches a name against every block of a file, which takes 0.2 s with 2,000 blocks.
    """
    hops = {hop for site in fleet.sites for hop in HOP.findall(site.ssh.jump or "")}
    through = [site for site in fleet.sites if site.id in hops]
    return {
        site.id: "\n\n".join([_block(site), *(_block(hop) for hop in through if hop is not site), COMMON])
        for site in fleet.sites
    }


def hosts(fleet: Fleet, wanted: Mapping[str, DesiredState], config: Path) -> list[tuple[str, dict[str, Any]]]:
    """Return host names and host data for pyinfra's inventory.

    Args:
        fleet: The fleet file.
        wanted: Desired state by site id. Other sites are omitted.
        config: The path returned by ``write_ssh_config``.
    """
    return [(site.id, host_data(site, wanted[site.id], config)) for site in fleet.sites if site.id in wanted]


def host_data(site: Site, wanted: DesiredState, config: Path) -> dict[str, Any]:
    """One host's data."""
    data: dict[str, Any] = {
        "ssh_config_file": str(_folder(config) / site.id),
        "ssh_known_hosts_file": str(site.ssh.known_hosts),
        "ssh_strict_host_key_checking": "yes",
        "ssh_paramiko_connect_kwargs": {"banner_timeout": 30, "auth_timeout": 30},
        "_timeout": 900,
        "fedfleet_site": site.id,
        "fedfleet": wanted.to_dict(),
    }
    if site.ssh.key_file:
        data |= {"ssh_key": str(site.ssh.key_file), "ssh_allow_agent": False, "ssh_look_for_keys": False}
    if site.ssh.user != "root":
        data["_sudo"] = True
    return data


def write_ssh_config(fleet: Fleet, directory: Path) -> Path:
    """Write the OpenSSH configuration to the fleet's state directory, plus one file per site for pyinfra."""
    for site in fleet.sites:
        if site.ssh.key_file and not site.ssh.key_file.is_file():
            raise ConfigError(f"no such file: {site.ssh.key_file}, ssh.key_file of site {site.id}")
    path = (directory / "ssh_config").resolve()
    write_atomic(path, ssh_config(fleet), mode=0o600)
    _folder(path).mkdir(mode=0o700, exist_ok=True)
    for name, text in _own_configs(fleet).items():
        write_atomic(_folder(path) / name, text, mode=0o600, sync=False)
    return path


def _folder(config: Path) -> Path:
    return config.with_name(f"{config.name}.d")


def inventory_text(fleet: Fleet, wanted: Mapping[str, DesiredState], config: Path) -> str:
    """An ``inventory.py`` for plain pyinfra."""
    listed = json.dumps([[name, data] for name, data in hosts(fleet, wanted, config)], indent=1, ensure_ascii=True)
    listed = listed.replace("'", r"\u0027")  # so that no value can close the enclosing string literal
    return (
        f'"""Inventory of the fleet {fleet.fleet.name}, generated from its fleet file by `fl fleet inventory`."""\n\n'
        f"import json\n\nhosts = [(name, data) for name, data in json.loads(r'''\n{listed}\n''')]\n"
    )


def _quoted(path: Path | None) -> str | None:
    return None if path is None else f'"{path}"' if re.search(r"[\s#']", str(path)) else str(path)
