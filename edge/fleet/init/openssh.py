"""Asks OpenSSH's client how the operator reaches a host: its address, its host key, and the key that logs in.

Rollouts do not read ``~/.ssh/config``, so the answers go into the fleet file. Checked against OpenSSH 9.2.
"""

from __future__ import annotations

import dataclasses
import os
import pwd
import re
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from edge.fleet.config.site_config import Site, SshConfig
from edge.fleet.init import host_list
from edge.fleet.init.host_list import Entry
from edge.fleet.trust import HostKey
from fl.errors import ConfigError, ProcessError, UnreachableError

TIMEOUT_S = 60

_ALIAS = "fedfleet-host"
_OPTIONS = (
    "BatchMode=yes",
    "ConnectTimeout=15",
    "ControlPath=none",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
    "LogLevel=DEBUG1",
    # Only the temporary file decides whether the host key is accepted.
    f"HostKeyAlias={_ALIAS}",
    "GlobalKnownHostsFile=/dev/null",
    "NoHostAuthenticationForLocalhost=no",
    "VerifyHostKeyDNS=no",
    "CheckHostIP=no",
    "UpdateHostKeys=no",
)
_ALGORITHMS = {
    "ssh-ed25519": "ssh-ed25519",
    **{f"ecdsa-sha2-nistp{bits}": f"ecdsa-sha2-nistp{bits}" for bits in (256, 384, 521)},
    "ssh-rsa": "rsa-sha2-512,rsa-sha2-256",
}
"""The signature algorithms of each kind of host key that a rollout can verify."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Contact:
    """A host that has presented its key, which is not trusted yet."""

    entry: Entry
    host: str
    ssh: SshConfig
    host_key: HostKey
    known_keys: Sequence[str]
    """The keys that the operator has accepted for it before, in base64."""
    identities: Sequence[Path]


def run(*argv: str | Path) -> subprocess.CompletedProcess[str]:
    """Run one of OpenSSH's programs without a terminal, so that it cannot prompt."""
    try:
        return subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            start_new_session=True,
            check=False,
        )
    except subprocess.TimeoutExpired as err:
        raise UnreachableError(f"{argv[0]} did not finish within {TIMEOUT_S} s") from err
    except OSError as err:
        raise ProcessError(f"cannot run {argv[0]}: {err.strerror}", hint="install OpenSSH's client") from err


def first_hop(entry: Entry) -> str:
    """Return the address of the sshd that a connection to the host reaches first."""
    settings = _settings(entry)
    return settings.get("proxyjump", f"{settings['hostname']}:{settings['port']}").partition(",")[0]


def contact(entry: Entry) -> Contact:
    """Fetch a host's key without logging in. Unlike ``ssh-keyscan``, this passes through jump hosts."""
    settings = _settings(entry)
    host = settings["hostname"]
    ssh = SshConfig(user=settings["user"], port=int(settings["port"]), jump=_jump(settings))
    Site(id="host", host=host)
    name = host if ssh.port == 22 else f"[{host}]:{ssh.port}"
    known = _known_keys(settings.get("hostkeyalias", name), settings)
    known_kinds = {key.kind for key in known}
    kinds = sorted(_ALGORITHMS, key=lambda kind: kind not in known_kinds)
    options = ["StrictHostKeyChecking=accept-new", "PreferredAuthentications=none"]
    done, recorded = _connect(entry, kinds, options)
    if not recorded:
        raise UnreachableError(_cause(done))
    _, kind, key = recorded.split()[:3]
    files = [entry.key_file] if entry.key_file else settings.get("identityfile", "").split("\n")
    return Contact(
        entry=entry,
        host=host,
        ssh=ssh,
        host_key=HostKey(name, kind, key),
        known_keys=[key.key for key in known],
        identities=[Path(file).expanduser().absolute() for file in files],
    )


def log_in(host: Contact) -> Contact:
    """Log in to a trusted host, and return it with the key file that it accepted; with none for a key in ssh-agent."""
    options = ["StrictHostKeyChecking=yes", "PreferredAuthentications=publickey"]
    options += [f'IdentityFile="{path}"' for path in host.identities if path.is_file()]
    if host.entry.key_file:
        options.append("IdentitiesOnly=yes")
    key = host.host_key
    done, _ = _connect(host.entry, [key.kind], options, f"{_ALIAS} {key.kind} {key.key}\n")
    if done.returncode != 0:
        raise UnreachableError(_cause(done), hint="give USER@HOST or --ssh-key; ssh-add a key that has a passphrase")
    accepted = re.findall(r"Server accepts key: (/.*?)(?:-cert\.pub)? \S+ SHA256:", done.stderr)
    if not accepted or run("ssh-keygen", "-y", "-P", "", "-f", accepted[-1]).returncode != 0:
        return host
    return dataclasses.replace(host, ssh=dataclasses.replace(host.ssh, key_file=Path(accepted[-1])))


