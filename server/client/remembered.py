"""Opens a client with a login."""

from __future__ import annotations

import ssl
from typing import TypeVar

import httpx

from fl.config.remembered_login import Login
from fl.errors import ConfigError, RefusedError, UnreachableError
from fl.protocol import handshake
from fl.system.network import proxies
from server import views
from server.client.client import Client

C = TypeVar("C", bound=Client)

UNTRUSTED = "untrusted_certificate"


class _Transport(proxies.Transport):
    """Trusts the login's CAs, and explains the two ways in which a login stops working."""

    def __init__(self, login: Login) -> None:
        try:
            context = ssl.create_default_context(cadata=login.ca or None)
        except ssl.SSLError as err:
            raise ConfigError(f"the CA certificates for {login.url} are not valid PEM", hint="check --ca") from err
        super().__init__(context, login.proxy)
        self._login = login

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        login = self._login
        try:
            response = super().handle_request(request)
        except httpx.ConnectError as err:
            if "CERTIFICATE_VERIFY_FAILED" not in str(err):
                raise
            raise UnreachableError(
                f"the certificate of {login.url} is not trusted: {err}",
                hint="behind an Ingress or after a CA rotation, give that CA to fl server login with --ca FILE",
                code=UNTRUSTED,
            ) from err
        if response.status_code == httpx.codes.UNAUTHORIZED:
            response.close()
            validity = f" (issued until {login.expires})" if login.expires else ""
            raise RefusedError(
                f"the token for {login.url} is unknown, expired or revoked{validity}",
                hint=f"an admin runs fl server user token {login.user or 'NAME'} --login; pass that to fl server login",
                code="invalid_token",
            )
        return response


def open_client(kind: type[C], login: Login) -> C:
    """Return a client for the login's address. Like every client, it follows no redirect."""
    return kind(login.url, login.token, name=login.tls_name or None, transport=_Transport(login), proxy=login.proxy)


class LoginClient(Client):
    """The client that verifies and ends a login."""

    def authorities(self) -> str:
        """Return the centre's current CA certificates as PEM."""
        return self._get(dict[str, str], "/authorities")["pem"]

    def log_out(self) -> tuple[views.models.TokenRow, ...]:
        """Revoke the login's token, and return the user's valid tokens that it created."""
        # Without the handshake's first request, which the centre refuses while a restore has suspended the user.
        return self._end_access("DELETE", "/token", auth=None, headers={handshake.API_HEADER: str(handshake.REVISION)})
