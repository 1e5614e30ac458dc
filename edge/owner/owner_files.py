"""Rewrites ``policy.toml`` and ``datasets.toml`` for the owner's commands, together with their signatures."""

from __future__ import annotations

import codecs
import contextlib
import os
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge.owner.owner_input import read_owner, refuse_link
from fl.errors import ConfigError, StorageError
from fl.policy import signatures
from fl.policy.signatures import PINNED
from fl.system.files import write_atomic


def read_key(path: Path | None, password_file: Path | None) -> Ed25519PrivateKey | None:
    """Load the owner's private key, if a path is given.

    Raises:
        ConfigError: If the key cannot be used.
    """
    if path is None:
        return None
    return read_owner(path, password_file).key


def check_writable(path: Path, key: Ed25519PrivateKey | None, *, otherwise: str) -> None:
    """Refuse an edit that would be undone at the next restart, or would leave the site without a valid signature.

    Args:
        path: The file.
        key: The key that will sign the new content.
        otherwise: The hint's alternative to editing the file in place.

    Raises:
        ConfigError: If the file is a symbolic link, or a key is pinned and ``key`` is not that key.
    """
    refuse_link(path, otherwise=otherwise)
    if (pinned := signatures.pinned_key(path)) is None:
        return
    if key is None:
        raise ConfigError(f"this site requires a signed {path.name}", hint=f"add --key FILE; or {otherwise}")
    if key.public_key().public_bytes_raw() != pinned.public_bytes_raw():
        raise ConfigError(f"--key is not the key that is pinned in {path.parent / PINNED}")


def replace(path: Path, text: str, key: Ed25519PrivateKey | None, context: bytes) -> None:
    """Replace a file, keeping its owner, mode, byte order mark and line endings, and sign it if there is a key.

    Between the two writes, a site that requires a signature refuses work.

    Raises:
        StorageError: If the disk is full or not writable. The file and its signature are then unchanged.
    """
    before = path.read_bytes() if path.exists() else b""
    mode = path.stat().st_mode & 0o777 if path.exists() else 0o600
    owner = (path if path.exists() else path.parent).stat()
    content = (text.replace("\n", "\r\n") if b"\r\n" in before else text).encode()
    content = codecs.BOM_UTF8 * before.startswith(codecs.BOM_UTF8) + content
    signed = signatures.signature_path(path)
    # Writing the signature under another name first leaves only a rename, which needs no space, for after the file.
    staged = signed.with_name(f".{signed.name}.new")
    try:
        if key is not None:
            write_atomic(staged, signatures.signature(content, key, context))
        write_atomic(path, content, mode=mode)
    except StorageError:
        with contextlib.suppress(OSError):
            staged.unlink()
        raise
    if key is not None:
        staged.replace(signed)
    with contextlib.suppress(OSError):  # after an edit with sudo, the site's user must still be able to read the file
        os.chown(path, owner.st_uid, owner.st_gid)
