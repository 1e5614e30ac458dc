"""Validates the certificates and roster issued to a site. Called by the centre before sending, and by the site."""

from __future__ import annotations

import re
from collections.abc import Mapping

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fl.errors import RefusedError
from fl.link.identity import Subject, certificate_subject, spki

SECRET_TEXTS = (b"PRIVATE KEY-----", b"fl1.")
CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----\s*", re.DOTALL)


def check_no_secrets(parts: Mapping[str, bytes]) -> None:
    """Refuse parts that hold a private key or a join token.

    Args:
        parts: Content by name.

    Raises:
        RefusedError: Naming the part; never its content.
    """
    for name, data in parts.items():
        if any(text in data for text in SECRET_TEXTS) or _is_private_key(data):
            raise RefusedError(f"the bundle's {name} holds a secret; nothing of it is used")


def check_certificates(chain: bytes, authorities: bytes, *, site: str, public: bytes) -> None:
    """Check that a certificate belongs to this site and key, and is signed by one of the accompanying CAs.

    Args:
        chain: The certificate chain as PEM, starting with the site's certificate.
        authorities: The CA certificates to trust from now on, as PEM.
        site: The site's id.
        public: The site's mTLS public key, as DER SubjectPublicKeyInfo.

    Raises:
        RefusedError: If the data contains anything but certificates, or a check fails.
    """
    check_no_secrets({"certificate": chain, "authorities": authorities})
    leaves, roots = _certificates("certificate", chain), _certificates("authorities", authorities)
    leaf = leaves[0]
    named = certificate_subject(leaf.public_bytes(serialization.Encoding.DER))
    if named != Subject("site", site):
        raise RefusedError(f"the certificate is for {named.name!r}, this site is {site!r}")
    key = leaf.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey) or spki(key) != public:
        raise RefusedError("the certificate is not for this site's key")
    for root in roots:
        if not _is_authority(root):
            raise RefusedError("one of the CA certificates is not a CA")
    for root in roots:
        try:
            leaf.verify_directly_issued_by(root)
        except Exception:  # noqa: S112  # the library's errors for another name, key or signature are many
            continue
        return
    raise RefusedError("the certificate is not signed by any of the accompanying CAs")


def _certificates(name: str, pem: bytes) -> list[x509.Certificate]:
    if not pem or CERTIFICATE.sub(b"", pem).strip():
        raise RefusedError(f"the bundle's {name} holds something that is not a certificate")
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError as err:
        raise RefusedError(f"the bundle's {name} cannot be read") from err


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def _is_private_key(data: bytes) -> bool:
    try:
        serialization.load_der_private_key(data, None)
    except TypeError:  # encrypted, but a key
        return True
    except Exception:
        return False
    return True
