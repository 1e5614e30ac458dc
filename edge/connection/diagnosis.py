"""Explains why a connection to the gateway failed, and names the party at fault: proxy, network or gateway.

gRPC's error does not show the certificate that it rejected, nor whether the proxy was reached. ``diagnose`` therefore
repeats the connection up to the end of the TLS handshake. That probe presents no client certificate and sends no data,
and its result is used only for the message: trust is decided by gRPC alone, against the pinned CAs.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import re
import socket
import ssl
import time

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from edge.connection import dial
from edge.site_file import SiteFile, split_address
from fl.link.identity import GATEWAY_NAME
from fl.secagg.encoding import printable
from fl.system.text import format_utc, one_line

PROBE_S = 4.0
CENTRE_CA = "fedfleet transport authority"
"""How the common name of every centre's CA begins."""
_NO_HOST = re.compile("connection refused|DNS resolution failed|errors resolving|domain name not found", re.IGNORECASE)
KNOWN_ERRORS = (
    ("certificate expired", "it reports that this site's certificate has expired"),
    ("certificate unknown", "it does not recognise this site's certificate"),
    ("CERTIFICATE_VERIFY_FAILED", "its certificate is not signed by a CA that this site trusts, or not valid now"),
    ("Ssl handshake failed", "TLS handshake failed: check that this is the gateway's port and that TLS 1.3 works"),
    ("Connection refused", "connection refused"),
    ("DNS resolution failed", "DNS lookup failed: unknown host name, or no name server responds"),
    ("errors resolving", "DNS lookup failed: unknown host name, or no name server responds"),
    ("Domain name not found", "unknown host name"),
)


@dataclasses.dataclass(frozen=True, slots=True)
class Diagnosis:
    """Why one connection attempt failed."""

    reason: str
    """The cause and, where known, the fix, in one line."""
    may_depend_on_name: bool = False
    """Whether another TLS server name could succeed."""


def describe_error(err: grpc.RpcError) -> str:
    """Return a short, readable description of a gRPC error."""
    details = one_line(str(err.details() or ""))
    for pattern, description in KNOWN_ERRORS:
        if pattern.lower() in details.lower():
            return description
    return "timed out" if err.code() is grpc.StatusCode.DEADLINE_EXCEEDED else details[-160:] or err.code().name


def diagnose(
    err: grpc.RpcError,
    site: SiteFile,
    address: str,
    server_name: str,
    *,
    authorities: bytes,
    trusted: str = "a CA that this site trusts",
) -> Diagnosis:
    """Explain the failure of the first call on a channel. Blocks for a few times ``PROBE_S`` at most.

    Args:
        err: The call's error.
        site: The proxy settings.
        address: The gateway address that was dialled.
        server_name: The SNI that was sent.
        authorities: The pinned CA certificates, as PEM.
        trusted: How the message refers to those CAs.
    """
    details, reason = str(err.details() or ""), describe_error(err)
    # No probe, because a second failed login would count towards locking the account.
    if status := re.search(r"HTTP proxy returned response code (\d+)", details):
        return Diagnosis(_describe_proxy_status(site, int(status[1])))
    if _NO_HOST.search(details):
        return Diagnosis(_describe_proxy_down(site, reason) if site.proxy else reason)
    if "failed to connect" not in details and err.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
        return Diagnosis(reason)  # the gateway itself responded
    try:
        connection = socket.create_connection(
            split_address(dial.proxy_address(site) if site.proxy else address), PROBE_S
        )
    except OSError as failure:
        return Diagnosis(_describe_proxy_down(site, _describe_os_error(failure)) if site.proxy else reason)
    with connection:
        if site.proxy and (problem := _open_tunnel(connection, site, address)):
            return Diagnosis(problem)
        try:
            certificate = _fetch_certificate(connection, server_name)
            problem = _check_certificate(certificate, site, address, server_name, authorities, trusted)
        except (OSError, ValueError) as failure:
            problem = _describe_handshake_failure(failure, site, server_name)
    return Diagnosis(problem or reason, may_depend_on_name=bool(problem))


def _describe_proxy_down(site: SiteFile, reason: str) -> str:
    return f"the proxy {site.proxy} is unreachable ({reason}); check its address and that it is running"


