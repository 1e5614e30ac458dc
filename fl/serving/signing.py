"""Signs and verifies releases with Ed25519.

The keys are those of ``fl site key``, as for signed policies and apps. A context string precedes the signed bytes, so
that no signature is valid for another kind of document. The model server never imports this module.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from fl.config import load, to_dict
from fl.config.names import printable
from fl.errors import ConfigError, RefusedError
from fl.serving.release import FORMAT, HEX_256, MAX_NUMBER, SCHEMA_FORMAT, Release, SignedRelease

CONTEXT = b"fedfleet model release v1\0"
MAX_DOCUMENT_CHARS = 4096


def sign(release: Release, private_key: Ed25519PrivateKey) -> SignedRelease:
    """Sign a release. The same release and key always give the same result."""
    document = json.dumps(to_dict(release), sort_keys=True, separators=(",", ":"))
    return SignedRelease(
        document=document,
        key=private_key.public_key().public_bytes_raw().hex(),
        signature=private_key.sign(CONTEXT + document.encode()).hex(),
    )


def parse(signed: SignedRelease) -> Release:
    """Return the release, after checking that its signature matches its key. The key itself may be anyone's.

    Raises:
        RefusedError: If the signature or the document is invalid, or the document has a newer format.
    """
    if len(signed.document) > MAX_DOCUMENT_CHARS:
        raise RefusedError(f"the release document has more than {MAX_DOCUMENT_CHARS} characters")
    _check_key(signed.key)
    try:
        key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(signed.key))
        key.verify(bytes.fromhex(signed.signature), CONTEXT + signed.document.encode())
    except (InvalidSignature, ValueError) as err:
        raise RefusedError(
            "the release's signature does not match its document", hint="release the model again"
        ) from err
    try:
        values = json.loads(signed.document)
        if not isinstance(values, dict):
            raise ValueError("it is not a JSON object")
        if values.get("format") not in (FORMAT, SCHEMA_FORMAT):
            raise RefusedError(
                f"the release has the format {values.get('format')!r:.20}, "
                f"but this version reads formats {FORMAT} and {SCHEMA_FORMAT}",
                hint="upgrade fedfleet",
            )
        # An unknown key is refused, because it could be a limit that this version would not enforce.
        return load(Release, values)
    except (ConfigError, ValueError, OverflowError, RecursionError) as err:
        raise RefusedError(f"the release document is invalid: {printable(str(err), 200)}") from err


def verify(signed: SignedRelease, trusted_keys: Collection[str]) -> Release:
    """Return the release if one of the trusted keys has signed it.

    Args:
        signed: The release.
        trusted_keys: Ed25519 public keys, in lower-case hexadecimal.

    Raises:
        RefusedError: If the signer is not trusted, or as ``parse``.
    """
    _check_key(signed.key)
    if signed.key not in trusted_keys:
        raise RefusedError(
            f"the release's signer {signed.key} is not in serving.keys of this site's policy",
            hint="sign with a key that the site's owner has pinned",
        )
    return parse(signed)


def claimed_number(signed: SignedRelease) -> int:
    """Return the number in a document without verifying anything, to report a refusal; 0 if there is none."""
    try:
        number = json.loads(signed.document[:MAX_DOCUMENT_CHARS])["number"]
    except (ValueError, LookupError, TypeError, RecursionError):
        return 0
    return number if type(number) is int and 0 < number <= MAX_NUMBER else 0


def _check_key(key: str) -> None:
    if not HEX_256.fullmatch(key):
        raise RefusedError("the release's key is not a public key of 64 lower-case hexadecimal digits")
