"""Passes the package sources of this computer's pip to a build, as secrets and read-only mounts.

The files are read here, in the order of pip 24.0's ``configuration.py``, because an environment may have no pip.
"""

from __future__ import annotations

import configparser
import dataclasses
import io
import netrc
import os
import ssl
import sys
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from fl.errors import ConfigError

SOURCES = ("index-url", "extra-index-url", "find-links")
COPIED = ("no-index", "trusted-host", "proxy", "timeout", "retries")


@dataclasses.dataclass(slots=True)
class PipSettings:
    """pip's settings inside a build."""

    secrets: dict[str, bytes] = dataclasses.field(default_factory=dict, repr=False)
    """Contents by the secret's id in the Containerfile."""
    mounts: dict[Path, str] = dataclasses.field(default_factory=dict)
    """For each local directory of packages, its path in the build."""


def read() -> PipSettings:
    """Return the settings that select and authenticate package sources. Others, such as constraints, are left out."""
    options = _read_options()
    settings = PipSettings()
    passed = {name: options[name] for name in COPIED if name in options}
    hosts = set()
    for name in SOURCES:
        locations = options.get(name, "").split()
        try:
            hosts |= {urlsplit(location).hostname for location in locations}
        except ValueError:
            raise ConfigError(f"pip's {name} is not a valid URL", hint="pip config debug") from None
        if locations:
            passed[name] = " ".join(_translate(name, location, settings.mounts) for location in locations)
    parser = configparser.RawConfigParser()
    parser["global"] = passed
    text = io.StringIO()
    parser.write(text)
    settings.secrets["pip.conf"] = text.getvalue().encode()
    authorities = options.get("cert") or os.environ.get("REQUESTS_CA_BUNDLE") or ssl.get_default_verify_paths().cafile
    for secret, file in (("ca.crt", authorities), ("client.pem", options.get("client-cert"))):
        if file:
            try:
                settings.secrets[secret] = Path(file).expanduser().read_bytes()
            except OSError as err:
                raise ConfigError(f"cannot read pip's certificate {file}: {err.strerror}") from err
    if logins := _read_logins(hosts):
        settings.secrets["netrc"] = logins.encode()
    return settings


def _configuration_files() -> list[Path]:
    """Return pip's files; later ones take precedence."""
    selected = os.environ.get("PIP_CONFIG_FILE")
    if selected == os.devnull:
        return []
    home = Path.home()
    shared = os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg"
    directories = [Path(directory, "pip") for directory in shared.split(os.pathsep)]
    directories += [Path("/etc"), Path("/Library/Application Support/pip")]
    if not (selected and Path(selected).exists()):
        personal = os.environ.get("XDG_CONFIG_HOME") or home / ".config"
        directories += [home / ".pip", Path(personal, "pip"), home / "Library/Application Support/pip"]
    files = [directory / "pip.conf" for directory in (*directories, Path(sys.prefix))]
    if selected:
        files.append(Path(selected))
    return files


def _read_options() -> dict[str, str]:
    parser = configparser.RawConfigParser()
    for file in _configuration_files():
        try:
            parser.read(file, encoding="utf-8")
        except (configparser.Error, UnicodeError):
            # The parser's message quotes the line, which may contain a password.
            raise ConfigError(f"{file} is not a valid pip configuration", hint="pip config debug") from None
    pairs = []
    for section in ("global", "install", "wheel"):
        if parser.has_section(section):
            pairs += parser.items(section)
    pairs += [(name.removeprefix("PIP_"), value) for name, value in os.environ.items() if name.startswith("PIP_")]
    # default-timeout is another name for timeout.
    return {name.lower().replace("_", "-").removeprefix("default-"): value for name, value in pairs if value}


def _translate(option: str, location: str, mounts: dict[Path, str]) -> str:
    """Return a package source as the build sees it, and add the mount that a local one needs."""
    url = urlsplit(location)
    if url.scheme not in ("", "file"):
        return location
    path = Path(unquote(url.path) if url.scheme else location).expanduser().resolve()
    if not path.exists():
        return location
    # An index links to files beside its own directory. The home directory is never mounted for that reason.
    has_links = option != "find-links" or path.is_file()
    mounted = path.parent if has_links and not Path.home().is_relative_to(path.parent) else path
    target = mounts.setdefault(mounted, f"/run/pip/{len(mounts)}")
    return f"file://{quote(str(target / path.relative_to(mounted)))}"


def _read_logins(hosts: set[str | None]) -> str:
    """Return the entries of the user's netrc file for these hosts only."""
    try:
        entries = netrc.netrc(os.environ.get("NETRC") or Path.home() / ".netrc").hosts
    except (OSError, netrc.NetrcParseError):
        return ""  # pip ignores such a file too
    return "".join(
        f"machine {host} login {_quoted(login)} password {_quoted(password)}\n"
        for host, (login, _, password) in entries.items()
        if host in hosts
    )


def _quoted(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
