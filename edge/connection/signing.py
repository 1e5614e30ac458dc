"""Verifies the SuperNode's signature on each call to the link, and re-signs the call before it is forwarded.

Flower signs only a timestamp, which SuperLink accepts up to five minutes in the past or five seconds in the future.
The link reads the same node key and signs with the centre's time, so that SuperLink rejects neither a call that
waited for a connection nor a site with clock skew.
"""

from __future__ import annotations

import base64
import binascii
import datetime
from collections.abc import Mapping
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from edge.connection.certificate import read_key
from fl.errors import RefusedError
from fl.link import link_pb2
from fl.link.identity import CLOCK_TOLERANCE_S, public_pem

PUBLIC_KEY, TIMESTAMP, SIGNATURE = "flwr-public-key", "flwr-timestamp", "flwr-signature"


class NodeKey:
    """The key of the site's Flower node.

    Args:
        path: The private key file.

    Raises:
        ConfigError: If the key is invalid.
    """

    def __init__(self, path: Path) -> None:
        self._key = read_key(path)
        self.public = base64.b64encode(public_pem(self._key.public_key())).decode("ascii")

    def sign(self, clock_s: float) -> link_pb2.Signature:
        """Sign a timestamp in the same way as the SuperNode.

        Args:
            clock_s: The centre's time, as Unix time.
        """
        timestamp = datetime.datetime.fromtimestamp(clock_s, datetime.UTC).isoformat()
        signature = self._key.sign(timestamp.encode("ascii"), ec.ECDSA(hashes.SHA256()))
        return link_pb2.Signature(
            public_key=self.public, timestamp=timestamp, signature=base64.b64encode(signature).decode("ascii")
        )

    def check(self, headers: Mapping[str, str], clock_s: float) -> None:
        """Verify that a call is signed with the node key, because any local user can reach the loopback port.

        Args:
            headers: The request headers, with lower-case names.
            clock_s: This site's time.

        Raises:
            RefusedError: If the signature is missing, invalid or too old.
        """
        try:
            timestamp = headers[TIMESTAMP]
            age_s = clock_s - datetime.datetime.fromisoformat(timestamp).timestamp()
            is_own_key = headers[PUBLIC_KEY] == self.public
            signature = base64.b64decode(headers[SIGNATURE], validate=True)
            self._key.public_key().verify(signature, timestamp.encode("ascii"), ec.ECDSA(hashes.SHA256()))
        except (KeyError, ValueError, binascii.Error, UnicodeError, InvalidSignature) as err:
            raise RefusedError("this call is not signed by this site's SuperNode") from err
        if not is_own_key:
            raise RefusedError("this call is not signed by this site's SuperNode")
        if abs(age_s) > CLOCK_TOLERANCE_S:
            raise RefusedError("this call's signature has expired", code="signature_expired")
