"""The owner's signatures of ``policy.toml`` and ``datasets.toml``.

If a key is pinned in ``keys/policy.pub``, the site refuses all work unless ``policy.toml.sig`` is a valid signature of
the file by that key. ``cryptography`` is imported on use, because most tasks do not need it.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from fl.errors import RefusedError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

SIGNATURE, PINNED = ".sig", Path("keys", "policy.pub")
SIGNING_CONTEXT = b"fedfleet site policy v1\0"


def signature(content: bytes, key: object, context: bytes = SIGNING_CONTEXT) -> str:
    """Return the text of the signature file for ``content``. ``context`` separates the kinds of signed files."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    assert isinstance(key, Ed25519PrivateKey)
    return key.sign(context + content).hex() + "\n"


def signature_path(path: Path) -> Path:
    """Return the path of a file's signature."""
    return path.with_name(path.name + SIGNATURE)


def pinned_key(path: Path) -> Ed25519PublicKey | None:
    """Return the key that must have signed ``path``, a file in a state directory, or ``None`` if none is pinned."""
    pinned = path.parent / PINNED
    if not pinned.exists():
        return None
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    from fl.secagg.storage import read_public_key

    return Ed25519PublicKey.from_public_bytes(read_public_key(str(pinned)))


def check_signature(path: Path, key: Ed25519PublicKey, context: bytes = SIGNING_CONTEXT) -> None:
    """Verify the owner's signature of a policy file, or with another ``context`` of another file.

    Raises:
        RefusedError: If the signature is missing or invalid.
    """
    from cryptography.exceptions import InvalidSignature

    signed = signature_path(path)
    hint = f"the owner signs it: fl site policy sign {shlex.quote(str(path))} --key FILE"
    try:
        key.verify(bytes.fromhex(signed.read_text(encoding="ascii").strip()), context + path.read_bytes())
    except FileNotFoundError as err:
        raise RefusedError(
            f"no such file: {err.filename}, and this site requires a signed policy",
            hint=hint,
            code="signed_policy_missing",
        ) from err
    except (InvalidSignature, ValueError) as err:
        raise RefusedError(
            f"{signed} is not a signature of {path.name} by the pinned key", hint=hint, code="policy_signature"
        ) from err
