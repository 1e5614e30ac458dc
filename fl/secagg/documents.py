"""Human-readable signed documents, for rosters and receipts: JSON text, then one line ``signature <hex>``.

The signature covers the received bytes before that line, so verification never serialises anything again.
"""

from __future__ import annotations

from fl.secagg.errors import SignatureError
from fl.secagg.identity import Identity, verify

SIGNATURE_LINE = b"\nsignature "


def sign_document(body: bytes, identity: Identity, label: str) -> bytes:
    """Append the signature line to a document."""
    return body + SIGNATURE_LINE + identity.sign(label, body).hex().encode() + b"\n"


def text_of(data: bytes) -> bytes:
    """Return a document's text without its signature line, if any. Nothing is verified."""
    return data.rpartition(SIGNATURE_LINE)[0] or data


def verify_document(data: bytes, public: bytes, who: str, label: str) -> bytes:
    """Verify a signed document and return its text.

    Raises:
        SignatureError: If the signature is missing, is followed by other bytes, or is not that of ``who``.
    """
    body, _, line = data.rpartition(SIGNATURE_LINE)
    if not body:
        raise SignatureError("the document is not signed")
    try:
        signature = bytes.fromhex(line.decode("ascii").removesuffix("\n"))
    except ValueError as err:
        raise SignatureError("the document's signature is not in hexadecimal") from err
    if line != signature.hex().encode() + b"\n":
        raise SignatureError("the document has extra bytes after its signature")
    verify(public, signature, who, label, body)
    return body