def _describe_proxy_status(site: SiteFile, status: int) -> str:
    proxy = f"the proxy {site.proxy}"
    if status == 407 and site.proxy_credentials_file is None:
        return (
            f"{proxy} requires authentication (HTTP 407); put user:password into a file, "
            "and set proxy_credentials_file or pass --proxy-credentials-file"
        )
    if status == 407:
        return (
            f"{proxy} rejects the credentials in {site.proxy_credentials_file} (HTTP 407); "
            "check them, and that the proxy allows Basic authentication"
        )
    if status >= 500:
        return f"{proxy} cannot reach the gateway (HTTP {status}); check the address and that the centre is running"
    return f"{proxy} denies the connection (HTTP {status}); ask its administrator to allow CONNECT to this address"


def _describe_os_error(failure: Exception) -> str:
    if isinstance(failure, TimeoutError):
        return "timed out"
    if isinstance(failure, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionResetError | BrokenPipeError):
        return "connection closed"
    text = getattr(failure, "reason", None) or getattr(failure, "strerror", None) or type(failure).__name__
    return str(text).replace("_", " ").lower()


def _open_tunnel(connection: socket.socket, site: SiteFile, address: str) -> str:
    """Send CONNECT to the proxy, and return what went wrong; empty if the tunnel is open."""
    target, login = dial.target(address).encode(), dial.proxy_login(site)
    authorisation = b"Proxy-Authorization: Basic %s\r\n" % base64.b64encode(login) if login else b""
    response = b""
    try:
        connection.sendall(b"CONNECT %s HTTP/1.1\r\nHost: %s\r\n%s\r\n" % (target, target, authorisation))
        deadline = time.monotonic() + PROBE_S
        while b"\r\n\r\n" not in response and time.monotonic() < deadline and (data := connection.recv(4096)):
            response = (response + data)[:65_536]
    except OSError as failure:
        return (
            f"the proxy {site.proxy} does not answer CONNECT ({_describe_os_error(failure)}); "
            "check the proxy, and that it can reach the gateway"
        )
    status = re.match(rb"HTTP/1\.[01] (\d{3})", response)
    if status is None:
        return f"the proxy {site.proxy} does not answer with HTTP; check its port"
    return "" if status[1].startswith(b"2") else _describe_proxy_status(site, int(status[1]))


def _fetch_certificate(connection: socket.socket, server_name: str) -> x509.Certificate:
    """Return the certificate that the peer presents, unverified."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with context.wrap_socket(connection, server_hostname=server_name) as tls:
        return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True) or b"")


def _describe_handshake_failure(failure: Exception, site: SiteFile, server_name: str) -> str:
    through = f" through the proxy {site.proxy}" if site.proxy else ""
    return (
        f"TLS handshake failed{through} ({_describe_os_error(failure)}); check that this is the gateway's port, "
        f"and that firewalls and load balancers pass TLS 1.3 with the server name (SNI) {server_name}"
    )


def _check_certificate(
    certificate: x509.Certificate, site: SiteFile, address: str, server_name: str, authorities: bytes, trusted: str
) -> str:
    """Return what is wrong with a presented certificate; empty if it is the gateway's and is valid."""
    if not _is_issued_by(certificate, authorities):
        issuer = printable(certificate.issuer.rfc4514_string(), 160)
        problem = f'its certificate is not signed by {trusted}, but by "{issuer}"'
        if issuer.startswith(f"CN={CENTRE_CA}"):
            return f"{problem}: this is another centre, or its CA was replaced; ask the operator for a new join token"
        inspector = f"the proxy {site.proxy}" if site.proxy else "a firewall"
        names = " and ".join(dict.fromkeys((split_address(address)[0], server_name)))
        return (
            f"{problem}: {inspector} performs TLS inspection, or a load balancer terminates TLS; "
            f"ask the network administrator to exempt {names} from inspection, or the operator for TLS passthrough"
        )
    if not certificate.not_valid_before_utc.timestamp() <= time.time() <= certificate.not_valid_after_utc.timestamp():
        now = format_utc(time.time())
        return f"its certificate is not valid at this machine's time, {now}; check the clocks here and at the centre"
    if server_name != GATEWAY_NAME and server_name not in _dns_names(certificate):
        return (
            f"its certificate does not list {server_name}; ask the operator to add this name to addresses in "
            f"server.toml, or to route the server name (SNI) {GATEWAY_NAME} to the gateway too"
        )
    return ""


def _is_issued_by(certificate: x509.Certificate, authorities: bytes) -> bool:
    for authority in x509.load_pem_x509_certificates(authorities):
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(authority)
            return True
    return False


def _dns_names(certificate: x509.Certificate) -> set[str]:
    names = (e.value for e in certificate.extensions if isinstance(e.value, x509.SubjectAlternativeName))
    return {name.lower() for value in names for name in value.get_values_for_type(x509.DNSName)}
