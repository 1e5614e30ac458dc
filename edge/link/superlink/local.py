"""Generates the TLS certificate of the link's loopback port, before the site's processes start."""

from __future__ import annotations

from edge.home import Home
from fl.link.certificates import VALID_FOR, for_loopback
from fl.system.files import write_atomic

LOCAL = ("local.pem", "local.key")
"""The certificate and the key of the link's endpoint."""
# Must outlast any SuperNode process. The certificate is used only on this machine.
LOCAL_LIFE = VALID_FOR


def local_certificate(home: Home) -> None:
    """Generate the endpoint's certificate and key, and ``local.ca``, which the SuperNode trusts.

    A SuperNode reads the CA only once, so the certificate is kept when the link restarts.

    Raises:
        StorageError: If they cannot be written.
    """
    ca, certificate, key = for_loopback("fedfleet link", LOCAL_LIFE)
    write_atomic(home.keys / LOCAL[1], key, mode=0o600)
    write_atomic(home.certificates / LOCAL[0], certificate)
    write_atomic(home.local_ca, ca)
