"""Parses the hosts that ``fl init fleet`` is given, as options or in a file."""

from __future__ import annotations

import csv
import dataclasses
import ipaddress
import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from edge.fleet.config.site_config import SshConfig
from fl.config import check_site_name, located
from fl.config.toml import read_text
from fl.errors import ConfigError

FORM = "write [ID=][USER@]HOST[:PORT], with an IPv6 address in brackets before a port"

_ADDRESS = re.compile(r"(?:(?P<id>[^=]+)=)?(?:ssh://)?(?:(?P<user>.+)@)?(?P<host>.+?)/?")
_PORT = re.compile(r"(\[.+\]|[^:]+):([^:]+)")
_SYNONYMS = {
    "id": ("id", "site", "site_id", "name"),
    "host": ("host", "address", "ip", "ip_address", "hostname", "host_name", "ansible_host"),
    "user": ("user", "username", "ansible_user"),
    "port": ("port", "ansible_port"),
    "fingerprint": ("fingerprint",),
    "key_file": ("key_file", "private_key_file", "ansible_private_key_file"),
}
"""The columns of a table and the variables of an Ansible inventory, by field. The first with a value is used."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Entry:
    """A host as the operator wrote it. What is empty comes from the SSH configuration or from the host."""

    host: str
    id: str = ""
    user: str = ""
    port: str = ""
    fingerprint: str = ""
    key_file: str = ""

    def __post_init__(self) -> None:
        if not is_ip_address(self.host) and not re.fullmatch(r"\w[\w.-]{0,252}", self.host):
            raise ConfigError(f"{self.host[:80]!r} is not a host name or address", hint=FORM)
        if self.port and not (re.fullmatch(r"[0-9]{1,5}", self.port) and 0 < int(self.port) < 65536):
            raise ConfigError(f"the port is {self.port[:80]!r}, must be from 1 to 65535", hint=FORM)
        if ":" in self.user:
            raise ConfigError("the user is followed by a password", hint="remove it: the fleet logs in with a key")
        SshConfig(user=self.user)
        if self.id:
            check_site_name(self.id)
        if self.fingerprint:
            check_fingerprint(self.fingerprint)

    @property
    def label(self) -> str:
        """The host's name in messages."""
        address = f"{self.host} port {self.port}" if self.port else self.host
        return f"{self.id} ({address})" if self.id else address


def is_ip_address(text: str) -> bool:
    """Return whether the text is an IPv4 or IPv6 address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def check_fingerprint(text: str) -> None:
    """Raise ``ConfigError`` unless the text is the fingerprint of an SSH key."""
    if not re.fullmatch(r"SHA256:[A-Za-z0-9+/]{43}", text):
        raise ConfigError(f"{text[:80]!r} is not a fingerprint", hint="copy the word SHA256:… from ssh-keygen -l")


def parse(text: str) -> Entry:
    """Parse ``[ID=][USER@]HOST[:PORT]``."""
    match = _ADDRESS.fullmatch(text.strip())
    if match is None:
        raise ConfigError("the host is missing", hint=FORM)
    with_port = _PORT.fullmatch(match["host"])
    host, port = with_port.groups() if with_port else (match["host"], "")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    return Entry(host=host, id=match["id"] or "", user=match["user"] or "", port=port)


def read(path: Path) -> list[Entry]:
    """Read a file with a host on each line: a plain list, a table with a header, or a simple Ansible inventory."""
    lines = {number: line for number, line in enumerate(read_text(path).split("\n"), 1) if _has_content(line)}
    first = next(iter(lines.values()), "")
    delimiter = next((character for character in "\t;," if character in first), " ")
    header = [_field_name(cell) for cell in _cells(first, delimiter)]
    is_table = any(name in header for name in _SYNONYMS["host"]) and "#" not in first
    if is_table:
        del lines[min(lines)]
    entries = []
    for number, line in lines.items():
        with located(f"{path}, line {number}"):
            if is_table:
                row = dict(zip(header, _cells(line, delimiter), strict=False))
                entries.append(_from_fields(row))
            elif not re.fullmatch(r"\[[\w-]+\]", line.strip()):  # an inventory's group
                entries.append(_from_line(line))
    if not entries:
        raise ConfigError(f"{path} lists no host", hint=FORM)
    return entries


def _field_name(text: str) -> str:
    """Normalise a column or variable, such as ``SSH port`` or ``ansible_ssh_port``."""
    return re.sub(r"[ -]", "_", text.lower()).replace("ssh_", "")


def _has_content(line: str) -> bool:
    return bool(line.strip(" \t,;-\xa0")) and not line.lstrip().startswith(("#", "; "))


def _cells(line: str, delimiter: str) -> list[str]:
    try:
        (cells,) = csv.reader([line.strip(" ")], delimiter=delimiter, skipinitialspace=True)
    except csv.Error as err:
        raise ConfigError(f"the list of hosts cannot be read: {err}", hint=FORM) from err
    return [cell.strip() for cell in cells]


def _from_fields(given: Mapping[str, str]) -> Entry:
    fields = {field: given[name] for field, names in _SYNONYMS.items() for name in reversed(names) if given.get(name)}
    entry = parse(fields.pop("host", ""))
    return dataclasses.replace(entry, **fields)


def _from_line(line: str) -> Entry:
    if re.match(r"\s*\[[\w-]+:(vars|children)\]", line):
        raise ConfigError("sections other than groups of hosts are not read", hint="set variables on each host's line")
    line = re.sub(r"\s*=\s*", "=", line.strip().removeprefix("- "))
    try:
        words = shlex.split(re.sub(r"[,;\s]", " ", line), comments=True)
    except ValueError as err:
        raise ConfigError("a quotation mark is not closed", hint=FORM) from err
    fields = {}
    names = []
    for word in words:
        key, _, value = word.partition("=")
        if word.startswith("SHA256:"):
            fields["fingerprint"] = word
        elif re.fullmatch(r"ansible_ssh_(\w+_)?args", key):
            raise ConfigError(f"{key} is not read", hint="move these options, such as ProxyJump, to ~/.ssh/config")
        elif key.startswith("ansible_"):
            fields[_field_name(key)] = value
        else:
            names.append(word)
    if len(names) == 1:
        return _from_fields(fields | {"id" if "ansible_host" in fields else "host": names[0]})
    # Beside an address, a plain word is the ID, as in /etc/hosts.
    ids = [name for name in names if re.fullmatch(r"[\w-]+", name) and not name.isdigit() and name != "ssh"]
    if len(names) != 2 or len(ids) != 1:
        raise ConfigError("the line must name exactly one host", hint=FORM)
    names.remove(ids[0])
    return _from_fields(fields | {"id": ids[0], "host": names[0]})
