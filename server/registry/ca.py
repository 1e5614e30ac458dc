"""The centre's certificate authority (CA) for mTLS. It signs only gateway, site and join token certificates.

The directory ``ca/`` in the centre's state directory has mode 0700 and contains::

    0001.crt  0001.key  0001.json     the first CA, and the time from which it signs the gateway's certificate
    0002.crt  …                       its successor

Rotation has an overlap period. A new CA signs site certificates at once, because the gateway trusts both CAs. It signs
the gateway's certificate only after one site certificate lifetime, by which time every live site has renewed and
received the new CA. The old CA is then no longer trusted, and its key is erased. The current state follows from the
files and the clock, so no operator action is needed at the changeover.

A valid signature is not enough for admission: the gateway accepts only certificates for keys that the registry
(``server.registry.sites``) has approved and not revoked. A stolen CA key therefore cannot admit a site, but it does
allow impersonating the gateway until the CA is rotated.
"""

from __future__ import annotations

import dataclasses
import datetime
import json
import time
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fl.errors import ConfigError
from fl.link.identity import BACKDATED_S, ENROL, GATEWAY_NAME, RENEW_AT, SITE, certificate_fingerprint, renew_at_s
from fl.system.files import Lock, write_atomic
from server.flower import certificates

DAY_S = 86_400.0
LIFETIME_DAYS = 1825
"""A CA's lifetime: five years. A successor is created after two thirds of it."""

LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


@dataclasses.dataclass(frozen=True, slots=True)
class Issued:
    """A certificate that was just signed."""

    der: bytes
    expires_s: float
    authority: int

    @property
    def pem(self) -> bytes:
        """The certificate in PEM form."""
        return certificates.pem(x509.load_der_x509_certificate(self.der))


