"""The ephemeral keys of one attempt: X25519 key agreement, mask seeds, and the encryption of Shamir shares."""

from __future__ import annotations

import hashlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from fl.secagg.encoding import H, enc, kdf
from fl.secagg.errors import KeySubstitutionError, ShareError
from fl.secagg.shamir import SHARE_BYTES

CIPHERTEXT_BYTES = 2 * SHARE_BYTES + 16

NONCE = bytes(12)
"""Every share key encrypts one message, so its nonce is constant."""


def public_key(private: bytes | bytearray) -> bytes:
    """Return the X25519 public key for a 32-byte private key."""
    return private_key(private).public_key().public_bytes_raw()


def private_key(private: bytes | bytearray) -> X25519PrivateKey:
    """Load a 32-byte X25519 private key."""
    return X25519PrivateKey.from_private_bytes(bytes(private))


def exchange(private: X25519PrivateKey, public: bytes, who: str) -> bytes:
    """Compute the X25519 shared secret of two sites.

    Raises:
        KeySubstitutionError: If the public key is of small order, so that the secret would be known to all.
    """
    try:
        return private.exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError as err:
        raise KeySubstitutionError(f"the site {who} advertised a key of small order", code="small_order") from err


def pair_seed(secret: bytes, suite: str, sid2: bytes, one: str, other: str) -> bytes:
    """Derive the seed of the pairwise mask that one site adds and the other subtracts."""
    return kdf(secret, suite, sid2, "pair", min(one, other), max(one, other))


def comparison_key(secret: bytes, suite: str, sid: bytes, one: str, other: str) -> bytes:
    """Derive two sites' key for ``fl.secagg.comparison`` from their channel secret, which is never reconstructed."""
    return kdf(secret, suite, sid, "comparison", min(one, other), max(one, other))


def self_seed(secret: bytes, suite: str, sid2: bytes, site: str) -> bytes:
    """Derive the seed of a site's self mask."""
    return kdf(secret, suite, sid2, "self", site)


def seal_share(
    secret: bytes, suite: str, sid: bytes, sender: str, receiver: str, self_share: bytes, key_share: bytes
) -> bytes:
    """Encrypt two shares for one receiver, bound to the session, the sender and the receiver."""
    key = kdf(secret, suite, sid, "share", sender, receiver)
    return AESGCM(key).encrypt(NONCE, self_share + key_share, enc(sid, sender, receiver))


def open_share(
    secret: bytes, suite: str, sid: bytes, sender: str, receiver: str, ciphertext: bytes
) -> tuple[bytes, bytes]:
    """Decrypt a sender's shares of its self mask and of its mask key.

    Raises:
        ShareError: If the ciphertext was changed, swapped, or is of another session.
    """
    key = kdf(secret, suite, sid, "share", sender, receiver)
    try:
        plain = AESGCM(key).decrypt(NONCE, ciphertext, enc(sid, sender, receiver))
    except (InvalidTag, ValueError) as err:
        raise ShareError(f"the share that {sender} dealt to {receiver} cannot be decrypted") from err
    if len(plain) != 2 * SHARE_BYTES:
        raise ShareError(f"the share that {sender} dealt to {receiver} has {len(plain)} bytes")
    return plain[:SHARE_BYTES], plain[SHARE_BYTES:]


def share_commitment(sid: bytes, kind: str, dealer: str, holder: str, share: bytes) -> bytes:
    """Return a dealer's public commitment to a share, with which the server detects a wrong share."""
    return hashlib.sha256(commitment_prefix(sid, kind, dealer) + enc(holder, share)).digest()


def commitment_prefix(sid: bytes, kind: str, dealer: str) -> bytes:
    """Return the bytes that ``share_commitment`` hashes before ``enc(holder, share)``."""
    return enc("commit", sid, kind, dealer)


def self_hash(sid: bytes, site: str, secret: bytes) -> bytes:
    """Return a site's public commitment to the secret of its self mask."""
    return H("self", sid, site, secret)
