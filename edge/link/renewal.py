"""Renews the site's mTLS certificate before it expires, without interrupting calls. Runs inside the link."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from cryptography import x509

from edge.connection.certificate import ends_s, read_key
from edge.connection.channel import JITTER, Channel
from edge.spool import standby
from fl.errors import FLError
from fl.link import identity, link_pb2
from fl.link.bundle import check_certificates
from fl.system.backoff import backoff_s
from fl.system.files import write_atomic
from fl.system.machine.clock import Jumps

POLL_S = 1.0
LONGEST_BACKOFF_S = 15.0
QUIET_S = 60.0
"""Maximum delay between renewal requests, for a site whose clock is ahead of the centre's."""


class Renewal:
    """Renews the site's certificate at two thirds of its lifetime, or when the centre asks for it.

    Args:
        channel: The connection that uses the certificate.
        on_message: Callback for log messages.
    """

    def __init__(self, channel: Channel, *, on_message: Callable[[str], None]) -> None:
        self._channel, self._log = channel, on_message
        self._quiet_until = 0.0
        self._jumps = Jumps()

    def due_s(self) -> float:
        """Return the Unix time at which to renew."""
        chain = self._channel.home.chain.read_bytes()
        begins_s = x509.load_pem_x509_certificate(chain).not_valid_before_utc.timestamp()
        if self._channel.connection and time.time() + self._channel.clock_offset_s < begins_s:
            return 0.0  # the centre's clock was set back, and would refuse the certificate on the next connection
        own = identity.renew_at_s(chain)
        return min(own, self._channel.renew_at_s or own)

    async def run(self) -> None:
        """Renew the certificate whenever it is due, until cancelled."""
        failures = 0
        while True:
            try:
                if self._is_due():
                    await self.renew()
                else:
                    await self._use_newest()
                failures = 0
            except FLError as err:
                self._log(f"the certificate could not be renewed yet: {err.message}")
                delay_s = backoff_s(failures, 1, LONGEST_BACKOFF_S + 1) - 1  # none before the first retry
                await asyncio.sleep(delay_s * JITTER.uniform(0.5, 1))
                failures += 1
            # Poll instead of sleeping until the due time, because the wall clock may be adjusted.
            await asyncio.sleep(standby.interval_s(self._channel.home, POLL_S))

    def _is_due(self) -> bool:
        if self._jumps.poll():
            self._quiet_until = 0.0
        try:
            return time.monotonic() >= self._quiet_until and time.time() >= self.due_s()
        except (OSError, ValueError):  # the channel reports an invalid file
            return False

    async def _use_newest(self) -> None:
        """Replace a connection that uses an older certificate, because the gateway refuses it after expiry."""
        now = self._channel.connection
        if now is not None and ends_s(self._channel.home) not in (None, now.ends_s):
            await self._channel.reconnect()

    async def renew(self) -> None:
        """Request a new certificate for the same key, and reconnect with it.

        Raises:
            FLError: If the request or the write fails. The old certificate stays in use.
        """
        home = self._channel.home
        key, chain = read_key(home.transport_key), home.chain.read_bytes()
        request = link_pb2.CertificateRequest(transport_csr=identity.sign_request(key, self._channel.site.id))
        async with self._channel.calling(30.0) as stub:
            issued = await stub.Renew(request, timeout=30)
        public = identity.spki(key.public_key())
        check_certificates(issued.transport_chain, issued.authorities, site=self._channel.site.id, public=public)
        write_atomic(home.authorities, issued.authorities, mode=0o600)
        self._quiet_until = time.monotonic() + min(QUIET_S, issued.renew_after_s)
        if issued.transport_chain == chain:  # not yet due by the centre's clock
            return
        write_atomic(home.chain, issued.transport_chain, mode=0o600)
        self._channel.renew_at_s = time.time() + max(1.0, issued.renew_after_s)
        self._log("the certificate was renewed")
        await self._channel.reconnect()
