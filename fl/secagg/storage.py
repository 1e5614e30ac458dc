"""Reads and writes the files of secure aggregation: private keys (mode 0600), public keys, rosters and ledgers.

This is the only module of the package that accesses files.
"""

from __future__ import annotations

import os
import shlex
import stat
from pathlib import Path

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl.errors import ConfigError, StorageError
from fl.secagg.errors import RosterError
from fl.secagg.identity import Identity
from fl.secagg.ledger import Ledger
from fl.secagg.roster import Roster, read_roster
from fl.system.files import write_atomic
from fl.system.files.file_errors import reading

AGGREGATOR_KEY, IDENTITY, ROSTER, AUTHORITY = "aggregator.key", "identity.key", "roster.json", "authority.pub"
"""File names: the centre's private key, a site's private key, the signed roster, and its public signing key."""


def write_private_key(path: Path, key: Ed25519PrivateKey, password: bytes | None = None) -> None:
    """Write a private key as PKCS#8 PEM, encrypted if there is a password, readable by its owner only.

    Raises:
        StorageError: If a file is there already: a key is never overwritten.
    """
    if path.exists():
        raise StorageError(f"{path} exists; a key is never overwritten", code="key_exists")
    encryption = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    write_atomic(path, pem, mode=0o600)


def read_identity(path: Path, name: str, password: bytes | None = None) -> Identity:
    """Load an identity from a private key file.

    Raises:
        ConfigError: If the file is missing, readable by other users or not an Ed25519 key, or the password is wrong.
    """
    data = _read(path)
    if os.name == "posix" and stat.S_IMODE(path.stat().st_mode) & 0o077:
        raise ConfigError(
            f"the private key {path} is accessible to other users",
            hint=f"chmod 600 {shlex.quote(str(path))}",
            code="key_exposed",
        )
    try:
        key = serialization.load_pem_private_key(data, password)
    except TypeError as err:  # raised for a missing or superfluous password
        problem = "needs no password" if password else "is encrypted and needs its password"
        raise ConfigError(
            f"the private key {path} {problem}", hint="--password-file FILE", code="password_missing"
        ) from err
    except (ValueError, InvalidKey) as err:
        raise ConfigError(f"{path} is not a private key that this password decrypts", code="wrong_password") from err
    if not isinstance(key, Ed25519PrivateKey):
        raise ConfigError(f"{path} is not an Ed25519 key", hint="create one with fl site key")
    return Identity(name, key)


def read_public_key(text: str) -> bytes:
    """Parse a public key given as 64 hexadecimal digits, or as the path of a file that contains them.

    Raises:
        ConfigError: If it is neither.
    """
    for candidate in (text, _read(Path(text)).decode(errors="replace") if Path(text).is_file() else ""):
        try:
            key = bytes.fromhex(candidate.strip())
        except ValueError:
            continue
        if len(key) == 32:
            return key
    raise ConfigError(
        f"{text!r} is neither 64 hexadecimal digits nor a file that holds them", hint="fl site key prints them"
    )


def load_roster(path: Path, authority: bytes) -> tuple[Roster, bytes]:
    """Load and verify a roster; return it with its bytes.

    Raises:
        RosterError: If it is missing, or cannot be trusted.
    """
    data = read_roster_file(path)
    return read_roster(data, authority=authority), data


def read_roster_file(path: Path) -> bytes:
    """Read a roster's bytes.

    Raises:
        RosterError: If the file is missing.
    """
    with reading(f"the roster {path}", RosterError, hint="run fl server roster init"):
        return path.read_bytes()


def load_ledger(path: Path) -> Ledger:
    """Load a site's ledger; an empty one if there is no file yet.

    Raises:
        SecAggError: If it is damaged.
    """
    return Ledger.decode(_read(path)) if path.exists() else Ledger()


def save_ledger(path: Path, ledger: Ledger) -> None:
    """Save a site's ledger durably. Call this before sending the corresponding reply.

    Raises:
        StorageError: If writing fails.
    """
    write_atomic(path, ledger.encode(), mode=0o600)


def _read(path: Path) -> bytes:
    with reading(path):
        return path.read_bytes()