def _account_home() -> Path:
    return Path(pwd.getpwuid(os.getuid()).pw_dir)


def _destination(entry: Entry) -> list[str]:
    arguments = []
    if Path.home() != _account_home():  # OpenSSH ignores HOME, but rollouts find their keys by it
        config = Path.home() / ".ssh/config"
        arguments += ["-F", str(config) if config.exists() else os.devnull]
    if entry.user:
        arguments += ["-l", entry.user]
    if entry.port:
        arguments += ["-p", entry.port]
    return [*arguments, "--", entry.host]


def _settings(entry: Entry) -> dict[str, str]:
    """Return a host's effective configuration. The values of a repeated key are on separate lines."""
    done = run("ssh", "-G", *_destination(entry))
    if done.returncode != 0:
        raise ConfigError(_cause(done))
    settings: dict[str, str] = {}
    for line in done.stdout.splitlines():
        key, _, value = line.partition(" ")
        settings[key] = f"{settings[key]}\n{value}" if key in settings else value
    if settings.get("proxycommand", "none") != "none":
        raise ConfigError(f"{entry.host} has a ProxyCommand, which rollouts do not support", hint="use ProxyJump")
    return settings


def _jump(settings: dict[str, str]) -> str | None:
    """Return ``ProxyJump`` with its aliases resolved."""
    if settings.get("proxyjump", "none") == "none":
        return None
    hops: list[str] = []
    for text in settings["proxyjump"].split(","):
        hop = _settings(host_list.parse(text))
        if hop.get("proxyjump", "none") != "none" and not hops:
            raise ConfigError(f"the jump host {text} has a jump host too", hint="list both in one ProxyJump")
        port = "" if hop["port"] == "22" else f":{hop['port']}"
        hops.append(f"{hop['user']}@{hop['hostname']}{port}")
    return ",".join(hops)


def _known_keys(name: str, settings: dict[str, str]) -> list[HostKey]:
    if settings["stricthostkeychecking"] not in ("ask", "true"):
        return []  # nobody was asked to compare them
    files = f"{settings.get('userknownhostsfile', '')} {settings.get('globalknownhostsfile', '')}"
    files = files.replace(f"{_account_home()}/.ssh/", "~/.ssh/")
    lines = []
    for file in files.split():
        path = Path(file).expanduser()
        if path.is_file():
            lines += [line.split() for line in run("ssh-keygen", "-F", name, "-f", path).stdout.splitlines()]
    revoked = {word for words in lines if words[:1] == ["@revoked"] for word in words}
    keys = [HostKey(name, *words[1:3]) for words in lines if len(words) >= 3 and words[0][0] not in "#@"]
    return [key for key in keys if key.key not in revoked]


def _connect(
    entry: Entry, kinds: Sequence[str], options: Sequence[str], known_hosts: str = ""
) -> tuple[subprocess.CompletedProcess[str], str]:
    """Try to run ``true`` on a host with a temporary known_hosts file. Also return that file's final content."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "known_hosts")
        file.write_text(known_hosts, encoding="utf-8")
        algorithms = ",".join(_ALGORITHMS[kind] for kind in kinds)
        options = [*_OPTIONS, *options, f'UserKnownHostsFile="{file}"', f"HostKeyAlgorithms={algorithms}"]
        done = run("ssh", "-Tax", *(f"-o{option}" for option in options), *_destination(entry), "true")
        return done, file.read_text(encoding="utf-8")


def _cause(done: subprocess.CompletedProcess[str]) -> str:
    """Return ssh's last message, other than those that only follow from a jump host's failure."""
    noise = re.compile(r"debug\d|Transferred:|Bytes per|Authenticated|kex_exchange|.*UNKNOWN port|stdio forwarding|$")
    lines = [line for line in done.stderr.splitlines() if not noise.match(line)]
    if not lines:
        return f"ssh exited with status {done.returncode}"
    return "".join(filter(str.isprintable, lines[-1][:300])).removeprefix("ssh: ").rstrip(".")
