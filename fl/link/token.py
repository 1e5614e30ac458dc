"""The single-use join token: one printable line with everything that a site needs to request enrolment.

The format is ``fl1.`` followed by the base64url encoding of a checksum (the first four bytes of the SHA-256), which
detects truncation and typos, and a ``JoinToken`` message. The token contains a short-lived certificate and its private
key, valid only for the gateway's Enrolment service. Anyone who has an unused token can enrol as the site, so treat it
like a password. The site takes its trust anchors from the token; the centre relies only on its own record of the token.
"""

from __future__ import annotations

import base64
import binascii
import dataclasses
import hashlib
import re
import time

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import DecodeError

from fl.config import check_site_name
from fl.config.fields import field_values
from fl.errors import ConfigError, InputError
from fl.link.address import ADDRESS as ADDRESS
from fl.link.address import check_address as check_address
from fl.link.identity import Subject, certificate_fingerprint, certificate_subject, spki
from fl.link.link_pb2 import JoinToken as Message
from fl.system.text import format_utc

PREFIX = "fl1."
CHECK_BYTES = 4
MAX_TOKEN_CHARS = 16_384


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class JoinToken:
    """The contents of a join token."""

    id: str
    """The token's id in the centre's database; not secret."""

    site: str
    """The site that the token enrols."""

    expires_s: int
    """Unix time by which the site must send its first join request."""

    gateways: tuple[str, ...]
    """Where the gateway listens, ``host:port``; tried in this order."""

    authorities: tuple[bytes, ...]
    """The CA certificates, as DER: the gateway's current CA first, then its successor during a rotation."""

    certificate: bytes
    """The enrolment certificate, DER."""

    key: bytes = dataclasses.field(repr=False)
    """Its private key: P-256, 32 bytes."""

    roster_authority: bytes
    """The public roster signing key, Ed25519, 32 bytes; the site pins it."""

    new_keys: bool = False
    """Whether all keys of the site must be new: it is renamed, or was revoked."""

    @property
    def roots(self) -> bytes:
        """The CA certificates, as PEM."""
        return b"".join(map(_pem, self.authorities))

    @property
    def certificate_pem(self) -> bytes:
        """The enrolment certificate, PEM."""
        return _pem(self.certificate)

    @property
    def private_key(self) -> ec.EllipticCurvePrivateKey:
        """The enrolment key."""
        return ec.derive_private_key(int.from_bytes(self.key, "big"), ec.SECP256R1())

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the CA certificate, to be compared with the operator's."""
        return certificate_fingerprint(self.authorities[0])

    def encode(self) -> str:
        """Return the token as one line of text."""
        message = Message(**field_values(self)).SerializeToString(deterministic=True)
        return PREFIX + base64.urlsafe_b64encode(_checksum(message) + message).decode().rstrip("=")

    def check_time(self, now_s: float | None = None) -> None:
        """Raise ``ConfigError`` if the token has expired according to this machine's clock."""
        now_s = time.time() if now_s is None else now_s
        if now_s > self.expires_s:
            raise ConfigError(
                f"the join token for {self.site} expired at {format_utc(self.expires_s)}, "
                f"and this machine's clock says {format_utc(now_s)}",
                hint=f"ask the operator for another: fl server site rejoin {self.site}",
            )


def decode(line: str) -> JoinToken:
    """Parse a token, and verify that its parts are consistent.

    Raises:
        ConfigError: If the text is not a token, or is damaged.
    """
    text = "".join(line.split())
    if not text.startswith(PREFIX):
        newer = re.match(r"fl\d+\.", text)
        what = "from a newer fedfleet" if newer else "not a join token: it does not begin with fl1."
        raise ConfigError(f"this is {what}", hint="copy the whole line that fl server site invite printed")
    try:
        if len(text) > MAX_TOKEN_CHARS:
            raise ValueError("too long")
        # The checksum rules out accidental damage only; an attacker can still forge what is parsed below.
        data = base64.b64decode(text[len(PREFIX) :] + "=" * (-(len(text) - len(PREFIX)) % 4), b"-_", validate=True)
        if _checksum(data[CHECK_BYTES:]) != data[:CHECK_BYTES]:
            raise ValueError("checksum mismatch")
        message = Message.FromString(data[CHECK_BYTES:])
        token = JoinToken(
            id=check_site_name(message.id),
            site=check_site_name(message.site),
            expires_s=message.expires_s,
            gateways=tuple(check_address(address) for address in message.gateways),
            authorities=tuple(message.authorities),
            certificate=message.certificate,
            key=message.key,
            roster_authority=message.roster_authority,
            new_keys=message.new_keys,
        )
        _check_parts(token)
    except (ValueError, binascii.Error, DecodeError, InputError, InvalidSignature, TypeError) as err:
        hint = "copy the whole line that fl server site invite printed, or ask the operator for another token"
        raise ConfigError("the join token is damaged", hint=hint) from err
    return token


def _check_parts(token: JoinToken) -> None:
    """Reject a token whose certificate belongs to another token, key or CA."""
    authorities = [x509.load_der_x509_certificate(der) for der in token.authorities]
    certificate = x509.load_der_x509_certificate(token.certificate)
    (authority,) = [candidate for candidate in authorities if candidate.subject == certificate.issuer]
    certificate.verify_directly_issued_by(authority)
    public = certificate.public_key()
    if not isinstance(public, ec.EllipticCurvePublicKey) or spki(public) != spki(token.private_key.public_key()):
        raise ValueError("another key")
    if certificate_subject(token.certificate) != Subject("enrol", token.id):
        raise ValueError("another token")
    if not token.gateways or len(token.roster_authority) != 32:
        raise ValueError("no gateway or no authority")


def _pem(der: bytes) -> bytes:
    return x509.load_der_x509_certificate(der).public_bytes(serialization.Encoding.PEM)


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:CHECK_BYTES]
