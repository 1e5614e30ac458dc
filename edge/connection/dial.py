"""How the link and enrolment dial the gateway: the gRPC target, the TLS server name (SNI) and the proxy."""

from __future__ import annotations

import codecs
import os
import shlex
import stat
import urllib.parse
from typing import Any

from edge.site_file import SiteFile, split_address
from fl.errors import ConfigError
from fl.link import keepalive
from fl.link.identity import GATEWAY_NAME, sni_names
from fl.system.files.file_errors import reading

SERVER_NAME = "grpc.ssl_target_name_override"
"""Sets both the SNI and the name that the gateway's certificate must contain; gRPC cannot separate them."""
OPTIONS: tuple[tuple[str, Any], ...] = (
    *keepalive.OPTIONS,
    (SERVER_NAME, GATEWAY_NAME),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
    ("grpc.enable_retries", 0),
)


def target(address: str) -> str:
    """Format an address as a gRPC target."""
    host, port = split_address(address)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def server_names(address: str) -> tuple[str, ...]:
    """Return the TLS server names to try for an address, in order.

    The dialled host name comes first, because load balancers route by it and proxies exempt it from inspection.
    ``GATEWAY_NAME`` is in every gateway's certificate, so it serves for IP addresses and for unlisted aliases.

    Example:
        >>> server_names("fl.example.org:443"), server_names("[2001:db8::7]:443")
        (('fl.example.org', 'gateway.fedfleet'), ('gateway.fedfleet',))
    """
    return sni_names(split_address(address)[0])


def options(site: SiteFile, server_name: str = GATEWAY_NAME) -> tuple[tuple[str, Any], ...]:
    """Return the gRPC channel options: keepalive, the TLS server name and the proxy.

    Raises:
        ConfigError: If the proxy's credentials file is invalid.
    """
    chosen = dict(OPTIONS) | {SERVER_NAME: server_name, "grpc.enable_http_proxy": int(bool(site.proxy))}
    if site.proxy:
        # gRPC bypasses even an explicit proxy for the hosts in no_proxy, unless this variable takes precedence.
        os.environ.setdefault("no_grpc_proxy", "")
        login = proxy_login(site)
        user_info = f"{urllib.parse.quote(login, safe=':')}@" if login else ""
        chosen["grpc.http_proxy"] = f"http://{user_info}{proxy_address(site)}"
    return tuple(chosen.items())


def proxy_address(site: SiteFile) -> str:
    """Return the proxy's ``host:port``."""
    return target(site.proxy.removeprefix("http://").rstrip("/"))


def first_hop_port(site: SiteFile, address: str) -> int:
    """Return the port to which the TCP connection for a gateway address is opened."""
    return split_address(proxy_address(site) if site.proxy else address)[1]


def proxy_login(site: SiteFile) -> bytes:
    """Return the proxy's ``user:password`` as written, without surrounding white space; empty if there is none.

    Raises:
        ConfigError: If the file is unreadable, accessible to other users, or not one line with a colon.
    """
    path = site.proxy_credentials_file
    if path is None:
        return b""
    with reading(path):
        login, mode = path.read_bytes().removeprefix(codecs.BOM_UTF8).strip(), stat.S_IMODE(path.stat().st_mode)
    if mode & 0o077:
        raise ConfigError(f"{path} is open to other users", hint=f"chmod 600 {shlex.quote(str(path))}")
    if b":" not in login or b"\n" in login:
        raise ConfigError(f"{path} has no user:password", hint="write one line, without quotes or URL encoding")
    return login