@dataclasses.dataclass(frozen=True, slots=True)
class Authority:
    """One generation of the CA."""

    number: int
    certificate: x509.Certificate
    serves_from_s: float
    """Unix time in seconds from which this CA signs the gateway's certificate."""

    @property
    def der(self) -> bytes:
        """The CA certificate in DER form."""
        return self.certificate.public_bytes(serialization.Encoding.DER)

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the CA certificate, formatted for display."""
        return certificate_fingerprint(self.der)

    @property
    def expires_s(self) -> float:
        """Expiry as Unix time in seconds."""
        return self.certificate.not_valid_after_utc.timestamp()


class TransportCA:
    """The CAs in a directory. Every method reads the directory, so processes need no cache invalidation.

    Args:
        directory: ``ca/`` in the centre's state directory.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def create(self) -> Authority:
        """Create the first CA.

        Raises:
            ConfigError: If a CA already exists.
            StorageError: If it cannot be written.
        """
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.directory.chmod(0o700)
        if self.all():
            raise ConfigError(f"{self.directory} already contains a CA", hint="rotate it with fl server rotate-ca")
        return self._make(1, serves_from_s=0.0, now_s=time.time())

    def all(self) -> list[Authority]:
        """Return all CAs in the directory, the oldest first."""
        found = []
        for path in sorted(self.directory.glob("[0-9]*.json")):  # written last
            facts = json.loads(path.read_text())
            certificate = x509.load_pem_x509_certificate(path.with_suffix(".crt").read_bytes())
            found.append(Authority(int(path.stem), certificate, facts["serves_from_s"]))
        return found

    def trusted(self, now_s: float | None = None) -> list[Authority]:
        """Return the CAs that the gateway and the sites currently trust, the newest first.

        Raises:
            ConfigError: If there is none.
        """
        now_s = time.time() if now_s is None else now_s
        known = self.all()
        if not known:
            raise ConfigError(f"no certificate authority in {self.directory}", hint="fl server init")
        serving = _serving(known, now_s)
        return [authority for authority in reversed(known) if authority.number >= serving.number]

    def bundle(self, now_s: float | None = None) -> bytes:
        """Return the trusted CA certificates as a PEM bundle, the newest first."""
        return b"".join(certificates.pem(authority.certificate) for authority in self.trusted(now_s))

    def serving(self, now_s: float | None = None) -> Authority:
        """Return the CA that currently signs the gateway's certificate, which a new site must trust."""
        return self.trusted(now_s)[-1]

    def issue_site(self, site: str, public: bytes, *, days: float, now_s: float | None = None) -> Issued:
        """Issue a client certificate for a site.

        Args:
            site: Site ID.
            public: The site's public key, as DER-encoded SubjectPublicKeyInfo.
            days: Validity period.
            now_s: The current time, for tests.
        """
        now_s = time.time() if now_s is None else now_s
        return self._issue_client(SITE + site, public, now_s, now_s + days * DAY_S)

    def issue_enrolment(self, token: str, *, until_s: float, now_s: float | None = None) -> tuple[Issued, bytes]:
        """Issue a client certificate for a join token. Return it with its 32-byte private key, which is not stored."""
        now_s = time.time() if now_s is None else now_s
        key = ec.generate_private_key(ec.SECP256R1())
        public = key.public_key().public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        issued = self._issue_client(ENROL + token, public, now_s, until_s)
        return issued, key.private_numbers().private_value.to_bytes(32, "big")

    def refresh_gateway(
        self, directory: Path, hosts: Sequence[str], *, days: float, now_s: float | None = None
    ) -> bool:
        """Issue the gateway's certificate if it is missing or due for renewal, or if the hosts or the CA changed.

        Args:
            directory: ``gateway/`` in the state directory. It receives ``server.key`` (created once), ``server.crt``
                and ``authorities.pem``, the CAs whose site certificates the gateway accepts.
            hosts: Host names and IP addresses at which sites reach the gateway.
            days: Validity period.
            now_s: The current time, for tests.

        Returns:
            Whether a new certificate was issued.

        Raises:
            StorageError: If it cannot be written.
        """
        now_s = time.time() if now_s is None else now_s
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        key_file, chain = directory / "server.key", directory / "server.crt"
        names = certificates.server_names((GATEWAY_NAME, *hosts, *LOOPBACK_HOSTS))
        authority, bundle, known = self.serving(now_s), self.bundle(now_s), directory / "authorities.pem"
        if not known.exists() or known.read_bytes() != bundle:
            write_atomic(known, bundle)
        if key_file.exists() and chain.exists() and _is_current(chain.read_bytes(), authority, names, now_s):
            return False
        if not key_file.exists():
            write_atomic(key_file, certificates.private_pem(ec.generate_private_key(ec.SECP256R1())), mode=0o600)
        certificate = certificates.issue(
            _load_key(key_file).public_key(),
            names,
            authority.certificate,
            self._key(authority),
            is_server=True,
            since=_time(now_s - BACKDATED_S),
            until=_time(min(now_s + days * DAY_S, authority.expires_s)),
        )
        write_atomic(chain, certificates.pem(certificate))
        return True

    def rotate(self, *, overlap_days: float, now_s: float | None = None) -> Authority:
        """Create a successor CA.

        Args:
            overlap_days: How long the old CA keeps signing the gateway's certificate. With at least the lifetime of a
                site certificate, no site has to enrol again. With 0, the old CA is distrusted at once and all must.
            now_s: The current time, for tests.

        Raises:
            ConfigError: If a rotation is already in progress.
            BusyError: If another process is rotating the CA.
        """
        now_s = time.time() if now_s is None else now_s
        with Lock(self.directory / "lock", hint="another process is rotating this CA"):
            newest = self.trusted(now_s)[0]
            if newest.serves_from_s > now_s and overlap_days > 0:
                raise ConfigError(
                    f"a rotation is in progress: "
                    f"CA {newest.number} takes over at {_time(newest.serves_from_s):%Y-%m-%d %H:%M} UTC",
                    hint="wait until then, or run fl server rotate-ca --immediately if a key was stolen",
                )
            successor = self._make(newest.number + 1, serves_from_s=now_s + overlap_days * DAY_S, now_s=now_s)
            self.tidy(now_s)
            return successor

    def keep(self, *, overlap_days: float, now_s: float | None = None) -> Authority | None:
        """Rotate the CA if that is due, and erase CAs that are no longer trusted. The gateway calls this periodically.

        Returns:
            The successor, if one was created.
        """
        now_s = time.time() if now_s is None else now_s
        newest = self.trusted(now_s)[0]
        made_s = newest.certificate.not_valid_before_utc.timestamp() + BACKDATED_S
        if now_s > made_s + RENEW_AT * (newest.expires_s - made_s):
            return self.rotate(overlap_days=overlap_days, now_s=now_s)
        self.tidy(now_s)
        return None

    def tidy(self, now_s: float | None = None) -> None:
        """Erase CAs that are no longer trusted, the private key first."""
        trusted_numbers = {authority.number for authority in self.trusted(now_s)}
        for authority in self.all():
            if authority.number not in trusted_numbers:
                for suffix in (".key", ".json", ".crt"):
                    self._path(authority.number, suffix).unlink(missing_ok=True)

    def _issue_client(self, uri: str, public: bytes, now_s: float, until_s: float) -> Issued:
        authority = self.trusted(now_s)[0]
        until_s = min(until_s, authority.expires_s)
        key = serialization.load_der_public_key(public)
        assert isinstance(key, ec.EllipticCurvePublicKey), "checked by fl.link.identity.read_request"
        certificate = certificates.issue(
            key,
            [x509.UniformResourceIdentifier(uri)],
            authority.certificate,
            self._key(authority),
            is_server=False,
            since=_time(now_s - BACKDATED_S),
            until=_time(until_s),
        )
        return Issued(certificate.public_bytes(serialization.Encoding.DER), float(int(until_s)), authority.number)

    def _make(self, number: int, *, serves_from_s: float, now_s: float) -> Authority:
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = certificates.authority(
            key,
            "fedfleet transport authority",
            since=_time(now_s - BACKDATED_S),
            until=_time(now_s + LIFETIME_DAYS * DAY_S),
        )
        write_atomic(self._path(number, ".key"), certificates.private_pem(key), mode=0o600)
        write_atomic(self._path(number, ".crt"), certificates.pem(certificate))
        write_atomic(self._path(number, ".json"), json.dumps({"serves_from_s": serves_from_s}))
        return Authority(number, certificate, serves_from_s)

    def _key(self, authority: Authority) -> ec.EllipticCurvePrivateKey:
        return _load_key(self._path(authority.number, ".key"))

    def _path(self, number: int, suffix: str) -> Path:
        return self.directory / f"{number:04d}{suffix}"


def _serving(known: Sequence[Authority], now_s: float) -> Authority:
    """Return the newest CA that has taken over, or the oldest remaining one if the clock has moved backwards."""
    return next((authority for authority in reversed(known) if authority.serves_from_s <= now_s), known[0])


def _is_current(chain: bytes, authority: Authority, names: Sequence[x509.GeneralName], now_s: float) -> bool:
    certificate = x509.load_pem_x509_certificate(chain)
    alt_names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    issued_s = certificate.not_valid_before_utc.timestamp() + BACKDATED_S
    return (
        certificate.issuer == authority.certificate.subject
        and list(alt_names) == list(names)
        and issued_s - BACKDATED_S / 2 < now_s < renew_at_s(chain)  # a clock that is set back can invalidate it
    )


def _load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except (OSError, ValueError) as err:
        raise ConfigError(f"cannot read the private key {path}: {err}") from err
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _time(seconds: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC)
