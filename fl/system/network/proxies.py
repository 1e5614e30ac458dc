"""The rule by which HTTP clients choose a proxy and trusted certificates. A site's link has its own settings.

Loopback is always direct. A client that follows the environment reads ``HTTPS_PROXY``, ``HTTP_PROXY``, ``ALL_PROXY``
and ``NO_PROXY``. httpx 0.28 cannot do that itself, because it misreads address ranges in ``NO_PROXY``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import ipaddress
import os
import ssl
import urllib.request
from typing import Any, cast

import httpx

from fl.errors import ConfigError
from fl.system.network.loopback import is_loopback

ENVIRONMENT = "environment"
"""The proxy setting that follows the environment. Otherwise it is a URL, or empty for direct connections."""


def parse(address: str, origin: str) -> httpx.URL:
    """Parse an address. The error names its origin and not its text, which may have a password."""
    with contextlib.suppress(httpx.InvalidURL, ValueError):
        url = httpx.URL(address)
        if url.scheme in ("http", "https") and url.host and (url.port or 0) < 1 << 16:
            return url
    raise ConfigError(f"{origin} is not an http:// or https:// address", hint="percent-encode special characters")


def proxy_for(url: httpx.URL, setting: str = ENVIRONMENT) -> httpx.URL | None:
    """Return the proxy for an address, or ``None`` for a direct connection; raises ``ConfigError``."""
    if not setting or is_loopback(url.host):
        return None
    if setting != ENVIRONMENT:
        return parse(setting, "the proxy")
    proxies = urllib.request.getproxies()
    scheme = url.scheme if url.scheme in proxies else "all"
    proxy = proxies.get(scheme)
    if not proxy or urllib.request.proxy_bypass(url.netloc.decode()) or _is_in(url.host, proxies.get("no", "")):
        return None
    if proxy.startswith("socks5") and importlib.util.find_spec("socksio"):  # an optional package of httpx
        return httpx.URL(proxy)
    if proxy.startswith("socks") and scheme == "all":  # meant for other programs
        return None
    return parse(proxy if "://" in proxy else f"http://{proxy}", f"{scheme.upper()}_PROXY")


def default_context(*, keeps_public: bool = False) -> ssl.SSLContext:
    """Return the TLS context of a client without a pinned CA: it trusts certifi's and the system's CAs.

    ``SSL_CERT_FILE`` or ``SSL_CERT_DIR`` replaces them, or with ``keeps_public`` adds to certifi's.
    """
    if not keeps_public and (os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR")):
        try:
            return httpx.create_ssl_context(trust_env=True)
        except OSError as err:
            raise ConfigError(
                "cannot read certificates from SSL_CERT_FILE", hint="name a PEM file, or unset it"
            ) from err
    context = httpx.create_ssl_context(trust_env=False)
    context.load_default_certs()
    return context


class Transport(httpx.BaseTransport):
    """Chooses the proxy for each request, because a redirect may lead to another host.

    Args:
        context: Verifies servers; by default ``default_context``.
        proxy: ``ENVIRONMENT``, a URL, or empty for direct connections.
    """

    def __init__(self, context: ssl.SSLContext | None = None, proxy: str = ENVIRONMENT) -> None:
        self._context = context or default_context()
        self._setting = proxy
        self._transports: dict[tuple[httpx.URL | None, str], httpx.HTTPTransport] = {}

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        try:
            proxy = proxy_for(request.url, self._setting)
        except ConfigError as err:  # callers handle only httpx's errors here
            raise httpx.ProxyError(err.message) from None
        # httpcore 1.0 would verify this name at the proxy, and the URL's host inside the tunnel.
        name = request.extensions.pop("sni_hostname", "") if proxy else ""
        if (proxy, name) not in self._transports:
            context = cast(ssl.SSLContext, _NamedContext(self._context, name)) if name else self._context
            self._transports[proxy, name] = httpx.HTTPTransport(verify=context, proxy=proxy)
        return self._transports[proxy, name].handle_request(request)

    def close(self) -> None:
        for transport in self._transports.values():
            transport.close()


@dataclasses.dataclass(frozen=True, slots=True)
class _NamedContext:
    """The methods of a TLS context that httpcore calls, which verify ``name`` instead of the URL's host."""

    context: ssl.SSLContext
    name: str

    def set_alpn_protocols(self, protocols: list[str]) -> None:
        self.context.set_alpn_protocols(protocols)

    def wrap_socket(self, connection: Any, server_hostname: str) -> ssl.SSLSocket:
        return self.context.wrap_socket(connection, server_hostname=self.name)

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, server_hostname: str) -> ssl.SSLObject:
        return self.context.wrap_bio(incoming, outgoing, server_hostname=self.name)


def _is_in(host: str, networks: str) -> bool:
    for network in networks.split(","):
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(network.strip(), strict=False):
                return True
    return False
