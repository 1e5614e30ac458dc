"""Builds X.509 certificates: CAs, TLS server and client certificates, and throwaway ones for loopback servers."""

from __future__ import annotations

import datetime
import ipaddress
import secrets
from collections.abc import Iterable, Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

# A throwaway certificate is trusted only through a file that the next start replaces, so its dates protect nothing. It
# must outlast its process and any correction of the clock, as on a device that boots in 1970.
VALID_FOR = datetime.timedelta(days=36_525)
BACKDATE_BY = VALID_FOR
_EARLIEST = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


def for_loopback(
    name: str, valid_for: datetime.timedelta = VALID_FOR, *, backdate_by: datetime.timedelta = BACKDATE_BY
) -> tuple[bytes, bytes, bytes]:
    """Return a throwaway CA certificate, a server certificate for loopback, and the server's key, all as PEM.

    Args:
        name: The CA's name.
        valid_for: The time from now until the certificates expire.
        backdate_by: The time for which they have already been valid.

    Guarantees:
        The CA's private key is discarded, so it never signs a second certificate.
    """
    ca_key, key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    now = datetime.datetime.now(datetime.UTC)
    since = max(now - backdate_by, _EARLIEST)
    until = now + valid_for
    ca = authority(ca_key, name, since=since, until=until)
    names = server_names(("localhost", "127.0.0.1", "::1"))
    server = issue(key.public_key(), names, ca, ca_key, is_server=True, since=since, until=until)
    return pem(ca), pem(server), private_pem(key)


def private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Serialise a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def authority(
    key: ec.EllipticCurvePrivateKey, name: str, *, since: datetime.datetime, until: datetime.datetime
) -> x509.Certificate:
    """Create a self-signed root CA that can sign only leaf certificates.

    Args:
        key: The CA's private key.
        name: The common name. A random suffix keeps clients from confusing two CAs with the same name.
        since: Start of validity.
        until: End of validity.
    """
    subject = _name(f"{name} {secrets.token_hex(4)}")
    return (
        _builder(subject, subject, key.public_key(), since, until)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )


def issue(
    public: ec.EllipticCurvePublicKey,
    names: Sequence[x509.GeneralName],
    ca: x509.Certificate,
    ca_key: ec.EllipticCurvePrivateKey,
    *,
    is_server: bool,
    since: datetime.datetime,
    until: datetime.datetime,
) -> x509.Certificate:
    """Issue a TLS server or client certificate.

    Args:
        public: The subject's public key.
        names: The subject alternative names; the first is also the common name.
        ca: The CA's certificate.
        ca_key: The CA's private key.
        is_server: Whether it is for a server or for a client; it is never valid for both.
        since: Start of validity.
        until: End of validity.
    """
    usage = ExtendedKeyUsageOID.SERVER_AUTH if is_server else ExtendedKeyUsageOID.CLIENT_AUTH
    return (
        _builder(_name(str(names[0].value)), ca.subject, public, since, until)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )


def server_names(hosts: Iterable[str]) -> list[x509.GeneralName]:
    """Convert hosts to subject alternative names: IP addresses or DNS names."""
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return names


def pem(certificate: x509.Certificate) -> bytes:
    """Serialise a certificate as PEM."""
    return certificate.public_bytes(serialization.Encoding.PEM)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    since: datetime.datetime,
    until: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(since)
        .not_valid_after(until)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    # Strict verifiers (Python 3.13, BoringSSL) refuse a CA without the keyCertSign usage.
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
