"""Loads and checks the site's mTLS certificate and key for the link's connection to the gateway."""

from __future__ import annotations

import contextlib
import shlex
import stat
import time
from pathlib import Path

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from edge.home import Home
from fl.errors import ConfigError, RefusedError
from fl.system.files.file_errors import reading
from fl.system.text import format_utc


def credentials(home: Home) -> grpc.ChannelCredentials:
    """Return the gRPC credentials: the site's certificate and key, and the trusted CAs.

    Raises:
        ConfigError: If a file is missing.
        RefusedError: If the certificate has expired.
    """
    try:
        chain, authorities = home.chain.read_bytes(), read_authorities(home)
        ends_s = x509.load_pem_x509_certificate(chain).not_valid_after_utc.timestamp()
        key = read_key(home.transport_key)
    except FileNotFoundError as err:
        raise ConfigError(f"no such file: {err.filename}", hint="fl site join TOKEN") from err
    except ValueError as err:
        raise ConfigError(f"{home.chain} is not a certificate", hint="fl site join TOKEN") from err
    if time.time() > ends_s:
        day = format_utc(ends_s)
        raise RefusedError(
            f"this site's certificate expired on {day}; ask the operator to run fl server site rejoin ID"
        )
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return grpc.ssl_channel_credentials(authorities, pem, chain)


def read_authorities(home: Home) -> bytes:
    """Return the pinned CA certificates, as PEM.

    Raises:
        ConfigError: If the file cannot be read.
    """
    with reading(home.authorities, hint="fl site join TOKEN"):
        return home.authorities.read_bytes()


def read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Read a private EC key in PEM or OpenSSH format.

    Raises:
        ConfigError: If the file is missing, accessible to other users, or not an EC key.
    """
    with reading(path, hint="fl site join TOKEN"):
        data, mode = path.read_bytes(), stat.S_IMODE(path.stat().st_mode)
    if mode & 0o077:
        raise ConfigError(f"the private key {path} is open to other users", hint=f"chmod 600 {shlex.quote(str(path))}")
    for load in (serialization.load_pem_private_key, serialization.load_ssh_private_key):
        with contextlib.suppress(ValueError, TypeError):
            key = load(data, password=None)
            if isinstance(key, ec.EllipticCurvePrivateKey):
                return key
    raise ConfigError(f"{path} is not a private EC key")


def ends_s(home: Home) -> float | None:
    """Return the Unix time at which the site's certificate expires, or ``None`` without a certificate."""
    try:
        return x509.load_pem_x509_certificate(home.chain.read_bytes()).not_valid_after_utc.timestamp()
    except (OSError, ValueError):
        return None
