"""The client's side of the handshake with a centre's REST API.

Every request and every response states its revision in a header, so reading needs no request of its own. A change is
sent only after a response has shown the centre's revision. If a client's first request is a change, ``GET /me``
precedes it on the same connection.
"""

from __future__ import annotations

from collections.abc import Generator

import httpx

from fl.protocol import handshake


class Handshake(httpx.Auth):
    """States the client's revision, and refuses a centre with a lower one.

    Args:
        url: The control plane's URL.
    """

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        self._is_checked = False

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        """Send a request. If the check before a change fails, its response is returned instead.

        Raises:
            ConfigError: If the centre is outdated.
        """
        request.headers[handshake.API_HEADER] = str(handshake.REVISION)
        if request.method != "GET" and not self._is_checked:
            names = ("Authorization", "User-Agent", handshake.API_HEADER)
            headers = {name: request.headers[name] for name in names}
            response = yield httpx.Request(
                "GET", f"{self._url}/api/v1/me", headers=headers, extensions=request.extensions
            )
            if not (self._check(response) and response.is_success):
                return
        self._check((yield request))

    def _check(self, response: httpx.Response) -> bool:
        """Refuse an outdated centre. Return whether the response comes from a centre at all."""
        stated = response.headers.get(handshake.API_HEADER, "")
        if not stated.isdecimal() and not _is_from_centre(response):
            return False  # the caller explains a proxy's error, or a wrong address
        revision = int(stated) if stated.isdecimal() else handshake.UNSTATED_REVISION
        self._is_checked = revision >= handshake.REVISION
        if not self._is_checked:
            raise handshake.outdated_centre(self._url, revision)
        return True


def _is_from_centre(response: httpx.Response) -> bool:
    media_type = response.headers.get("content-type", "").partition(";")[0]
    return media_type == "application/problem+json" or (response.is_success and media_type != "text/html")
