"""Long-term Ed25519 identity keys, which sign protocol messages, rosters and receipts.

An identity key only authenticates. It never encrypts a message, so a later compromise reveals no earlier update.
"""

from __future__ import annotations

import dataclasses
import hashlib

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from fl.secagg.encoding import Field, enc
from fl.secagg.errors import SignatureError

KEY_BYTES = 32
SIGNATURE_BYTES = 64


@dataclasses.dataclass(frozen=True, slots=True)
class Identity:
    """A name with its private key: that of a site or the aggregator, or the roster signing key."""

    name: str
    key: Ed25519PrivateKey = dataclasses.field(repr=False)

    @classmethod
    def from_seed(cls, name: str, seed: bytes) -> Identity:
        """Create an identity from a 32-byte private key."""
        return cls(name, Ed25519PrivateKey.from_private_bytes(seed))

    @property
    def public(self) -> bytes:
        """The public key, 32 bytes."""
        return self.key.public_key().public_bytes_raw()

    def sign(self, label: str, *fields: Field) -> bytes:
        """Sign labelled fields; the signature has 64 bytes."""
        return self.key.sign(enc(label, *fields))


def verify(public: bytes, signature: bytes, who: str, label: str, *fields: Field) -> None:
    """Check a signature over labelled fields.

    Raises:
        SignatureError: If it is invalid; the message names ``who``.
    """
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, enc(label, *fields))
    except (InvalidSignature, ValueError) as err:
        raise SignatureError(f"the signature of {who} on its {label} message is invalid") from err


def fingerprint(public: bytes) -> str:
    """Format a public key for display: the first 16 bytes of its SHA-256, in groups of four digits.

    Example:
        >>> fingerprint(bytes(32))
        '6668-7aad-f862-bd77-6c8f-c18b-8e9f-8e20'
    """
    text = hashlib.sha256(public).hexdigest()[:32]
    return "-".join(text[start : start + 4] for start in range(0, 32, 4))
