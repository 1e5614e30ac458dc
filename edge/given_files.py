"""Stores a file that the owner gives to a site whose state directory has no editor, as in a container's volume."""

from __future__ import annotations

import re
from pathlib import Path

from edge.enrolment.first_policy import is_enrolled
from edge.home import Home
from edge.owner import datasets
from edge.owner.owner_input import refuse_link
from edge.site_file import load_site
from fl.config import read_toml
from fl.config.names import printable
from fl.config.toml import MAX_BYTES, decode_text, parse_toml
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.signatures import PINNED, signature_path
from fl.system.files import state_directory, write_atomic
from fl.system.files.file_errors import writing

_SIGNED = (Path("policy.toml"), Path("datasets.toml"))
_HEX_DIGITS = {str(signature_path(path)): 128 for path in _SIGNED} | {str(PINNED): 64}
"""The lengths of the signatures and of the public key."""
_NAMES = ("site.toml", *map(str, _SIGNED), *_HEX_DIGITS)
"""The site's own keys and ledgers are not among them, so that a wrong name cannot destroy one."""
_SECRET = re.compile(r"secrets/\w[\w.-]{0,99}")


def check_name(name: str) -> None:
    """Raise ``ConfigError`` unless the owner may write this file."""
    if name not in _NAMES and not _SECRET.fullmatch(name):
        hint = f"name one of {', '.join(_NAMES)}, or secrets/NAME"
        raise ConfigError(f"{printable(name[:80])} is not one of the owner's files", hint=hint)


def write(home: Home, name: str, content: bytes) -> Path:
    """Check a file, and store it byte for byte, so that a signature from another computer matches.

    Raises:
        ConfigError: If the name or the content is invalid. The earlier file is then unchanged.
        StorageError: If the file cannot be written.
    """
    check_name(name)
    path = home.path / name
    if not content.strip():
        raise ConfigError(f"the input for {name} is empty", hint="add < FILE to the command")
    if len(content) > MAX_BYTES:
        raise ConfigError(f"the input for {name} exceeds {MAX_BYTES >> 20} MiB", hint="check the file after <")
    refuse_link(path)
    if path != home.site_file and not home.site_file.exists():
        raise ConfigError(f"{home.path} has no site.toml", hint="check --home, or write site.toml first")
    try:
        _check_content(home, path, content)
    except ConfigError as err:
        raise ConfigError(f"{name} was not written: {err.message}", hint=err.hint) from err
    with writing(path):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomic(path, content, mode=0o600)
    return path


def _check_content(home: Home, path: Path, content: bytes) -> None:
    digits = _HEX_DIGITS.get(str(path.relative_to(home.path)))
    if digits and not re.fullmatch(rb"[0-9a-fA-F]{%d}" % digits, content.strip()):
        hint = "give the public key or the signature, and never the private key"
        raise ConfigError(f"it must consist of {digits} hexadecimal digits", hint=hint)
    if path not in (home.site_file, home.policy, home.datasets):
        return
    name = Path(path.name)
    text = decode_text(content, name)
    if path == home.site_file:
        _check_settings(home, text)
    elif path == home.policy:
        Policy.from_text(text, name)
    else:
        datasets.parse(text, path)


def _check_settings(home: Home, text: str) -> None:
    tables = parse_toml(text, "site.toml")
    settings = load_site(state_directory.expand(tables, home.path))
    if not is_enrolled(home):
        return
    try:
        site_id = read_toml(home.site_file).get("id", settings.id)
    except ConfigError:  # the owner is replacing a damaged file
        return
    if settings.id != site_id:
        message = f"it is for the site {settings.id}, and {home.path} belongs to {site_id}"
        raise ConfigError(message, hint="give each site its own state directory")
