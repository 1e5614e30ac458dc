"""The protocol's canonical encoding: length-prefixed fields, and domain-separated hashes and key derivation.

``enc`` is injective, and ``dec`` accepts exactly its outputs, so a message has one encoding and its received bytes can
be hashed. Every hash and derived key has a label, and no label is used for two purposes.
"""

from __future__ import annotations

import hashlib

import numpy as np
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fl.config import SITE_NAME
from fl.config.names import printable as printable
from fl.secagg.errors import MessageError

PROTOCOL = "fl-secagg/v1"
LENGTH_BYTES = 4

Field = bytes | str | int


def as_bytes(field: Field) -> bytes:
    """Encode a field: text as UTF-8, a non-negative integer as 8 big-endian bytes."""
    if isinstance(field, str):
        return field.encode()
    return field.to_bytes(8, "big") if isinstance(field, int) else bytes(field)


def enc(*fields: Field) -> bytes:
    """Concatenate fields, each prefixed with its length as 4 big-endian bytes.

    Example:
        >>> enc("ab", b"").hex()
        '00000002616200000000'
    """
    parts = []
    for field in fields:
        data = field if type(field) is bytes else as_bytes(field)
        parts.append(len(data).to_bytes(LENGTH_BYTES, "big"))
        parts.append(data)
    return b"".join(parts)


def dec(data: bytes) -> list[bytes]:
    """Split the output of ``enc`` into its fields.

    Raises:
        MessageError: If the bytes are truncated or too long.
    """
    fields, position, end = [], 0, len(data)
    while position < end:
        start = position + LENGTH_BYTES
        position = start + int.from_bytes(data[position:start], "big")
        if start > end or position > end:
            raise MessageError("the message is truncated")
        fields.append(data[start:position])
    return fields


def complete_prefix_length(data: bytes) -> int:
    """Return the length of the longest prefix that consists of complete fields."""
    position, end = 0, len(data)
    while True:
        start = position + LENGTH_BYTES
        after = start + int.from_bytes(data[position:start], "big")
        if start > end or after > end:
            return position
        position = after


def check_length(data: bytes, size: int, count: int) -> None:
    """Check that bytes consist of ``count`` fields of ``size`` bytes each.

    Raises:
        MessageError: If not.
    """
    if len(data) != size * count:
        raise MessageError(f"expected {count} fields of {size} bytes, got {len(data)} bytes")


def pieces(data: bytes, size: int, count: int) -> list[bytes]:
    """Split bytes into ``count`` fields of ``size`` bytes each.

    Raises:
        MessageError: If the length does not match.
    """
    check_length(data, size, count)
    return [data[start : start + size] for start in range(0, len(data), size)]


def dec_text(data: bytes) -> str:
    """Decode a text field.

    Raises:
        MessageError: If it is not UTF-8.
    """
    try:
        return data.decode()
    except UnicodeDecodeError as err:
        raise MessageError("a text in the message is not UTF-8") from err


def dec_site(data: bytes) -> str:
    """Decode and validate a site id, the only part of a message that may appear in an error's text.

    Raises:
        MessageError: If it is not a valid site id.
    """
    site = data.decode("ascii", "replace")
    if not SITE_NAME.fullmatch(site):
        raise MessageError("the message contains an invalid site id")
    return site


def H(label: str, *fields: Field) -> bytes:  # noqa: N802  # the specification's name
    """Return the SHA-256 of a label and fields, 32 bytes."""
    return hashlib.sha256(enc(label, *fields)).digest()


def hash_pieces(label: str, data: bytes, size: int, count: int) -> bytes:
    """Return ``H(label, *pieces(data, size, count))`` without a Python object per piece.

    Raises:
        MessageError: If the length does not match.
    """
    check_length(data, size, count)
    fields = np.empty((count, LENGTH_BYTES + size), np.uint8)
    fields[:, :LENGTH_BYTES] = tuple(size.to_bytes(LENGTH_BYTES, "big"))
    fields[:, LENGTH_BYTES:] = np.frombuffer(data, np.uint8).reshape(count, size)
    return hashlib.sha256(enc(label) + fields.tobytes()).digest()


def kdf(key: bytes, suite: str, salt: bytes, *info: Field) -> bytes:
    """Derive a 32-byte key for one purpose: HKDF-SHA256 over the protocol's name, the suite and ``info``."""
    return HKDF(SHA256(), 32, salt, enc(PROTOCOL, suite, *info)).derive(key)
