"""Creates the console's key and a certificate for localhost, for a port that a container publishes on loopback."""

from __future__ import annotations

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from edge.home import Home
from fl.link.certificates import for_loopback
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

KEY = Path("keys/console.key")
CERTIFICATE = Path("console/tls.pem")
AUTHORITY = Path("console/ca.pem")
VALID_FOR = datetime.timedelta(days=730)
"""Apple's systems refuse a certificate that is valid for more than 825 days, even from a trusted CA."""


def create(home: Home) -> str:
    """Replace the key and the certificates, and return the SHA-256 fingerprint that a browser shows.

    The CA's key is discarded, so a browser that trusts the CA accepts no other certificate from it.
    """
    name = f"fedfleet console of {home.site().id}"[:64]  # the limit of a common name
    authority, certificate, key = for_loopback(name, VALID_FOR, backdate_by=datetime.timedelta(days=1))
    for file, content in ((KEY, key), (AUTHORITY, authority), (CERTIFICATE, certificate)):
        path = home.path / file
        with writing(path):
            path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(path, content, mode=0o600)
    fingerprint = x509.load_pem_x509_certificate(certificate).fingerprint(hashes.SHA256())
    return fingerprint.hex(":").upper()
