"""The interface through which the gateway uses the site registry, to authenticate, enrol and track sites."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from fl.link import link_pb2 as link
from server.registry.sites import Admitted


class SiteRegistry(Protocol):
    """Implemented by ``server.registry.registrar.Registrar``. A method may block only if its docstring says so."""

    def site_of_certificate(self, der: bytes) -> Admitted:
        """Return the site that a certificate belongs to. It is called for every message.

        It may block only on a PostgreSQL store, for which the gateway calls it in a worker thread.

        Raises:
            RefusedError: If the certificate is unknown, revoked or expired. The message is for the site's owner.
        """

    def revoked(self) -> list[str]:
        """Return the IDs of the revoked sites. May block."""

    def changed(self) -> None:
        """Invalidate cached registry data after a change. May wait for ``site_of_certificate``."""

    def roster_version(self) -> int:
        """Return the version of the signed roster; 0 if there is none yet."""

    def seen(self, site: str, report: str) -> None:
        """Record a contact with a site, and store its status report, given as JSON, unless that is empty.

        Raises:
            RefusedError: If the report is invalid.
        """

    def record_handshake(self, number: int, revision: int, release: str, *, is_route_refused: bool) -> None:
        """Store the revision and the release that a site has stated, and whether its route was refused. May block.

        Raises:
            StorageError: If the store cannot be written.
        """

    def disconnected(self, site: str, ago_s: float) -> None:
        """Record that a site lost its connection ``ago_s`` seconds ago and is not back."""

    def heartbeat(self) -> None:
        """Record that the gateway is serving sites. It is called every second."""

    def load_marks(self, number: int) -> str:
        """Return the highest marks that the site with this number has reported, as JSON. May block."""

    def keep_marks(self, number: int, reported: Mapping[str, str]) -> str:
        """Keep a site's marks where they are higher, and return the highest, as JSON."""

    def count(self, site: str, run_id: int, *, up: int, down: int, calls: int) -> None:
        """Add bytes and calls to a site's traffic in a run; run 0 means outside any run."""

    def renew(self, admitted: Admitted, request: link.CertificateRequest) -> link.Certificates:
        """Issue a new certificate for a site. May block.

        Raises:
            RefusedError: If the request is not that site's.
        """

    def trust(self, admitted: Admitted, request: link.TrustRequest) -> link.TrustReply:
        """Return the CA certificates, and the roster if the site's is older. May block."""

    def join(self, der: bytes, request: link.JoinRequest) -> link.JoinReply:
        """Handle an enrolment request that was authenticated with a join token's certificate. May block.

        Raises:
            RefusedError: If the token does not allow it.
        """
