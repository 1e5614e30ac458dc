"""The remembered centre: its file, and the rule that decides whether a command uses it.

The address, the trust in its certificate and the token are one document, which is written atomically and used only as
a whole. The token therefore cannot be combined with another address. ``docs/reference/login-file.md`` has the format.
"""

from __future__ import annotations

import dataclasses
import json
import os
import re
from pathlib import Path
from urllib.parse import urlsplit

from fl.errors import ConfigError
from fl.system.files import read_secret, write_atomic
from fl.system.network.loopback import is_loopback

FORMAT = "fl-login/v1"
VARIABLE = "FEDFLEET_LOGIN_FILE"

_LOCAL = Path(".fedfleet")
_CENTRE_ENTRIES = ("server", "runs", "server.toml", "federation.json", "control.json", "lock")
"""What a centre or ``fl up`` leaves in ``.fedfleet``. Sites and fleets keep their state there too."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Login:
    """Everything that a user needs to call one control plane."""

    url: str = ""
    token: str = dataclasses.field(default="", repr=False)
    ca: str = ""
    """The trusted CA certificates as PEM; empty for the system's."""
    tls_name: str = ""
    """The name to verify in the certificate; empty for the URL's host."""
    user: str = ""
    expires: str = ""
    """The token's expiry in ISO 8601, for display; empty if unknown."""
    proxy: str = dataclasses.field(default="", repr=False)
    """A URL or ``environment``; empty for a direct connection."""

    def encode(self) -> str:
        """Return the document as one line."""
        document = {"format": FORMAT, **dataclasses.asdict(self)}
        if not self.proxy:
            del document["proxy"]
        return json.dumps(document)


def decode(text: str, source: str) -> Login:
    """Parse a login. The error never quotes the text, because it contains a token."""
    try:
        document = json.loads(text)
        values = {field.name: document.get(field.name, "") for field in dataclasses.fields(Login)}
        login = Login(**values)
        is_text = all(value.isascii() if name == "ca" else value.isprintable() for name, value in values.items())
        is_valid = document.get("format") == FORMAT and is_text and is_token(login.token)
    except (ValueError, AttributeError, RecursionError):
        is_valid = False
    if not is_valid:
        raise ConfigError(
            f"{source} is not a login of the format {FORMAT}",
            hint="pass the output of fl server user token NAME --login to fl server login",
            code="invalid_login",
        )
    return login


def is_token(text: str) -> bool:
    """Return whether a text can be sent as a bearer token."""
    return re.fullmatch(r"[\w.~+/=-]{1,256}", text, re.ASCII) is not None


def check_url(url: str) -> None:
    """Refuse an address that is malformed, or that would send the token over a network unencrypted."""
    try:
        parts = urlsplit(url)
        host = parts.hostname or ""
        is_valid = bool(host.encode("idna")) and parts.port != 0 and not re.search(r"[@?#\s]", url)
        if parts.scheme != "https":
            is_valid = is_valid and parts.scheme == "http" and is_loopback(host)
    except ValueError:
        is_valid = False
    if not (is_valid and url.isprintable()):
        raise ConfigError(
            "a login needs the centre's address in the form https://HOST:PORT",
            hint="fl server login https://HOST:8444",
            code="invalid_url",
        )


def path() -> Path:
    """Return the file of the remembered centre, which may not exist."""
    if chosen := os.environ.get(VARIABLE):
        return Path(chosen)
    directory = os.environ.get("XDG_CONFIG_HOME", "")
    if not os.path.isabs(directory):
        directory = os.path.expanduser("~/.config")
    return Path(directory, "fedfleet", "login.json")


def exists() -> bool:
    """Return whether a centre is remembered. An inaccessible home directory, as in a container, has none."""
    return os.path.isfile(path())


def load() -> Login:
    """Read the remembered centre; raise ``ConfigError`` if there is none, or if others can read its file."""
    if not exists():
        raise ConfigError("no centre is remembered", hint="fl server login https://HOST:8444", code="not_logged_in")
    login = decode(read_secret(path()), str(path()))
    check_url(login.url)
    return login


def save(login: Login) -> None:
    """Remember a centre in place of any other."""
    path().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomic(path(), login.encode() + "\n", mode=0o600)


def local_selector() -> str:
    """Return the variable or directory that selects a centre on this computer, running or not; empty if none does."""
    for variable in ("FEDFLEET_HOME", "FEDFLEET_SERVER_HOME"):
        if os.environ.get(variable):
            return variable
    has_state = any(os.path.lexists(_LOCAL / name) for name in _CENTRE_ENTRIES)
    return f"./{_LOCAL}" if has_state else ""


def selector() -> str:
    """Return the variable or directory that takes precedence over the remembered centre; empty if none does."""
    return "FEDFLEET_SERVER" if "FEDFLEET_SERVER" in os.environ else local_selector()


def is_selected(home: Path | None, server: str | None) -> bool:
    """Return whether a command with these options uses the remembered centre."""
    return home is None and server is None and not selector() and exists()
