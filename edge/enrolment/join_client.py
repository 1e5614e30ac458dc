"""The client of the gateway's Enrolment service. It dials like the link, but with the join token's certificate."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Sequence

import grpc

from edge.connection import dial
from edge.connection.diagnosis import diagnose
from edge.site_file import SiteFile
from fl.errors import RefusedError, UnreachableError
from fl.link import link_pb2, link_pb2_grpc
from fl.link.certificates import private_pem
from fl.link.token import JoinToken
from fl.system.text import one_line

REFUSAL_CODES = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INVALID_ARGUMENT)


class JoinClient:
    """Sends join requests to the gateway's addresses in turn.

    Args:
        token: The client certificate and the trusted CAs.
        site: The gateway addresses and proxy settings.
        fallback: Addresses to try after those, such as the ones that the owner configured before.
        timeout_s: How long to wait for each reply.

    Raises:
        ConfigError: If the proxy's credentials file is invalid.
    """

    def __init__(self, token: JoinToken, site: SiteFile, fallback: Sequence[str], *, timeout_s: float) -> None:
        if site.proxy:
            dial.proxy_login(site)
        self._token, self._site, self._fallback, self._timeout_s = token, site, tuple(fallback), timeout_s
        self._credentials = grpc.ssl_channel_credentials(
            token.roots, private_pem(token.private_key), token.certificate_pem
        )
        self.gateways = site.gateways
        """The list of addresses, the site's or the fallback, from which the last reply came."""

    def poll(
        self,
        request: Callable[[], link_pb2.JoinRequest],
        *,
        say: Callable[[str], None],
        tries: int | None,
        pause_s: float,
    ) -> Iterator[link_pb2.JoinReply]:
        """Repeat the request and yield each reply. After the first reply, failures are retried indefinitely.

        Args:
            request: Builds the request, which contains the current time.
            say: Callback for failures; each is reported once.
            tries: Attempts per address until the first reply; ``None`` is unlimited.
            pause_s: Delay after a failure.

        Raises:
            RefusedError: If the centre refuses the token.
            UnreachableError: If all attempts fail.
            ConfigError: If an attempt fails and the token has expired.
        """
        addresses = tuple(dict.fromkeys((*self._site.gateways, *self._fallback)))
        failures, reported = 0, set[str]()
        for address in itertools.cycle(addresses):
            try:
                reply = self._send(request(), address)
            except UnreachableError as err:
                failures += 1
                if tries is not None and failures >= tries * len(addresses):
                    raise
                if err.message not in reported:
                    say(f"{err.message}; trying again")
                    reported.add(err.message)
                # Slow down, because an unattended site may send a wrong proxy password for days.
                time.sleep(pause_s * min(30, max(1, failures // len(addresses) - 10)))
                continue
            tries, failures = None, 0
            reported.clear()
            self.gateways = self._site.gateways if address in self._site.gateways else self._fallback
            yield reply
            time.sleep(min(60.0, max(0.5, reply.again_after_s)))

    def _send(self, request: link_pb2.JoinRequest, address: str) -> link_pb2.JoinReply:
        reasons = []
        for name in dial.server_names(address):
            try:
                with grpc.secure_channel(dial.target(address), self._credentials, dial.options(self._site, name)) as to:
                    reply: link_pb2.JoinReply = link_pb2_grpc.EnrolmentStub(to).Join(request, timeout=self._timeout_s)
                    return reply
            except grpc.RpcError as err:
                if err.code() in REFUSAL_CODES:
                    details = one_line(str(err.details() or ""))
                    raise RefusedError(details or "the centre refuses this token and gives no reason") from err
                diagnosis = diagnose(
                    err, self._site, address, name, authorities=self._token.roots, trusted="the token's CA"
                )
                reasons.append(diagnosis.reason)
                if not diagnosis.may_depend_on_name:
                    break
        self._token.check_time()  # the TLS handshake rejects a long-expired token without giving a reason
        reason = reasons[0] if diagnosis.may_depend_on_name else reasons[-1]
        raise UnreachableError(f"no gateway answers at {address}: {reason}", hint="run the same command to resume")
