"""Scan SSH host keys and pin them in the fleet's known_hosts file. Used by ``fl fleet trust``."""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import subprocess

from edge.fleet.config.site_config import Site
from fl.errors import ProcessError, StorageError, UnreachableError
from fl.system.files import write_atomic
from fl.system.files.file_errors import reading

TYPES = "ed25519,ecdsa,rsa"


@dataclasses.dataclass(frozen=True, slots=True)
class HostKey:
    """A host's key."""

    name: str
    """As known_hosts has it: ``host`` or ``[host]:port``."""
    kind: str
    key: str
    """Base64."""

    @property
    def fingerprint(self) -> str:
        """As ``ssh-keygen -l`` shows it."""
        digest = hashlib.sha256(base64.b64decode(self.key)).digest()
        return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")

    @property
    def line(self) -> str:
        """The key as a known_hosts line."""
        return f"{self.name} {self.kind} {self.key}"


def scan(site: Site, *, timeout_s: int = 10) -> list[HostKey]:
    """Return the keys that a host presents. They are unauthenticated, so an operator must verify them.

    Raises:
        UnreachableError: If it presents none.
    """
    argv = ["ssh-keyscan", "-T", str(timeout_s), "-p", str(site.ssh.port), "-t", TYPES, "--", site.host]
    try:
        done = subprocess.run(argv, capture_output=True, text=True, timeout=6 * timeout_s, check=False)
    except (OSError, subprocess.TimeoutExpired) as err:
        raise ProcessError(f"cannot run ssh-keyscan: {err}", hint="install OpenSSH's client") from err
    keys = []
    for line in done.stdout.splitlines():
        parts = line.split()
        if len(parts) == 3 and not line.startswith("#"):
            keys.append(HostKey(_name(site), parts[1], parts[2]))
    if not keys:
        raise UnreachableError(f"{site.host} port {site.ssh.port} presents no SSH key: site {site.id} cannot be pinned")
    return sorted(keys, key=lambda key: (key.kind != "ssh-ed25519", key.kind))


def pinned(site: Site) -> list[HostKey]:
    """The keys that are pinned for a host."""
    try:
        lines = site.ssh.known_hosts.read_text(encoding="utf-8").splitlines()
    except FileNotFoundError:
        return []
    except OSError as err:
        raise StorageError(f"cannot read {site.ssh.known_hosts}: {err.strerror}") from err
    parts = [line.split() for line in lines]
    return [HostKey(part[0], part[1], part[2]) for part in parts if len(part) >= 3 and part[0] == _name(site)]


def pin(site: Site, keys: list[HostKey]) -> None:
    """Pin these keys for a host, replacing its previous keys."""
    path = site.ssh.known_hosts
    path.parent.mkdir(parents=True, exist_ok=True)
    with reading(path, StorageError):
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    other_hosts = [line for line in lines if line.split()[:1] != [_name(site)]]
    write_atomic(path, "\n".join([*other_hosts, *(key.line for key in keys)]) + "\n")


def _name(site: Site) -> str:
    return site.host if site.ssh.port == 22 else f"[{site.host}]:{site.ssh.port}"
